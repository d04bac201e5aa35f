//! Users' data: backups, databases and power failures.

pub(crate) mod backups;
pub(crate) mod moves;
pub(crate) mod placement;
pub(crate) mod postgres;
pub(crate) mod power_failure;
pub(crate) mod recovery;
pub(crate) mod standby;
