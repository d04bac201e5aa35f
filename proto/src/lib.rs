//! The protobuf messages that nodes exchange and store, generated from `proto/`, with functions that need a single
//! message only.
#![forbid(unsafe_code)]

mod action;
mod attachment;
mod certificate;
mod codec;
pub mod formats;
pub mod generations;
mod getters;
pub mod id;
pub mod image;
mod job;
mod labels;
pub mod meta;
mod namespace;
mod needs;
pub mod network;
mod node;
mod placeholder;
mod port;
mod replay;
mod revision;
pub mod secret_templates;
mod stack;
pub mod task_state;
pub mod time;
mod update_state;
pub mod volume;
mod words;

pub use certificate::DEFAULT_CERTIFICATE_LIFETIME;
pub use namespace::NamespaceMode;
pub use needs::{PathUse, RequiredPath};
pub use placeholder::placeholder;
pub use port::{PublishedPort, set_host_ips, set_sources};
pub use stack::STACK_LABEL;

/// gRPC metadata key of a temporary error: the object is in use by objects that are being removed.
pub const REMOVAL_PENDING: &str = "skep-draining";

/// gRPC metadata key of a change: who made it, `NAME@NODE`.
pub const AUTHOR: &str = "skep-author";

/// Metadata key of a call whose caller has limited rights: the encoded [`v1::Rights`].
pub const RIGHTS: &str = "skep-rights-bin";

/// Metadata key of a call that decides a request: the encoded [`v1::AuditEntry`] for its success. The leader stores it
/// with the change.
pub const AUDIT: &str = "skep-audit-bin";

/// Metadata key with the id of the task whose socket has accepted a connection.
pub const CALLING_TASK: &str = "skep-task";

/// Id of the network `host`, on which tasks use the network of their node. The state has no object for it.
pub const HOST_NETWORK: &str = "4077f8cc7eaf4d6ff01945412cb92c82218ea823c17090d92e9a8dcfb72d4f44";

/// Size limit in bytes for the facts of a node: they have to fit into a report, and into an entry of the managers' log.
pub const MAX_FACTS_BYTES: usize = 1 << 20;

/// One whole CPU in the fields `nano_cpus`.
pub const ONE_CPU: i64 = 1_000_000_000;

/// Generated messages and services of package `skep.v1`.
#[expect(missing_docs, clippy::all, reason = "generated; the .proto files carry the documentation")]
pub mod v1 {
    tonic::include_proto!("skep.v1");
}
