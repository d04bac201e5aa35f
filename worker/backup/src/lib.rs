//! Backups of volumes and of swarms, in repositories that `restic` can read, too.
//!
//! [`Backups`] knows the volumes of this node: which commands run in their containers, and how the last backups ended.
//! The module `repository` reads and writes the files. The Engine API and the daemon call this crate.
#![forbid(unsafe_code)]

mod backups;
mod command;
mod failures;
mod history;
mod images;
mod machine;
mod output;
mod plan;
mod repository;

pub use backups::{Backups, Choice, Restored, Secrets, SwarmContent, SwarmTarget, Work};
pub use failures::FailedSchedule;
pub use history::{History, Run};
pub use repository::{BackupProgress, Snapshot, Summary};
