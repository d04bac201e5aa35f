//! The versions of the formats in which nodes exchange and store data. `CONTRIBUTING.md` says when to increase them.

/// Version of the messages between nodes, which includes the objects that managers replicate.
///
/// A manager that does not know a field drops it. So a field of a replicated object is used only when all managers know
/// it: when [`Cluster::wire_version`](crate::v1::Cluster) is at least the version that introduced the field.
pub const WIRE: u32 = 7;

/// The wire version from which the report of a disk names the consumers of its space.
pub const DISK_CONSUMERS: u32 = 7;

/// The wire version from which nodes have tunnel addresses, so that the data path can be encrypted.
pub const TUNNEL_ADDRESSES: u32 = 7;

/// The wire version from which a rollout that waits for nodes has its own state.
pub const BLOCKED_ROLLOUTS: u32 = 7;

/// The wire version from which a standby reports the images that it lacks.
pub const STANDBY_IMAGES: u32 = 7;

/// The wire version from which volumes have a catalogue of copies, recoveries are stored, and the leader starts all
/// scheduled backups.
pub const VOLUME_CATALOGUE: u32 = 7;

/// The wire version from which routers report replays and failing routes.
pub const REPLAYS: u32 = 7;

/// The wire version from which revisions store their project, their overrides and the details of their commit.
pub const STACK_INPUTS: u32 = 7;

/// The wire version from which a service has the fields that its client has sent without an effect.
pub const INERT_FIELDS: u32 = 7;

/// The oldest wire version that Skep works with.
pub const OLDEST_WIRE: u32 = 6;

/// Version of the files in a node's data directory. Skep refuses a directory with a newer version.
pub const DISK: u32 = 2;

/// The oldest disk version that Skep reads.
pub const OLDEST_DISK: u32 = 2;

/// The commit that writes [`OLDEST_WIRE`] and [`OLDEST_DISK`], and converts the versions before them.
pub const OLDEST_COMMIT: &str = "1865e963";
