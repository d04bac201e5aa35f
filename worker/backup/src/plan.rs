//! When and how a volume is backed up, as its labels say. Pure.

use std::collections::BTreeMap;
use std::str::FromStr as _;

use croner::Cron;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use skep_common::env_file;

/// When backups start, as a cron expression: `0 3 * * *`.
pub(crate) const SCHEDULE: &str = "skep.backup.schedule";
/// The time zone of the schedule: `Europe/Berlin`. Default: UTC.
pub(crate) const TIME_ZONE: &str = "skep.backup.time-zone";
/// Where the repository is.
pub(crate) const TARGET: &str = "skep.backup.target";
/// How many snapshots are kept. Default: all.
pub(crate) const KEEP: &str = "skep.backup.keep";
/// A command that runs in a container before its volume is read.
pub(crate) const BEFORE: &str = "skep.backup.before";
/// A command that runs in a container after its volume was read.
pub(crate) const AFTER: &str = "skep.backup.after";
/// The container or service in which the commands run. Needed if several containers use the volume.
pub(crate) const CONTAINER: &str = "skep.backup.container";
/// A file of the node with the repository's password and the credentials for its bucket.
pub(crate) const ENV_FILE: &str = "skep.backup.env-file";
/// The file with the password and credentials if no label names one.
pub const DEFAULT_ENV_FILE: &str = "/etc/skep/backup.env";

const ALL: [&str; 8] = [SCHEDULE, TIME_ZONE, TARGET, KEEP, BEFORE, AFTER, CONTAINER, ENV_FILE];
const PREFIX: &str = "skep.backup.";
const SECOND: i64 = 1_000_000_000;

/// How a volume is backed up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupPlan {
    /// The directory or `s3://` address of the repository.
    pub target: String,
    /// How many snapshots are kept; `None`: all.
    pub keep: Option<usize>,
    /// The command that runs in a container before the volume is read; may be empty.
    pub before: String,
    /// The command that runs in a container after the volume was read; may be empty.
    pub after: String,
    /// The container or service in which the commands run; empty: the only one that uses the volume.
    pub container: String,
    /// The node's file with the repository's password and the credentials for its bucket.
    pub env_file: String,
    /// The cron expression of the schedule; empty: backups are made only on request.
    pub schedule: String,
    /// The time zone of the schedule, such as `Europe/Berlin`.
    pub time_zone: String,
}

impl BackupPlan {
    /// Reads the labels of a volume. `None`: it has none about backups.
    ///
    /// # Errors
    /// A message for the user if a label is not valid.
    pub fn of(labels: &BTreeMap<String, String>) -> Result<Option<Self>, String> {
        let mut own = labels.keys().filter(|label| label.starts_with(PREFIX)).peekable();
        if own.peek().is_none() {
            return Ok(None);
        }
        if let Some(label) = own.find(|label| !ALL.contains(&label.as_str())) {
            return Err(format!("unknown label {label}; known are {}", ALL.join(", ")));
        }
        let text = |label: &str| labels.get(label).cloned().unwrap_or_default();
        let keep = match text(KEEP) {
            keep if keep.is_empty() => None,
            keep => Some(keep.parse().map_err(|_| format!("{KEEP}={keep}: use a number from 1 on"))?),
        };
        let plan = Self {
            target: text(TARGET),
            keep,
            before: text(BEFORE),
            after: text(AFTER),
            container: text(CONTAINER),
            env_file: text(ENV_FILE),
            schedule: text(SCHEDULE),
            time_zone: text(TIME_ZONE),
        };
        if plan.target.is_empty() {
            return Err(format!("label {TARGET} is missing: use the path of a directory, or s3://BUCKET/PATH"));
        }
        plan.check()?;
        Ok(Some(plan))
    }

    /// Replaces the labels about backups by those of this plan.
    pub fn write(&self, labels: &mut BTreeMap<String, String>) {
        labels.retain(|label, _| !label.starts_with(PREFIX));
        let keep = self.keep.map(|keep| keep.to_string()).unwrap_or_default();
        let values = [
            &self.schedule,
            &self.time_zone,
            &self.target,
            &keep,
            &self.before,
            &self.after,
            &self.container,
            &self.env_file,
        ];
        let set = ALL.iter().zip(values).filter(|(_, value)| !value.is_empty());
        labels.extend(set.map(|(label, value)| ((*label).to_owned(), value.clone())));
    }

    /// Checks the values that can be wrong.
    ///
    /// # Errors
    /// A message for the user.
    pub fn check(&self) -> Result<(), String> {
        let Self { schedule, time_zone, .. } = self;
        if self.keep == Some(0) {
            return Err("keep at least one snapshot".to_owned());
        }
        if schedule.is_empty() {
            return Ok(());
        }
        let example = "an example for each night at three: 0 3 * * *";
        Cron::from_str(schedule).map_err(|error| format!("schedule {schedule:?}: {error}; {example}"))?;
        self.zone().ok_or(format!("time zone {time_zone:?} does not exist: use a name such as Europe/Berlin"))?;
        self.next(0).ok_or(format!("schedule {schedule:?}: there is no such day")).map(drop)
    }

