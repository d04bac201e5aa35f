//! When a backup takes too long, and the file with its secrets. Pure.

use std::collections::BTreeMap;

use jiff::Timestamp;
use skep_common::env_file;
use skep_common::labels::BackupPlan;
use skep_proto::time::{NS_PER_SECOND, timestamp_ns};

/// A backup may take this long, however soon the next one is due.
const MIN_OVERRUN_NS: i64 = 60 * NS_PER_SECOND;

/// Why no backup begins, if the work that has kept its volume busy since `started_ns` has made the schedule miss one.
pub(crate) fn overrun(plan: &BackupPlan, started_ns: i64, now_ns: i64) -> Option<String> {
    let started = Timestamp::from_nanosecond(started_ns.into()).ok()?;
    let missed_ns = timestamp_ns(plan.schedule.as_ref()?.next(started)?).max(started_ns.saturating_add(MIN_OVERRUN_NS));
    (now_ns > missed_ns).then(|| format!("the backup or restore that began at {started:.0} has not ended"))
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
    fn a_backup_overruns_when_the_next_one_is_due_and_a_minute_has_passed() {
        for (schedule, seconds, expected) in [
            ("0 * * * *", 3599, false),
            ("0 * * * *", 3601, true),
            ("* * * * * *", 59, false),
            ("* * * * * *", 61, true),
        ] {
            let labels = labels(&[("skep.backup.target", "/backup"), ("skep.backup.schedule", schedule)]);
            let plan = BackupPlan::parse(&labels).unwrap().unwrap();
            assert_eq!(overrun(&plan, 0, seconds * NS_PER_SECOND).is_some(), expected, "{schedule}, {seconds} s");
        }
    }

    #[test]
    fn files_of_variables_are_read() {
        let text = "# comment\n\nexport RESTIC_PASSWORD=\"a b\"\nAWS_REGION=eu-1\nEMPTY=\nQ='x=\"y\"'\n";
        let expected = labels(&[("RESTIC_PASSWORD", "a b"), ("AWS_REGION", "eu-1"), ("EMPTY", ""), ("Q", "x=\"y\"")]);
        assert_eq!(parse_env(text), Ok(expected));
        assert_eq!(parse_env("\nabc"), Err(env_file::Error::NoValue(2)));
    }
}
