//! Computes when the runs of a job with a schedule are due.

use std::time::Duration;

use jiff::Timestamp;
use skep_common::labels::{Missed, Schedule};
use skep_proto::time::UnixTime;

/// Time after which a run that did not start counts as missed. An election takes less.
const MISSED_AFTER: Duration = Duration::from_secs(60);

/// The runs that are due. Times are those of the schedule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// A run that starts now.
    pub(crate) run: Option<UnixTime>,
    /// The latest run that was missed and does not start any more.
    pub(crate) missed: Option<UnixTime>,
}

/// The first due time after a moment.
pub(crate) fn next(schedule: &Schedule, after: UnixTime) -> Option<UnixTime> {
    unix_time(schedule.times.next(timestamp(after)?)?)
}

/// The runs that are due. `next`: the first due time that has not been decided, which is not after `now`.
pub(crate) fn due(schedule: &Schedule, next: UnixTime, now: UnixTime) -> Due {
    let before = |at: UnixTime| unix_time(schedule.times.latest(timestamp(at)?)?);
    let latest = before(now).unwrap_or(next).max(next);
    let on_time = now.since(latest) <= MISSED_AFTER;
    let runs_missed = schedule.missed == Missed::Run;
    if on_time || runs_missed {
        let earlier = before(latest - Duration::from_secs(1)).filter(|earlier| *earlier >= next && !runs_missed);
        return Due { run: Some(latest), missed: earlier };
    }
    Due { run: None, missed: Some(latest) }
}

fn timestamp(at: UnixTime) -> Option<Timestamp> {
    Timestamp::from_nanosecond(at.as_ns().into()).ok()
}

fn unix_time(time: Timestamp) -> Option<UnixTime> {
    time.as_nanosecond().try_into().ok().map(UnixTime::from_ns)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_common::labels::{MISSED, SCHEDULE, TIME_ZONE};

    use super::*;

    fn schedule(labels: &[(&str, &str)]) -> Option<Schedule> {
        Schedule::read(&labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    fn moment(time: &str) -> UnixTime {
        unix_time(time.parse().unwrap()).unwrap()
    }

    fn text(at: UnixTime) -> String {
        timestamp(at).unwrap().to_string()
    }

    #[test]
    fn each_local_time_is_due_once_also_when_clocks_change() {
        // In Berlin, 2 o'clock does not exist on March 29, 2026, and exists twice on October 25.
        for (cron, after, expected) in [
            ("0 3 * * *", "2026-03-28T12:00:00Z", ["2026-03-29T01:00:00Z", "2026-03-30T01:00:00Z"]),
            ("30 2 * * *", "2026-03-28T12:00:00Z", ["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"]),
            ("30 2 * * *", "2026-10-24T12:00:00Z", ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]),
            ("0 3 * * *", "2026-10-24T12:00:00Z", ["2026-10-25T02:00:00Z", "2026-10-26T02:00:00Z"]),
            // A schedule of intervals goes on in both hours.
            ("*/30 * * * *", "2026-10-25T00:30:00Z", ["2026-10-25T01:00:00Z", "2026-10-25T01:30:00Z"]),
            ("*/30 * * * *", "2026-03-29T00:30:00Z", ["2026-03-29T01:00:00Z", "2026-03-29T01:30:00Z"]),
            ("*/10 * * * * *", "2026-01-01T00:00:05Z", ["2026-01-01T00:00:10Z", "2026-01-01T00:00:20Z"]),
            ("@monthly", "2026-01-01T00:00:05Z", ["2026-01-31T23:00:00Z", "2026-02-28T23:00:00Z"]),
        ] {
            let schedule = schedule(&[(SCHEDULE.name, cron), (TIME_ZONE.name, "Europe/Berlin")]).unwrap();
            let first = next(&schedule, moment(after)).unwrap();
            let found = [first, next(&schedule, first).unwrap()];
            assert_eq!(found.map(text), expected, "{cron} after {after}");
            // The search backwards finds the same times.
            for (due, now) in [(first, first), (first, found[1] - Duration::from_nanos(1)), (found[1], found[1])] {
                assert_eq!(
                    super::due(&schedule, first, now),
                    Due { run: Some(due), missed: None },
                    "{cron} at {}",
                    text(now)
                );
            }
        }
    }

    #[test]
    fn missed_runs_are_made_up_for_once_or_not_at_all() {
        let at = |time: &str| Some(moment(&format!("2026-05-01T{time}Z")));
        for (missed, now, run, skipped) in [
            ("run", "03:00:00", at("03:00:00"), None),
            ("skip", "03:00:00", at("03:00:00"), None),
            ("skip", "03:00:59", at("03:00:00"), None),
            ("run", "03:05:00", at("03:00:00"), None),
            ("skip", "03:05:00", None, at("03:00:00")),
            ("run", "05:30:00", at("05:00:00"), None),
            ("skip", "05:30:00", None, at("05:00:00")),
            ("run", "05:00:01", at("05:00:00"), None),
            ("skip", "05:00:01", at("05:00:00"), at("04:00:00")),
        ] {
            let schedule = schedule(&[(SCHEDULE.name, "0 * * * *"), (MISSED.name, missed)]).unwrap();
            let due = super::due(&schedule, at("03:00:00").unwrap(), at(now).unwrap());
            assert_eq!(due, Due { run, missed: skipped }, "{missed} at {now}");
        }
    }
}
