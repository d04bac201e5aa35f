//! Reports what is wrong in a cluster, and decides which notifications are sent.
//!
//! Pure: no clock, no I/O, no random numbers. The cluster API calls [`conditions`] for `skep status`, and the leader
//! calls [`notifications`]. No scheduling or deployment decision depends on this crate.
#![forbid(unsafe_code)]

pub mod conditions;
pub mod notifications;
pub mod outbox;
