//! A call from one daemon to another. Its request and its answer each take time, and may be lost.

use std::time::Duration;

use skep_lifecycle::standby::Moment;
use skep_proto::time::UnixTime;

use super::NodeMachine;
use super::machine::Daemon;

/// The connection from a caller to a callee at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NodeLink {
    is_up: bool,
    /// In each direction.
    delay: Duration,
    is_caller_paused: bool,
    is_callee_paused: bool,
}

/// A call in progress. It is in the memory of its caller, and ends with that daemon.
pub(super) struct Call<T> {
    /// When it began, by the clocks of the caller.
    pub(super) asked: Moment,
    /// When the request arrives, or else the answer.
    pub(super) arrival: UnixTime,
    /// `None`: the request is on its way.
    answer: Option<T>,
}

pub(super) enum CallState<T> {
    Pending(Call<T>),
    Lost,
    Answered(T),
}

impl NodeLink {
    /// From a daemon to itself.
    pub(super) const LOCAL: Self =
        Self { is_up: true, delay: Duration::ZERO, is_caller_paused: false, is_callee_paused: false };

    /// The link to an unknown machine is down.
    pub(super) fn between(caller: &NodeMachine, callee: Option<&NodeMachine>) -> Self {
        let is_caller_paused = caller.daemon == Daemon::Paused;
        let Some(callee) = callee else { return Self { is_caller_paused, ..Self::default() } };
        Self {
            is_up: caller.has_peer_network() && callee.has_peer_network() && callee.daemon != Daemon::Stopped,
            delay: caller.peer_latency + callee.peer_latency,
            is_caller_paused,
            is_callee_paused: callee.daemon == Daemon::Paused,
        }
    }
}

impl<T> Call<T> {
    pub(super) fn start(asked: Moment, link: NodeLink, now: UnixTime) -> Self {
        Self { asked, arrival: now + link.delay, answer: None }
    }

    /// Delivers what has arrived. `serve` is the handler of the callee. A message for a paused daemon waits in its
    /// socket.
    pub(super) fn advance(mut self, link: NodeLink, now: UnixTime, serve: impl FnOnce() -> T) -> CallState<T> {
        let waits_for_caller = self.answer.is_some() && link.is_caller_paused;
        if !link.is_up && !waits_for_caller {
            return CallState::Lost;
        }
        if self.answer.is_none() && self.arrival <= now && !link.is_callee_paused {
            (self.answer, self.arrival) = (Some(serve()), now + link.delay);
        }
        let is_delivered = self.arrival <= now && !link.is_caller_paused;
        match self.answer.take_if(|_| is_delivered) {
            Some(answer) => CallState::Answered(answer),
            None => CallState::Pending(self),
        }
    }
}
