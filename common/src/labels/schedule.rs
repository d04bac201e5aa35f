//! Schedules of jobs and backups.
//!
//! The time zones are part of the binary, so that all managers come to the same result.

use derive_more::Display;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

use super::{Invalid, Labels, MISSED, Missed, OVERLAP, Overlap, Period, RUN_TIMEOUT, SCHEDULE, TIME_ZONE, Value};

/// A cron expression has to match a time after this one.
const REFERENCE: Timestamp = Timestamp::constant(1_700_000_000, 0);

/// A cron expression that matches some date.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{text}")]
pub struct Cron {
    text: String,
    parsed: croner::Cron,
}

impl Value for Cron {
    fn syntax() -> String {
        "a cron expression, such as `0 3 * * *`".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let parsed = text.parse::<croner::Cron>().map_err(|why| Invalid::Cron(why.to_string()))?;
        let reference = REFERENCE.to_zoned_datetime(TimeZone::UTC);
        parsed.find_next_occurrence(&reference, false).map_err(|_| Invalid::NoSuchDay)?;
        Ok(Self { text: text.to_owned(), parsed })
    }
}

/// A time zone of the IANA database.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{}", _0.iana_name().unwrap_or("UTC"))]
pub struct Zone(TimeZone);

impl Zone {
    /// Coordinated Universal Time.
    pub fn utc() -> Self {
        Self(TimeZone::UTC)
    }
}

impl Value for Zone {
    fn syntax() -> String {
        "the name of a time zone, such as Europe/Berlin".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        TimeZoneDatabase::bundled().get(text).map(Self).map_err(|_| Invalid::NoSuchZone)
    }
}

/// The times that match a cron expression in a time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timetable {
    /// The local times.
    pub cron: Cron,
    /// Their time zone.
    pub zone: Zone,
}

impl Timetable {
    /// The first time after a moment.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        Some(self.cron.parsed.find_next_occurrence(&self.local(after)?, false).ok()?.timestamp())
    }

    /// The last time that is not after a moment.
    pub fn latest(&self, until: Timestamp) -> Option<Timestamp> {
        Some(self.cron.parsed.find_previous_occurrence(&self.local(until)?, true).ok()?.timestamp())
    }

    /// A moment in the time zone, in whole seconds.
    fn local(&self, moment: Timestamp) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(moment.as_second()).ok()?.to_zoned_datetime(self.zone.0.clone()))
    }
}

/// When and how the runs of a job start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// When runs are due.
    pub times: Timetable,
    /// What happens to a run while another one has not ended.
    pub overlap: Overlap,
    /// What happens to runs that were missed.
    pub missed: Missed,
    /// How long a run may take; `None`: there is no limit.
    pub timeout: Option<Period>,
    /// Identifies the times. Managers store it with the runs, and notice by it that the schedule has changed.
    pub text: String,
}

impl Schedule {
    /// The schedule in the stored labels of a service; `None`: it has none.
    pub fn read(labels: &Labels) -> Option<Self> {
        let cron = SCHEDULE.read(labels)?;
        Some(Self {
            text: format!("{cron} {}", TIME_ZONE.text(labels).unwrap_or_default()),
            times: Timetable { cron, zone: TIME_ZONE.read(labels) },
            overlap: OVERLAP.read(labels),
            missed: MISSED.read(labels),
            timeout: RUN_TIMEOUT.read(labels).filter(|timeout| !timeout.0.is_zero()),
        })
    }
}
