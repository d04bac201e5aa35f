//! Checks input before it reaches the replicated state.
//!
//! Pure: no clock, no I/O, no random numbers. [`validate`] checks the requests of clients, [`access`] their permissions
//! and quotas, and [`untrusted`] the messages of nodes. The Engine API and the managers call it.
#![forbid(unsafe_code)]

pub mod access;
pub mod membership;
pub mod untrusted;
pub mod validate;
