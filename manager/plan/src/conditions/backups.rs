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
    for BackupPart { volume, result, .. } in swarm_backups::parts(state) {
        match volume {
            _ if result.error.is_empty() => {}
            // It has a condition of its own.
            Some(volume) if is_unavailable(state, &volume) => {}
            Some(volume) => {
                let message = format!("the backup of volume {} has failed: {}", volume.id, result.error);
                add(subjects::volume(state, &volume.id), message, "skep swarm backups now");
            }
            // All tokens see this condition, and the error may name the images of other stacks.
            None => {
                let message = "the backup of the swarm's state has failed".to_owned();
                add(ConditionSubject::default(), message, "skep swarm backups ls");
            }
        }
    }
}
