//! Conditions of the backups of the swarm. Nodes report the failures of the schedules of single volumes: see `nodes`.

use skep_domain::volumes::is_unavailable;
use skep_domain::volumes::swarm_backups::{self, BackupPart};
use skep_proto::v1::{BackupMode, ConditionKind, ConditionSubject};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::subjects;

pub(super) fn derive(state: &State, findings: &mut Findings) {
    let mut add = |subject: ConditionSubject, message: String, hint: &str| {
        findings.add(Finding::new(&subject, ConditionKind::BackupFailed, message).hint(hint));
    };
    match swarm_backups::stored(state).map(|backups| backups.mode()) {
        None | Some(BackupMode::Disabled) => return,
        Some(BackupMode::Restored) => {
            let message = "swarm backups are paused because this swarm was restored from a backup".to_owned();
            return add(ConditionSubject::default(), message, "unless this is a test restore: skep backup enable");
        }
        Some(BackupMode::Enabled) => {}
    }
    for BackupPart { volume, result, is_overdue, .. } in swarm_backups::parts(state) {
        let what = if result.error.is_empty() { "did not finish before the next one was due" } else { "failed" };
        match volume {
            _ if result.error.is_empty() && !is_overdue => {}
            // It has a condition of its own.
            Some(volume) if is_unavailable(state, &volume) => {}
            Some(volume) if result.error.is_empty() => {
                let message = format!("backup of volume {} {what}", volume.id);
                add(subjects::volume(state, &volume.id), message, "skep backup ls");
            }
            Some(volume) => {
                let message = format!("backup of volume {} {what}: {}", volume.id, result.error);
                add(subjects::volume(state, &volume.id), message, "skep backup create");
            }
            // All tokens see this condition, and the error may name the images of other stacks.
            None => {
                let message = format!("backup of the swarm state {what}");
                add(ConditionSubject::default(), message, "skep backup ls");
            }
        }
    }
}
