//! The versions of the formats in which nodes exchange and store data. `CONTRIBUTING.md` says when to increase them.

/// Version of the messages between nodes, which includes the objects that managers replicate.
///
/// A manager that does not know a field drops it. So a field of a replicated object is used only when all managers know
/// it: when [`Cluster::wire_version`](crate::v1::Cluster) is at least the version that introduced the field.
///
/// Version 6 adds quotas, the confinement of the stacks of tokens, and [`SUCCESSORS`].
pub const WIRE: u32 = 6;

/// The wire version from which volumes have stamps, their plans for backups need a confirmation, and the state checks
/// their writers.
pub const VOLUME_CHECKS: u32 = 6;

/// The wire version from which the entries of the audit log have an account.
pub const AUDIT_ACCOUNTS: u32 = 6;

/// The wire version from which tasks store their proof, and may share a node with the task that they replace.
pub const SUCCESSORS: u32 = 6;

/// The wire version from which a task may have several ports for host names, and TLS on them.
pub const HTTP_LISTENERS: u32 = 6;

/// The wire version from which services have one-off tasks.
pub const ONE_OFFS: u32 = 6;

/// The wire version from which a swarm has settings for its backups.
pub const SWARM_BACKUPS: u32 = 6;

/// The wire version from which volumes have standby copies.
pub const STANDBY: u32 = 6;

/// The wire version from which a swarm may have a floating address.
pub const FLOATING: u32 = 6;

/// The wire version from which a stack may follow a repository, and nodes have the image `scratch`.
pub const SOURCES: u32 = 6;

/// The oldest wire version that this program works with: that of commit 17684ca1.
pub const OLDEST_WIRE: u32 = 5;

/// Version of the files in a node's data directory. A program refuses a directory with a newer version.
///
/// Version 2 keeps a manager's log and snapshot in one allocated file.
pub const DISK: u32 = 2;
