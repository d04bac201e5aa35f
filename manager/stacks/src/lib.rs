//! Deploys stacks, and keeps them in sync with Git repositories and image tags.
//!
//! Pure: no clock, no I/O, no random numbers. The cluster API calls it for each deployment request, and the leader for
//! the next steps of running deployments. It changes services, and leaves their tasks to the planner.
#![forbid(unsafe_code)]

pub mod stack;
pub mod tags;
