//! The steps that change networks and clocks.

use std::time::Duration;

use skep_proto::time::duration_ns;

use super::{Error, duration, parse};

/// A lasting change of the world.
#[derive(Debug)]
pub enum WorldChange {
    /// A change of one machine. `repair` does not end it, and `settle` ends only latencies and backlogs.
    Machine(String, Timing),
    /// `block n1 n2`: what happens to the tunnel's packets from the first node to the second.
    Path(PathState, String, String),
    /// `requests 8s`: each request to a host name takes so long.
    RequestTime(Duration),
}

/// The state of the direct path from one tunnel to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// `unblock n1 n2`, for both directions
    Working,
    /// `block n1 n2`
    Blocked,
    /// `flap n1 n2`: it fails and works in turns of eight seconds.
    Flapping,
}

/// How late the messages of a machine are, or how wrong its clocks.
#[derive(Debug, Clone, Copy)]
pub enum Timing {
    /// `latency n2 200ms`: each of its assignments and reports takes so long.
    Latency(Duration),
    /// `peer-latency n2 1s`: so much longer takes each message between it and another node.
    PeerLatency(Duration),
    /// `backlog n2 40s`: its volumes get so many writes that their standbys need this time to catch up.
    Backlog(Duration),
    /// `drift n2 -2`: its steady clock is too fast by so many percent.
    Drift(i64),
    /// `clock n2 -40s`: its wall clock is set, and is then ahead by so many nanoseconds.
    ClockOffset(i64),
}

impl WorldChange {
    /// `None`: the words are another kind of step.
    pub(super) fn parse(words: &[&str]) -> Result<Option<Self>, Error> {
        Ok(Some(match *words {
            ["requests", time] => Self::RequestTime(duration(time)?),
            ["latency", node, time] => Self::Machine(node.into(), Timing::Latency(duration(time)?)),
            ["peer-latency", node, time] => Self::Machine(node.into(), Timing::PeerLatency(duration(time)?)),
            ["backlog", node, time] => Self::Machine(node.into(), Timing::Backlog(duration(time)?)),
            ["drift", node, percent] => Self::Machine(node.into(), Timing::Drift(parse(percent)?)),
            ["clock", node, offset] => Self::Machine(node.into(), Timing::ClockOffset(offset_ns(offset)?)),
            ["unblock", from, to] => Self::Path(PathState::Working, from.into(), to.into()),
            ["block", from, to] => Self::Path(PathState::Blocked, from.into(), to.into()),
            ["flap", from, to] => Self::Path(PathState::Flapping, from.into(), to.into()),
            _ => return Ok(None),
        }))
    }
}

pub(super) fn offset_ns(word: &str) -> Result<i64, Error> {
    match word.strip_prefix('-') {
        Some(time) => Ok(-duration_ns(duration(time)?)),
        None => Ok(duration_ns(duration(word)?)),
    }
}
