//! The Docker Engine API, which the `docker` command, its SDKs and `skep` use.
//!
//! Each module implements one resource, and the parameters of its function `routes` are all that it depends on. Handlers call the
//! container engine and the image store directly, and the daemon through the traits in [`facilities`]. [`convert`] converts between
//! the API's objects and the cluster's messages. The daemon mounts [`routes`] in an [`Api`], and passes it to [`serve`].
#![forbid(unsafe_code)]

mod archive;
mod attach;
mod body;
mod build;
mod buildkit;
mod clock;
mod commit;
mod containers;
pub mod convert;
mod detach;
mod disk_usage;
mod errors;
mod event_hub;
mod events;
mod exec;
pub mod facilities;
mod filters;
mod forward;
mod images;
pub mod import;
mod info;
mod json;
mod lifecycle;
mod limits;
mod logs;
mod names;
mod negotiate;
mod networks;
mod nodes;
mod params;
mod ping;
mod pipe;
mod port_forward;
mod program;
mod registries;
mod request_line;
pub mod routes;
mod secrets_configs;
mod serve;
mod service_image;
mod services;
mod stats;
mod swarm;
mod swarm_backup;
mod swarm_state;
mod system;
mod tasks;
mod top;
pub mod unlock_key;
mod unsupported;
mod usage;
mod version;
mod volume_backups;
mod volumes;
mod warning;

pub use clock::human_duration;
pub use errors::ApiError;
pub use event_hub::{Event, EventHub, Scope, follow_cluster};
pub use images::Images;
pub use negotiate::{ApiVersion, MAX_VERSION, MIN_VERSION};
pub use program::{ManagerFacts, Program, ProgramFacts, ProgramVersion};
pub use serve::{Api, serve};
pub use swarm_state::Swarm;
pub use usage::UsageHistory;
