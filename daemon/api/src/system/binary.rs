//! `/program`: describes and replaces the binary of the node's daemon. Only Skep has this request; `skep upgrade`
//! sends it.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use futures::future::BoxFuture;
use http::StatusCode;
use skep_image::Digest;
use skep_model::binary::{BinaryFacts, ReplaceQuery};

use crate::ApiError;
use crate::backends::Upload;
use crate::images::SharedBody;
use crate::protocol::params::Params;

/// The binary of the node's daemon.
pub trait Binary: Send + Sync + 'static {
    /// Describes the binary that the daemon runs now.
    fn facts(&self) -> BoxFuture<'_, Result<BinaryFacts, ApiError>>;

    /// Replaces the file by the upload, and restarts the daemon after the response. Changes nothing if the upload has
    /// another digest, does not run on this node, or can't read its data.
    fn replace(&self, digest: Digest, upload: Upload) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// Describes the binary that the node's daemon runs.
#[cfg_attr(test, utoipa::path(
    get, path = "/program", operation_id = "BinaryInspect",
    responses((status = 200, description = "The binary.", body = BinaryFacts)),
))]
pub(crate) async fn facts(State(binary): State<Arc<dyn Binary>>) -> Result<Json<BinaryFacts>, ApiError> {
    Ok(Json(binary.facts().await?))
}

/// Replaces the binary of the node's daemon, and restarts the daemon.
#[cfg_attr(test, utoipa::path(
    post, path = "/program", operation_id = "BinaryReplace",
    params(ReplaceQuery),
    request_body(content_type = "application/octet-stream", description = "The binary."),
    responses((status = 204, description = "The file is replaced, and the daemon restarts.")),
))]
pub(crate) async fn replace(
    State(binary): State<Arc<dyn Binary>>,
    params: Params,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let ReplaceQuery { digest } = params.read()?;
    let digest = Digest::parse(&digest).map_err(ApiError::bad_request)?;
    let body = SharedBody::new(request);
    let result = binary.replace(digest, body.upload()).await;
    body.drain_on_error(result).await.map(|()| StatusCode::NO_CONTENT)
}
