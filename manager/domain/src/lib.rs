//! The rules for each kind of object in the replicated state: when a node is down, whether a task is verified or
//! outdated, where a volume's data is, and which addresses and routes a service gets.
//!
//! Pure: no clock, no I/O, no random numbers. Admission, the planner, stacks and health all build on this crate, so each
//! of these questions has one answer. Rules that change the state write to a [`round::draft::Draft`], and the planner
//! decides in which order they run.
#![forbid(unsafe_code)]

pub mod services;
pub mod tags;
pub mod nodes;
pub mod verification;
pub mod rollout;
pub mod constraint;
pub mod one_off;
pub mod autoscaling;
pub mod interrupt;
pub mod defaults;
pub mod volumes;
pub mod facts;
pub mod routing;
pub mod round;
pub mod allocate;
pub mod text;
pub mod source;
