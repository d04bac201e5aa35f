//! `/program`: describes and replaces the program of the node's daemon. Only Skep has this request; `skep upgrade`
//! sends it.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use futures::future::BoxFuture;
use http::StatusCode;
use skep_image::Digest;
use skep_model::program::{ProgramFacts, ReplaceQuery};

use crate::ApiError;
use crate::facilities::Upload;
use crate::images::SharedBody;
use crate::protocol::params::Params;

/// The program file of the node's daemon.
pub trait Program: Send + Sync + 'static {
    /// Describes the program that the daemon runs now.
    fn facts(&self) -> BoxFuture<'_, Result<ProgramFacts, ApiError>>;

    /// Replaces the file by the upload, and restarts the daemon after the response. Changes nothing if the upload has
    /// another digest, does not run on this node, or can't read its data.
    fn replace(&self, digest: Digest, upload: Upload) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// Describes the program that the node's daemon runs.
#[cfg_attr(test, utoipa::path(
    get, path = "/program", operation_id = "ProgramInspect",
    responses((status = 200, description = "The program.", body = ProgramFacts)),
))]
pub(crate) async fn facts(State(program): State<Arc<dyn Program>>) -> Result<Json<ProgramFacts>, ApiError> {
    Ok(Json(program.facts().await?))
}

/// Replaces the program of the node's daemon, and restarts the daemon.
#[cfg_attr(test, utoipa::path(
    post, path = "/program", operation_id = "ProgramReplace",
    params(ReplaceQuery),
    request_body(content_type = "application/octet-stream", description = "The program file."),
    responses((status = 204, description = "The file is replaced, and the daemon restarts.")),
))]
pub(crate) async fn replace(
    State(program): State<Arc<dyn Program>>,
    params: Params,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let ReplaceQuery { digest } = params.read()?;
    let digest = Digest::parse(&digest).map_err(ApiError::bad_request)?;
    let body = SharedBody::new(request);
    let result = program.replace(digest, body.upload()).await;
    body.drain_on_error(result).await.map(|()| StatusCode::NO_CONTENT)
}
