//! Conditions of the backups of the swarm. Nodes report the failures of the schedules of single volumes: see `nodes`.

use skep_proto::v1::{BackupMode, ConditionKind, ConditionSubject};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::subjects;
use crate::swarm_backups::{self, BackupPart};
use crate::volumes::is_unavailable;

pub(super) fn derive(state: &State, findings: &mut Findings) {
    let mut add = |subject: ConditionSubject, message: String, hint: &str| {
        findings.add(Finding::new(&subject, ConditionKind::BackupFailed, message).hint(hint));
    };
    match swarm_backups::stored(state).map(|backups| backups.mode()) {
        None | Some(BackupMode::Disabled) => return,
        Some(BackupMode::Restored) => {
            let message = "the swarm makes no backups, because it was restored".to_owned();
            return add(ConditionSubject::default(), message, "unless it is a trial: skep swarm backups enable");
        }
        Some(BackupMode::Enabled) => {}
    }
    for BackupPart { volume, result, is_overdue, .. } in swarm_backups::parts(state) {
        let what = if result.error.is_empty() { "had not ended when the next one was due" } else { "has failed" };
        match volume {
            _ if result.error.is_empty() && !is_overdue => {}
            // It has a condition of its own.
            Some(volume) if is_unavailable(state, &volume) => {}
            Some(volume) if result.error.is_empty() => {
                let message = format!("the backup of volume {} {what}", volume.id);
                add(subjects::volume(state, &volume.id), message, "skep swarm backups ls");
            }
            Some(volume) => {
                let message = format!("the backup of volume {} {what}: {}", volume.id, result.error);
                add(subjects::volume(state, &volume.id), message, "skep swarm backups now");
            }
            // All tokens see this condition, and the error may name the images of other stacks.
            None => {
                let message = format!("the backup of the swarm's state {what}");
                add(ConditionSubject::default(), message, "skep swarm backups ls");
            }
        }
    }
}
