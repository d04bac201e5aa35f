//! Tokens and roles. [`gate`] authenticates each request, [`limited`] keeps it within the caller's rights, and
//! [`audit`] records it.
//!
//! The decisions are those of [`skep_admission::access`]. The managers check changes of the swarm again, together with
//! the write.

mod attempts;
mod audit;
mod budget;
mod filter;
pub(crate) mod gate;
pub(crate) mod handlers;
mod limited;
