//! The side of the tasks: chooses one, keeps connections to it, and repeats a request that another task can answer.

mod download;
mod evidence;
mod link;
mod pace;
mod ready;
mod send;
mod tls;
mod upload;

pub(crate) use download::Download;
pub(crate) use evidence::Visit;
pub(crate) use ready::{Balancer, Choice, Lease, ReadyTasks};
pub(crate) use send::{Delivery, deliver};
pub use tls::task_connector;
pub(crate) use upload::{Stall, Upload};
