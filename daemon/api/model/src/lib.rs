//! The JSON bodies and the queries of the Engine API. The server and the client use the same types.
//!
//! [`docker`] has Docker's objects. The other modules have those of Skep's own routes, and those of Docker's objects
//! for which the type in [`docker`] would lose fields. Times are RFC 3339 strings, as in Docker's objects. A missing
//! field has its default value, so that a client can read the answers of an older daemon.
#![forbid(unsafe_code)]

pub mod access;
pub mod binary;
pub mod build;
pub mod conditions;
pub mod container;
pub mod devices;
pub mod history;
pub mod import;
pub mod moves;
pub mod notifications;
pub mod paths;
pub mod recovery;
pub mod revision;
pub mod routes;
pub mod service;
pub mod settings;
pub mod source;
mod spec;
pub mod stack;
pub mod swarm;
pub mod task;
pub mod usage;
pub mod volume;

pub use bollard_stubs::models as docker;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of each answer with an error status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// What failed, on which object, and what to do next.
    pub message: String,
}

/// Whether a field has its default value. Docker leaves such fields out.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
