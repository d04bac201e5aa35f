//! The services whose volumes may be in a subvolume. Standby copies, moves and plans ask.

use skep_common::labels::PID;

use crate::volumes::Consumer;

/// Why the volumes of a service have to stay plain directories.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Ineligible {
    #[error("service {0} shares a PID namespace")]
    SharedProcesses(String),
}

/// Checks that the volumes of a service may be in a subvolume.
pub fn require_eligible(service: Consumer<'_>) -> Result<(), Ineligible> {
    if PID.read(&service.container().labels).is_some() {
        return Err(Ineligible::SharedProcesses(service.name().to_owned()));
    }
    Ok(())
}
