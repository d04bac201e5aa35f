//! The side of the tasks: chooses one, keeps connections to it, and repeats a request that another task can answer.

mod link;
mod pace;
mod ready;
mod send;
mod upload;

pub(crate) use ready::{Balancer, Lease, ReadyTasks};
pub(crate) use send::{Delivery, deliver};
pub(crate) use upload::{Stall, Upload};
