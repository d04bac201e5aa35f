//! The services whose volumes may be in a subvolume. Standby copies, moves and plans ask.

use skep_common::labels::PID;
use skep_proto::v1::QuotaKind;
use skep_state::State;

use crate::volumes::Consumer;

/// Why the volumes of a service have to stay plain directories.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ineligible {
    #[error("service {0} shares a PID namespace")]
    SharedProcesses(String),
    #[error("the disk usage of tokens can't be limited on btrfs; to allow it: skep quota set {0} --disk unlimited")]
    LimitedDisk(String),
}

/// Checks that the volumes of a service may be in a subvolume.
pub(crate) fn require_eligible(state: &State, service: Consumer<'_>) -> Result<(), Ineligible> {
    if PID.read(&service.container().labels).is_some() {
        return Err(Ineligible::SharedProcesses(service.name().to_owned()));
    }
    let grants = state.all_stack_grants().find(|grants| grants.of_tokens && service.stack() == Some(&grants.id));
    let limited = grants.filter(|grants| grants.quota(QuotaKind::Disk) != Some(u64::MAX));
    limited.map_or(Ok(()), |grants| Err(Ineligible::LimitedDisk(grants.id.clone())))
}
