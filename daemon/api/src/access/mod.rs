//! Tokens and roles. [`gate`] authenticates each request, [`limited`] keeps it within the caller's rights, and
//! [`audit`] records it.
//!
//! The decisions are those of [`skep_plan::access`]. The managers check changes of the swarm again, together with the
//! write.

pub(crate) mod admission;
mod attempts;
mod audit;
mod budget;
pub(crate) mod connection;
mod filter;
pub(crate) mod gate;
pub(crate) mod handlers;
mod limited;
