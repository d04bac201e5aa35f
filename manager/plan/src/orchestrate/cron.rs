//! Reads the schedule of a job from its labels, and computes when its runs are due.
//!
//! The time zones are part of the program, so that all managers come to the same result.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use croner::Cron;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use skep_common::schedule_labels::{MISSED, OVERLAP, SCHEDULE, TIME_ZONE};

use crate::defaults::SECOND;

/// Nanoseconds after which a run that did not start counts as missed. An election takes less.
const MISSED_AFTER: i64 = 60 * SECOND;
/// Validation requires that a schedule has a run after this time.
const REFERENCE_NS: i64 = 1_700_000_000 * SECOND;

/// What happens to a run that is due while another one has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overlap {
    /// The new run does not start.
    Skip,
    /// The new run starts, and the earlier one continues.
    Allow,
    /// The earlier run is stopped, and the new one starts.
    Replace,
}

/// When the runs of a job start.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    cron: Cron,
    zone: TimeZone,
    pub(crate) overlap: Overlap,
    /// Whether one run makes up for those that were missed.
    runs_missed: bool,
    /// Identifies the times of the schedule.
    pub(crate) text: String,
}

/// The runs that are due. Times are those of the schedule, in Unix nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// A run that starts now.
    pub(crate) run: Option<i64>,
    /// The latest run that was missed and does not start any more.
    pub(crate) missed: Option<i64>,
}

/// Identifies the times of a schedule, without reading it.
pub(crate) fn text(labels: &BTreeMap<String, String>) -> Option<String> {
    let zone = labels.get(TIME_ZONE).map_or("", String::as_str);
    labels.get(SCHEDULE).map(|cron| format!("{cron} {zone}"))
}

impl Schedule {
    /// The schedule in the labels of a service; `None`: it has none.
    ///
    /// # Errors
    /// A message for the user if a label is not valid.
    pub(crate) fn of(labels: &BTreeMap<String, String>) -> Result<Option<Self>, String> {
        let is_known = |label: &str| [SCHEDULE, TIME_ZONE, OVERLAP, MISSED].contains(&label);
        let mut own = labels.keys().filter(|label| label.starts_with(SCHEDULE));
        if let Some(label) = own.clone().find(|label| !is_known(label)) {
            return Err(format!("unknown label {label}: use {SCHEDULE}, {TIME_ZONE}, {OVERLAP} or {MISSED}"));
        }
        let Some(cron) = labels.get(SCHEDULE) else {
            return match own.next() {
                Some(label) => Err(format!("{label} has no effect without {SCHEDULE}")),
                None => Ok(None),
            };
        };
        let invalid = |label: &str, text: &str, why: &dyn fmt::Display| Err(format!("{label}={text}: {why}"));
        let parsed = match Cron::from_str(cron) {
            Ok(parsed) => parsed,
            Err(why) => {
                return invalid(SCHEDULE, cron, &format!("{why} An example for each night at three: 0 3 * * *"));
            }
        };
        let name = labels.get(TIME_ZONE).map_or("UTC", String::as_str);
        let Ok(zone) = TimeZoneDatabase::bundled().get(name) else {
            return invalid(TIME_ZONE, name, &"there is no such time zone: use a name such as Europe/Berlin");
        };
        let overlap = match labels.get(OVERLAP).map_or("skip", String::as_str) {
            "skip" => Overlap::Skip,
            "allow" => Overlap::Allow,
            "replace" => Overlap::Replace,
            other => return invalid(OVERLAP, other, &"use skip, allow or replace"),
        };
        let runs_missed = match labels.get(MISSED).map_or("run", String::as_str) {
            "run" => true,
            "skip" => false,
            other => return invalid(MISSED, other, &"use run or skip"),
        };
        let schedule = Self { cron: parsed, zone, overlap, runs_missed, text: text(labels).unwrap_or_default() };
        if schedule.next(REFERENCE_NS).is_none() {
            return invalid(SCHEDULE, cron, &"there is no such day");
        }
        Ok(Some(schedule))
    }

