//! Reads the state of a Docker Swarm from the directory `swarm` of a manager's data, and converts it for a new swarm of
//! Skep.
//!
//! The state is a snapshot and the log entries after it. Both are encrypted with a key of the manager, which is in the
//! header of its private key. In a locked swarm, that key is itself encrypted with the swarm's unlock key.

mod key;
mod log;
mod objects;
mod request;
mod spec;

pub use objects::{ObjectCounts, Store};
pub use request::{Hold, Import, Note, NoteKind, request, started};

#[cfg(test)]
mod tests;