    fn zone(&self) -> Option<TimeZone> {
        let name = if self.time_zone.is_empty() { "UTC" } else { &self.time_zone };
        TimeZoneDatabase::bundled().get(name).ok()
    }

    /// The first due time after a moment, in Unix nanoseconds.
    fn next(&self, after_ns: i64) -> Option<i64> {
        let after = Timestamp::from_second(after_ns.div_euclid(SECOND)).ok()?.to_zoned_datetime(self.zone()?);
        let next = Cron::from_str(&self.schedule).ok()?.find_next_occurrence(&after, false).ok()?;
        next.timestamp().as_second().checked_mul(SECOND)
    }

    /// When the next backup is due. A time in the past: now, whether one or several were missed. `since_ns`: the last attempt, or
    /// the creation of the volume.
    pub fn due(&self, since_ns: i64, now_ns: i64) -> Option<i64> {
        // An attempt in the future was made with a wrong clock, so its age is unknown. The next attempt replaces it.
        let due = if since_ns > now_ns { Some(now_ns) } else { self.next(since_ns) };
        due.filter(|_| !self.schedule.is_empty())
    }
}

/// Reads the lines `NAME=VALUE` of a file, also with quotes and `export` as in shell scripts.
pub(crate) fn parse_env(text: &str) -> Result<BTreeMap<String, String>, env_file::Error> {
    let variables = env_file::parse(text, env_file::Syntax::Quoted)?;
    Ok(variables.into_iter().map(|variable| (variable.name, variable.value.unwrap_or_default())).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn labels(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
        labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn labels_are_read_and_written() {
        assert_eq!(BackupPlan::of(&labels(&[("a", "b")])), Ok(None));
        let all = labels(&[
            ("a", "b"),
            (SCHEDULE, "0 3 * * *"),
            (TIME_ZONE, "Europe/Berlin"),
            (TARGET, "/backup"),
            (KEEP, "7"),
            (BEFORE, "pg_dump"),
        ]);
        let plan = BackupPlan::of(&all).unwrap().unwrap();
        assert_eq!((plan.keep, plan.before.as_str()), (Some(7), "pg_dump"));
        let mut written = labels(&[("a", "b"), (AFTER, "old")]);
        plan.write(&mut written);
        assert_eq!(written, all);
        for (wrong, part) in [
            (&[(KEEP, "7")][..], "skep.backup.target is missing"),
            (&[(TARGET, "/b"), (KEEP, "x")], "use a number"),
            (&[(TARGET, "/b"), (KEEP, "0")], "at least one"),
            (&[(TARGET, "/b"), (SCHEDULE, "0 25 * * *")], "each night at three"),
            (&[(TARGET, "/b"), (SCHEDULE, "0 0 30 2 *")], "no such day"),
            (&[(TARGET, "/b"), (SCHEDULE, "0 3 * * *"), (TIME_ZONE, "Berlin")], "use a name such as"),
            (&[(TARGET, "/b"), ("skep.backup.every", "1d")], "unknown label skep.backup.every"),
        ] {
            let error = BackupPlan::of(&labels(wrong)).unwrap_err();
            assert!(error.contains(part), "{wrong:?}: {error}");
        }
    }

    #[test]
    fn missed_backups_are_made_up_for_once() {
        let at = |time: &str| time.parse::<Timestamp>().unwrap().as_second() * SECOND;
        let plan = BackupPlan { schedule: "0 3 * * *".into(), ..BackupPlan::default() };
        for (since, now, due) in [
            ("2026-05-01T03:00:00Z", "2026-05-01T12:00:00Z", "2026-05-02T03:00:00Z"),
            ("2026-05-01T02:59:59Z", "2026-05-01T12:00:00Z", "2026-05-01T03:00:00Z"),
            // Four nights were missed. After one backup, the next one is due in the following night.
            ("2026-05-01T03:00:00Z", "2026-05-05T12:00:00Z", "2026-05-02T03:00:00Z"),
            ("2026-05-05T12:00:00Z", "2026-05-05T12:05:00Z", "2026-05-06T03:00:00Z"),
            // The clock was ahead at the last backup.
            ("2030-01-01T00:00:00Z", "2026-05-05T12:05:00Z", "2026-05-05T12:05:00Z"),
        ] {
            assert_eq!(plan.due(at(since), at(now)), Some(at(due)), "{since} {now}");
        }
        assert_eq!(BackupPlan::default().due(0, 0), None);
    }

    #[test]
    fn files_of_variables_are_read() {
        let text = "# comment\n\nexport RESTIC_PASSWORD=\"a b\"\nAWS_REGION=eu-1\nEMPTY=\nQ='x=\"y\"'\n";
        let expected = labels(&[("RESTIC_PASSWORD", "a b"), ("AWS_REGION", "eu-1"), ("EMPTY", ""), ("Q", "x=\"y\"")]);
        assert_eq!(parse_env(text), Ok(expected));
        assert_eq!(parse_env("\nabc"), Err(env_file::Error::NoValue(2)));
    }
}
