//! Engine API endpoints that Skep does not implement; each returns a clear error. Unknown paths return 404.

use axum::extract::Request;
use axum::routing::{any, get};
use axum::{Json, Router};
use serde_json::json;

use crate::ApiError;
use crate::protocol::body;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/build/cancel", any(|request: Request| refuse(request, "this; end the client of the build")))
        .route("/plugins", get(|| async { Json(json!([])) }))
        .route("/plugins", any(plugins))
        .route("/plugins/{*rest}", any(plugins))
}

async fn refuse(request: Request, what: &'static str) -> Result<(), ApiError> {
    body::discard(request.into_body()).await;
    Err(ApiError::unsupported(format!("Skep has no support for {what}")))
}

/// Skep has no plugins. A single plugin is "not found" (404), because `docker inspect` tries all kinds of objects.
async fn plugins(request: Request) -> Result<(), ApiError> {
    let path = request.uri().path();
    if let Some((_, name)) = path.strip_suffix("/json").and_then(|path| path.split_once("/plugins/")) {
        return Err(ApiError::not_found(format!("plugin \"{name}\" not found")));
    }
    refuse(request, "plugins").await
}

/// The response for an unknown path or method.
pub(crate) async fn page_not_found(request: Request) -> ApiError {
    tracing::debug!(http.method = %request.method(), http.path = request.uri().path(), "unknown path or method");
    body::discard(request.into_body()).await;
    ApiError::not_found("page not found")
}
