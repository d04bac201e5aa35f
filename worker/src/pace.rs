//! How often a node tries to reach a manager. In a large cluster, the managers tell it to pause between its attempts:
//! if 10,000 nodes each tried once a second, the managers would do nothing but accept connections that have been given
//! up.

use std::time::{Duration, Instant};

use skep_common::timer;
use skep_proto::v1::ReportResponse;

/// The default period of heartbeats.
const USUAL_HEARTBEAT: Duration = Duration::from_secs(1);
const MIN_HEARTBEAT: Duration = Duration::from_millis(100);
/// The longest pause, as a multiple of the first.
const MAX_PAUSE_FACTOR: u32 = 6;

/// What a node remembers from one session to the next.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    heartbeat: Duration,
    /// The limit of the first pause.
    spread: Duration,
    /// The factor of the last pause. 0: a manager has answered since.
    factor: u32,
}

impl Default for Pace {
    fn default() -> Self {
        Self { heartbeat: USUAL_HEARTBEAT, spread: Duration::ZERO, factor: 0 }
    }
}

impl Pace {
    /// Records an answer of a manager, with its period of heartbeats (0: the period stays) and the limit of the first
    /// pause.
    pub fn answered(&mut self, heartbeat_ns: i64, spread_ns: i64) {
        (self.spread, self.factor) = (skep_proto::time::duration(spread_ns), 0);
        if heartbeat_ns != 0 {
            self.heartbeat = skep_proto::time::duration(heartbeat_ns).max(MIN_HEARTBEAT);
        }
    }

    /// The period of heartbeats.
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// When the next heartbeat is due after an answer that has arrived at `now`: when the manager asks for it, and
    /// within the period.
    pub fn next_heartbeat(&self, answer: &ReportResponse, now: Instant) -> Instant {
        match skep_proto::time::duration(answer.next_heartbeat_ns) {
            Duration::ZERO => timer::aligned(timer::epoch(), now, self.heartbeat),
            wait => now + wait.min(self.heartbeat),
        }
    }

    /// While a manager does not answer, the node checks at this interval whether its host is reachable.
    pub fn probe_interval(&self) -> Duration {
        (USUAL_HEARTBEAT + self.spread).mul_f32(0.9)
    }

    /// A random pause before the next attempt to open a session. Zero in a small cluster.
    pub fn next_pause(&mut self) -> Duration {
        self.factor = MAX_PAUSE_FACTOR.min(self.factor * 2).max(1);
        (self.spread * self.factor).mul_f32(rand::random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_chooses_the_next_heartbeat_within_the_period() {
        let ms = Duration::from_millis;
        for (asked, expected) in [(0, 2000), (-5, 2000), (700, 1803), (60_000, 2103)] {
            let answer = ReportResponse { next_heartbeat_ns: asked * 1_000_000, ..ReportResponse::default() };
            let next = Pace::default().next_heartbeat(&answer, timer::epoch() + ms(1103));
            assert_eq!(next - timer::epoch(), ms(expected), "{asked} ms");
        }
    }

    #[test]
    fn only_the_nodes_of_a_large_cluster_spread_their_attempts() {
        for (spread, expected) in [(0, [0; 5]), (4, [4, 8, 16, 24, 24])] {
            let mut longest = [Duration::ZERO; 5];
            let mut pace = Pace::default();
            for _ in 0..2000 {
                pace.answered(5_000_000_000, spread * 1_000_000_000);
                longest = longest.map(|before| before.max(pace.next_pause()));
            }
            assert_eq!(longest.map(|pause| (pause + Duration::from_millis(999)).as_secs()), expected, "{spread} s");
        }
    }
}
