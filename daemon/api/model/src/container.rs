//! Containers.

use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

/// The query of `POST /containers/{id}/port-forward`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PortForwardQuery {
    /// The TCP port in the container, from 1 to 65535.
    pub port: u64,
}
