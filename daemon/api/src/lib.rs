//! The Docker Engine API, which the `docker` command, its SDKs and `skep` use.
//!
//! [`routes`] has the table of all routes. Below it, most modules have the handlers of one resource. Handlers call the
//! container engine and the image store directly, and the daemon through the traits in [`backends`] and a [`Swarm`].
//! At the bottom, `protocol` has what all requests share, and [`convert`] converts between the API's objects and the
//! cluster's messages. The daemon mounts [`routes`] in an [`Api`], and passes it to [`serve`].
//!
//! # Walk: a request with a token
//!
//! 1. The gate finds the token's digest in the manager's state, after a read barrier (`daemon/api/src/access/gate.rs`).
//!    A task's socket is relayed by its node, and the task stands for the token (`worker/src/sockets.rs`).
//! 2. The route's row names a right and a kind of object. The object is resolved among those that the caller sees, and
//!    the request goes on with its id (`daemon/api/src/access/limited.rs`).
//! 3. Each call of a handler to the cluster API carries the rights. Answers are filtered by their type
//!    (`manager/admission/src/access/visible.rs`).
//! 4. The leader checks the objects of a command just before it proposes them
//!    (`manager/admission/src/access/actions.rs`), against the allow-list (`manager/admission/src/access/fields.rs`). A
//!    deployment keeps its author's rights, and each step is checked when it is taken.
//!    `manager/admission/src/access/admission.rs` adds the quotas, and marks the stack as restricted. Nodes get that
//!    mark with its tasks.
//! 5. The manager adds an entry to the replicated audit log (`daemon/api/src/access/audit.rs`).
#![forbid(unsafe_code)]

mod access;
mod admission;
pub mod backends;
mod build;
mod containers;
pub mod convert;
mod errors;
mod events;
mod forward;
mod images;
mod networks;
mod nodes;
mod protocol;
pub mod routes;
mod secrets_configs;
mod serve;
mod services;
mod stacks;
pub mod swarm;
mod swarm_handle;
mod system;
mod tasks;
mod volumes;

pub use access::gate::Gate;
pub use errors::ApiError;
pub use events::cluster::follow_cluster;
pub use events::hub::{Event, EventHub, EventKind, Scope};
pub use images::{Images, distribution as image_distribution};
pub use protocol::caller::ClientOrigin;
pub use protocol::negotiate::{ApiVersion, MAX_VERSION, MIN_VERSION};
pub use serve::{Api, serve, serve_metrics};
pub use skep_admission::access::Permit;
pub use skep_model::binary::{BinaryFacts, BinaryVersion, ManagerFacts};
pub use skep_model::history::{History, HistoryQuery, Series};
pub use swarm_handle::Swarm;
pub use system::binary::Binary;
pub use system::metrics::MetricsState;
pub use system::usage::UsageHistory;
pub use volumes::swarm::volume_copy;
