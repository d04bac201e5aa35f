//! The end of a task: it leaves the balancers before it stops, and the state when its slot has enough newer ones.

pub(crate) mod deregistration;
pub(crate) mod reap;
