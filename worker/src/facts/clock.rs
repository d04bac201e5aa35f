//! Decides from the time in the answer to a heartbeat whether this machine's clock is wrong. Pure.

use std::time::Duration;

use skep_proto::time::{UnixTime, duration_ns};
use skep_proto::v1::ClockFault;

/// A larger difference is a fault. Managers have the same tolerance among each other.
const TOLERANCE: Duration = Duration::from_secs(60);
/// The fault ends below this difference.
const REPAIRED: Duration = Duration::from_secs(45);
/// A slower answer says too little about the clocks.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(5);

/// The fault after an answer with the time `manager`. `sent` and `received` are times of this machine.
pub(super) fn judge(
    known: Option<ClockFault>,
    sent: UnixTime,
    manager: UnixTime,
    received: UnixTime,
) -> Option<ClockFault> {
    // A clock that is set between the two readings can go back.
    let round_trip = received.checked_since(sent).filter(|time| *time <= MAX_ROUND_TRIP);
    let Some(round_trip) = round_trip else { return known };
    let ahead_ns = (sent + round_trip / 2).as_ns().saturating_sub(manager.as_ns());
    let exceeds = |ns: i64, limit: Duration| ns.saturating_abs() > duration_ns(limit);
    match known {
        Some(_) if !exceeds(ahead_ns, REPAIRED) => None,
        Some(known) if !exceeds(ahead_ns.saturating_sub(known.ahead_ns), TOLERANCE) => Some(known),
        None if !exceeds(ahead_ns, TOLERANCE) => None,
        _ => Some(ClockFault { ahead_ns }),
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::time::NS_PER_SECOND;

    use super::*;

    #[test]
    fn only_a_prompt_answer_changes_the_fault() {
        let at = |seconds: i64| UnixTime::from_ns(seconds * NS_PER_SECOND);
        let fault = |seconds: Option<i64>| seconds.map(|seconds| ClockFault { ahead_ns: seconds * NS_PER_SECOND });
        for (what, known, [sent, manager, received], expected) in [
            ("agrees", None, [1050, 1000, 1050], None),
            ("ahead", None, [1099, 1000, 1101], Some(100)),
            ("behind", None, [900, 1000, 900], Some(-100)),
            ("a starved daemon", None, [1000, 1000, 1300], None),
            ("drifts", Some(100), [1130, 1000, 1130], Some(100)),
            ("near the limit", Some(61), [1050, 1000, 1050], Some(61)),
            ("was set wrong again", Some(100), [1500, 1000, 1500], Some(500)),
            ("is being set", Some(100), [1100, 1000, 1000], Some(100)),
            ("was set", Some(100), [1000, 1000, 1000], None),
        ] {
            assert_eq!(judge(fault(known), at(sent), at(manager), at(received)), fault(expected), "{what}");
        }
    }
}
