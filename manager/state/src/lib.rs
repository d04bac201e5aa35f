//! The replicated state of a cluster: tables of objects with their indexes, and the function that applies commands to
//! them.
//!
//! [`State::apply`] decides whether a command is valid and what it changes. `skep-plan` decides which changes are
//! needed. All managers apply the same commands and have to get the same result, so this crate uses no clock, no random
//! numbers and no unordered collections. The state machine of `skep-manager` calls it.
//!
//! ```
//! use skep_proto::id::NodeId;
//! use skep_proto::v1::{Action, Command, Node};
//! use skep_state::State;
//!
//! let node = Node { id: "a".to_owned(), ..Node::default() };
//! let command = Command { actions: vec![Action::put(node)], ..Command::default() };
//!
//! let mut state = State::default();
//! let before = state.clone();
//! let (reply, changes) = state.apply(1, &command);
//! assert_eq!((reply.refusal, changes.len()), (None, 1));
//! assert!(state.node(NodeId::new("a")).is_some());
//! assert!(before.node(NodeId::new("a")).is_none(), "a clone does not change");
//! ```
#![forbid(unsafe_code)]

mod answered;
mod apply;
mod batch;
mod change;
mod find;
mod groups;
mod health;
mod index;
mod removed;
mod since;
mod snapshot;
pub mod subnet;
mod tables;
mod workload;

pub use apply::UsePeriod;
pub use batch::CommandBatch;
pub use change::{Change, Value};
pub use find::FindError;
pub use groups::changed_keys;
pub use since::{Baseline, Difference, NodeBaseline, Pair};
pub use snapshot::SnapshotError;
pub use tables::mounts::source_prefix;
pub use tables::records::PlainRecord;
pub use tables::{Owner, State};
pub use workload::{NodeCounts, TaskTotals, Usage};

#[cfg(test)]
mod tests;
