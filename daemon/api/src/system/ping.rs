//! `/_ping`: a health check whose headers tell clients the API version and the swarm state.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header;

use crate::backends::{NodeInfo, SwarmFacts, SwarmState};

pub(crate) async fn ping(State(node): State<Arc<dyn NodeInfo>>) -> Response {
    let facts = node.facts().await;
    let headers = [
        (header::CACHE_CONTROL, "no-cache, no-store, must-revalidate"),
        (header::PRAGMA, "no-cache"),
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
    ];
    // 1: older clients use the classic builder unless the user selects BuildKit.
    (headers, [("swarm", word(&facts.swarm)), ("builder-version", "1")], "OK").into_response()
}

/// The value of the `Swarm` header.
fn word(swarm: &SwarmFacts) -> &'static str {
    match swarm.state {
        SwarmState::Inactive => "inactive",
        SwarmState::Pending => "pending",
        SwarmState::Error => "error",
        SwarmState::Locked => "locked",
        SwarmState::Active if swarm.manager => "active/manager",
        SwarmState::Active => "active/worker",
    }
}
