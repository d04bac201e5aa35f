//! Lists the volumes whose scheduled backups fail. The daemon reports them to the managers.

use skep_common::labels::{BackupPlan, Labels};

use crate::history::History;

/// A volume that is not backed up as its labels say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedSchedule {
    /// The name of the volume.
    pub volume: String,
    /// When the backup began, in Unix nanoseconds. 0: none begins, because the labels are invalid.
    pub started_ns: i64,
    /// Why it failed.
    pub error: String,
}

impl FailedSchedule {
    /// The failure of a volume's schedule, if it has one.
    pub(crate) fn of(volume: &str, labels: &Labels, history: Option<&History>) -> Option<Self> {
        let (started_ns, error) = match BackupPlan::parse(labels) {
            Ok(plan) => {
                let run = history?.scheduled_failure(&plan.filter(|plan| plan.schedule.is_some())?.target)?;
                (run.started_ns, run.error.clone())
            }
            Err(error) => (0, error.to_string()),
        };
        Some(Self { volume: volume.to_owned(), started_ns, error })
    }
}
