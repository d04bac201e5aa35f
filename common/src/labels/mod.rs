//! The `skep.*` labels: settings for which the Engine API has no field. Labels are the only form that the `docker`
//! command keeps when it updates an object, and the form in which nodes store and exchange these settings.
//!
//! One table defines each [`Label`]. [`check`] refuses the labels of a request that the table does not allow. Planners
//! and workers do not read labels: they use typed settings, such as [`ServiceSettings`] and [`BackupPlan`].
//!
//! ```
//! use skep_common::labels::{self, Labels, Object, Rebalance, ServiceSettings};
//!
//! let given = Labels::from([("skep.rebalance".to_owned(), "auto".to_owned())]);
//! assert_eq!(labels::check(Object::Service, &given, &[]), Ok(()));
//! assert_eq!(ServiceSettings::read(&given).rebalance, Rebalance::Auto);
//! ```

mod backup;
mod callers;
mod check;
mod http;
mod label;
pub mod ports;
#[cfg(test)]
mod reference;
mod scaling;
mod schedule;
mod settings;
mod socket;
mod table;
mod value;

pub use backup::BackupPlan;
pub use callers::{Callers, Names, of_attachment};
pub use check::{Error, check, limits_access, without_copies};
pub use http::{
    FieldName, HostName, HttpAddress, HttpProbe, HttpSettings, LOCAL_DOMAINS, ProbePath, ProbeRequest, ReplayPaths,
    Verifier,
};
pub use label::{Definition, InvalidLabel, Label, Labels, Object};
pub use scaling::{Autoscaling, LoadGoals, ReplicaRange};
pub use schedule::{Cron, Schedule, Timetable, Zone};
pub use settings::{ContainerSettings, Permission, ServiceSettings, TaskSettings};
pub use socket::{BINARY_PATH, SOCKET_PATH, SocketRights};
pub use table::*;
pub use value::{
    CpuSet, Device, DrainOrder, Failover, ImageDelay, Invalid, Missed, Namespace, Overlap, Period, ReadinessTimeout,
    Rebalance, Size, UpdatePace, Value,
};

#[cfg(test)]
fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}
