//! Lists the volumes whose scheduled backups fail. The daemon reports them to the managers.

use skep_common::labels::{BackupPlan, Labels};

use crate::history::History;

/// A volume that is not backed up as its labels say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedSchedule {
    /// The name of the volume.
    pub volume: String,
    /// When the backup began, in Unix nanoseconds. 0: none can begin, because the labels or the secrets are invalid, or
    /// the volume is busy.
    pub started_ns: i64,
    /// Why it failed.
    pub error: String,
}

impl FailedSchedule {
    /// The failure of a volume's schedule, if it has one. `obstacle`: why the next backup can't begin.
    pub(crate) fn of(
        volume: &str,
        labels: &Labels,
        history: Option<&History>,
        obstacle: impl FnOnce(&BackupPlan) -> Option<String>,
    ) -> Option<Self> {
        let (started_ns, error) = match BackupPlan::parse(labels) {
            Ok(plan) => {
                let plan = plan.filter(|plan| plan.schedule.is_some())?;
                match history.and_then(|history| history.scheduled_failure(&plan.target)) {
                    Some(run) => (run.started_ns, run.error.clone()),
                    None => (0, obstacle(&plan)?),
                }
            }
            Err(error) => (0, error.to_string()),
        };
        Some(Self { volume: volume.to_owned(), started_ns, error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_that_cannot_work_fails_before_its_first_backup() {
        let target = ("skep.backup.target", "/backup");
        let nightly = [target, ("skep.backup.schedule", "0 3 * * *")];
        for (labels, obstacle, fails) in [
            (&nightly[..], Some("no password"), true),
            (&nightly, None, false),
            (&[target], Some("no password"), false),
        ] {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let failure = FailedSchedule::of("data", &labels, None, |_| obstacle.map(str::to_owned));
            assert_eq!(failure.is_some(), fails, "{labels:?}, {obstacle:?}");
        }
    }
}
