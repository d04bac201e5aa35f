//! Schedules backups, and makes and reads those of a swarm. `node/restore_plan.rs` decides what is restored from one.

pub(crate) mod coordinator;
mod recovery;
pub(crate) mod requests;
mod rounds;
pub(crate) mod scheduler;