    /// The first due time after a moment.
    pub(crate) fn next(&self, after_ns: i64) -> Option<i64> {
        nanoseconds(self.cron.find_next_occurrence(&self.local(after_ns)?, false).ok()?)
    }

    /// The runs that are due. `next_ns`: the first due time that has not been decided, which is not after `now_ns`.
    pub(crate) fn due(&self, next_ns: i64, now_ns: i64) -> Due {
        let before = |ns: i64| nanoseconds(self.cron.find_previous_occurrence(&self.local(ns)?, true).ok()?);
        let latest = before(now_ns).unwrap_or(next_ns).max(next_ns);
        let on_time = now_ns.saturating_sub(latest) <= MISSED_AFTER;
        if on_time || self.runs_missed {
            let earlier = before(latest - SECOND).filter(|earlier| *earlier >= next_ns && !self.runs_missed);
            return Due { run: Some(latest), missed: earlier };
        }
        Due { run: None, missed: Some(latest) }
    }

    /// A moment in the time zone of the schedule, in whole seconds.
    fn local(&self, ns: i64) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(ns.div_euclid(SECOND)).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

fn nanoseconds(time: ZonedDateTime) -> Option<i64> {
    time.timestamp().as_second().checked_mul(SECOND)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn schedule(labels: &[(&str, &str)]) -> Result<Schedule, String> {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Schedule::of(&labels).map(|schedule| schedule.unwrap())
    }

    fn ns(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second() * SECOND
    }

    fn text(ns: i64) -> String {
        Timestamp::from_second(ns / SECOND).unwrap().to_string()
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
            let schedule = schedule(&[(SCHEDULE, cron), (TIME_ZONE, "Europe/Berlin")]).unwrap();
            let first = schedule.next(ns(after)).unwrap();
            let found = [first, schedule.next(first).unwrap()];
            assert_eq!(found.map(text), expected, "{cron} after {after}");
            // The search backwards finds the same times.
            for (due, now) in [(first, first), (first, found[1] - 1), (found[1], found[1])] {
                assert_eq!(schedule.due(first, now), Due { run: Some(due), missed: None }, "{cron} at {}", text(now));
            }
        }
    }

    #[test]
    fn missed_runs_are_made_up_for_once_or_not_at_all() {
        let at = |time: &str| Some(ns(&format!("2026-05-01T{time}Z")));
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
            let schedule = schedule(&[(SCHEDULE, "0 * * * *"), (MISSED, missed)]).unwrap();
            let due = schedule.due(at("03:00:00").unwrap(), at(now).unwrap());
            assert_eq!(due, Due { run, missed: skipped }, "{missed} at {now}");
        }
    }

    #[test]
    fn invalid_labels_are_explained() {
        for (labels, part) in [
            (&[(SCHEDULE, "0 3 * *")][..], "skep.schedule=0 3 * *: "),
            (&[(SCHEDULE, "0 25 * * *")], "An example for each night"),
            (&[(SCHEDULE, "0 0 30 2 *")], "there is no such day"),
            (&[(SCHEDULE, "0 3 * * *"), (TIME_ZONE, "Berlin")], "use a name such as Europe/Berlin"),
            (&[(SCHEDULE, "0 3 * * *"), (OVERLAP, "queue")], "use skip, allow or replace"),
            (&[(SCHEDULE, "0 3 * * *"), (MISSED, "all")], "use run or skip"),
            (&[(SCHEDULE, "0 3 * * *"), ("skep.schedule.zone", "UTC")], "unknown label skep.schedule.zone"),
            (&[(TIME_ZONE, "UTC")], "has no effect without skep.schedule"),
        ] {
            let error = schedule(labels).unwrap_err();
            assert!(error.contains(part), "{labels:?}: {error}");
        }
    }
}
