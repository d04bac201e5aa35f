//! The Docker Engine API, which the `docker` command, its SDKs and `skep` use.
//!
//! [`routes`] has the table of all routes. Each other module has the handlers of one resource. Handlers call the container engine and
//! the image store directly, and the daemon through the traits in [`facilities`]. [`convert`] converts between the API's objects and
//! the cluster's messages. The daemon mounts [`routes`] in an [`Api`], and passes it to [`serve`].
#![forbid(unsafe_code)]

mod access;
mod build;
mod buildkit;
mod containers;
pub mod convert;
mod errors;
mod events;
pub mod facilities;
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
mod system;
mod tasks;
mod volumes;

pub use access::gate::Gate;
pub use errors::ApiError;
pub use events::cluster::follow_cluster;
pub use events::hub::{Event, EventHub, EventKind, Scope};
pub use images::{Images, distribution as image_distribution};
pub use protocol::caller::ClientOrigin;
pub use protocol::clock::human_duration;
pub use protocol::negotiate::{ApiVersion, MAX_VERSION, MIN_VERSION};
pub use serve::{Api, serve, serve_metrics};
pub use skep_model::history::{History, HistoryQuery, Series};
pub use skep_model::program::{ManagerFacts, ProgramFacts, ProgramVersion};
pub use skep_plan::access::Permit;
pub use swarm::state::Swarm;
pub use system::figures::Figures;
pub use system::program::Program;
pub use system::usage::UsageHistory;
