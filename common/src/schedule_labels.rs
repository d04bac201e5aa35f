//! Labels that managers validate and apply, and that the command line writes: the schedule of a job, and when tasks are
//! moved to other nodes.

/// When the runs of a job start, as a cron expression: `0 3 * * *`.
pub const SCHEDULE: &str = "skep.schedule";
/// The time zone of the schedule: `Europe/Berlin`. Default: UTC.
pub const TIME_ZONE: &str = "skep.schedule.time-zone";
/// What happens to a run that is due while the last one has not ended: `skip`, `allow` or `replace`.
pub const OVERLAP: &str = "skep.schedule.overlap";
/// What happens to runs that were due while there was no leader: `run` or `skip`.
pub const MISSED: &str = "skep.schedule.missed";

/// Whether the managers spread the tasks again after nodes joined or came back: `auto` or `off`.
pub const REBALANCE: &str = "skep.rebalance";

/// Label of a node. With the value [`START_FIRST`], a drain stops tasks after their successors run, whatever their update order is.
pub const DRAIN: &str = "skep.drain";
/// See [`DRAIN`].
pub const START_FIRST: &str = "start-first";
