//! The side of the tasks: chooses one, keeps connections to it, and repeats a request that another task can answer.

mod affinity;
mod balancer;
mod link;
mod observer;
mod pace;
mod ready;
pub(crate) mod replay;
mod send;
mod task;
mod tls;
mod upload;

pub(crate) use affinity::ClientIdentity;
pub(crate) use balancer::{Balancer, Choice};
pub(crate) use ready::ReadyTasks;
pub(crate) use send::{Delivery, deliver};
pub(crate) use task::Lease;
pub use tls::task_connector;
pub(crate) use upload::{Stall, UnreadBodies, Upload};
