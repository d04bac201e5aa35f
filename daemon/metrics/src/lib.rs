//! The metrics of a node: what its machine, containers and router do, now and during the last 30 days.
//!
//! [`Meter`] reads the counters every ten seconds for the history, and again for each request of Prometheus. `reading`
//! is the edge to the kernel. `history` turns two readings into rates, and stores them. `prometheus` gives them their
//! names.
#![forbid(unsafe_code)]

mod history;
mod meter;
mod prometheus;
mod reading;

pub use history::window::{QueryError, Window};
pub use meter::{Error, Meter};
pub use prometheus::{CONTENT_TYPE, ManagerMetrics, NodeIdentity};
pub use reading::ContainerReading;
