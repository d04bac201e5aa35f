//! The rules for each kind of object in the replicated state: when a node is down, whether a task is verified or
//! outdated, where a volume's data is, and which addresses and routes a service gets.
//!
//! Pure: no clock, no I/O, no random numbers. Admission, the planner, stacks and health all build on this crate, so
//! each of these questions has one answer. Rules that change the state write to a [`round::draft::Draft`], and the
//! planner decides in which order they run.
#![forbid(unsafe_code)]

pub mod allocate;
pub mod autoscaling;
pub mod constraint;
pub mod crash_loop;
pub mod defaults;
pub mod facts;
pub mod interrupt;
pub mod nodes;
pub mod one_off;
pub mod rollout;
pub mod round;
pub mod routing;
pub mod services;
pub mod source;
pub mod tags;
pub mod text;
pub mod verification;
pub mod volumes;
