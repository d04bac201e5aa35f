//! Engine API endpoints that Skep does not implement; each returns a clear error. Unknown paths return 404.

use axum::Json;
use axum::extract::Request;
use serde_json::{Value, json};

use crate::ApiError;
use crate::protocol::body;

/// A build is cancelled with `POST` only.
pub(crate) async fn cancel_build(request: Request) -> Result<(), ApiError> {
    refuse(request, "this; end the client of the build").await
}

pub(crate) async fn list_plugins() -> Json<Value> {
    Json(json!([]))
}

async fn refuse(request: Request, what: &'static str) -> Result<(), ApiError> {
    body::discard(request.into_body()).await;
    Err(ApiError::unsupported(format!("Skep has no support for {what}")))
}

/// Skep has no plugins. A single plugin is "not found" (404), because `docker inspect` tries all kinds of objects.
pub(crate) async fn plugins(request: Request) -> Result<(), ApiError> {
    let path = request.uri().path();
    if let Some((_, name)) = path.strip_suffix("/json").and_then(|path| path.split_once("/plugins/")) {
        return Err(ApiError::not_found(format!("plugin \"{name}\" not found")));
    }
    refuse(request, "plugins").await
}

/// The response for an unknown path or method.
pub(crate) async fn page_not_found(request: Request) -> ApiError {
    tracing::debug!(http.path = request.uri().path(), "unknown path or method");
    body::discard(request.into_body()).await;
    ApiError::not_found("page not found")
}
