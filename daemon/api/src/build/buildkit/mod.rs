//! `/grpc` and `/session`: the endpoints for BuildKit clients, `docker buildx build` and `docker compose build`.
//!
//! On `/grpc` the node serves BuildKit's `Control` and gateway services. On `/session` the roles are reversed: the
//! client serves gRPC, and the node requests the build context, secrets and the SSH agent. This module translates
//! options and progress; the crate `skep-build` executes the build.

pub(crate) mod active;
mod control;
mod definition;
mod describe;
mod export;
mod files;
mod gateway;
mod history;
mod options;
mod progress;
pub(crate) mod query;
mod session;
mod solve;
mod state;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bollard_buildkit_proto::moby::buildkit::v1::control_server::ControlServer;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::llb_bridge_server::LlbBridgeServer;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;

use crate::ApiError;
use crate::build::builder::Builder;
use crate::protocol::body;
use crate::protocol::caller::Caller;
use crate::protocol::stream::upgraded;
use session::{MAX_MESSAGE, SESSION_HEADER};

/// Upgrades the connection. After the returned response the client speaks HTTP/2 without TLS.
async fn upgrade(mut request: Request) -> Result<(OnUpgrade, Response), ApiError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    body::discard(request.into_body()).await;
    let upgrade = upgrade.ok_or_else(|| {
        ApiError::bad_request("this path needs a connection that can be upgraded: send \"Upgrade: h2c\"")
    })?;
    Ok((upgrade, upgraded("h2c")))
}

pub(crate) async fn grpc(State(builder): State<Builder>, request: Request) -> Result<Response, ApiError> {
    let (upgrade, answer) = upgrade(request).await?;
    let ending = builder.ending.clone();
    let service = control::ControlService { builder };
    let control = ControlServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE);
    let gateway = LlbBridgeServer::new(service).max_decoding_message_size(MAX_MESSAGE);
    let routes = tonic::service::Routes::new(control).add_service(gateway).into_axum_router();
    let routes = routes.layer(axum::middleware::from_fn(log));
    // Ends when the connection closes or the daemon stops.
    tokio::spawn(ending.run_until_cancelled_owned(async move {
        let Ok(connection) = upgrade.await else { return };
        // hyper has buffered this connection already, so no second buffer is added.
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let served = http.serve_connection(connection, TowerToHyperService::new(routes)).await;
        if let Err(error) = served {
            tracing::debug!(%error, "the connection of a BuildKit client ended");
        }
    }));
    Ok(answer)
}

async fn log(request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    let response = next.run(request).await;
    let status = response.headers().get("grpc-status").and_then(|status| status.to_str().ok()).unwrap_or("0");
    tracing::debug!(grpc.path = path, grpc.status = status, "call of a BuildKit client");
    response
}

pub(crate) async fn open_session(
    State(builder): State<Builder>,
    axum::Extension(caller): axum::Extension<Caller>,
    request: Request,
) -> Result<Response, ApiError> {
    let id = request.headers().get(SESSION_HEADER).and_then(|id| id.to_str().ok());
    let id = id.filter(|id| !id.is_empty()).map(|id| caller.own_id(id));
    let id = id.ok_or_else(|| ApiError::bad_request("the header X-Docker-Expose-Session-Uuid is missing"))?;
    let slot = builder.active.reserve_session(caller.account(), id);
    let slot = slot.map_err(|status| ApiError::unavailable(status.message()))?;
    let (upgrade, answer) = upgrade(request).await?;
    let ending = builder.ending.clone();
    tokio::spawn(ending.run_until_cancelled_owned(async move {
        let Ok(connection) = upgrade.await else { return };
        if let Err(error) = builder.active.open_session(TokioIo::new(connection), slot).await {
            tracing::warn!(%error, "a build session could not be opened");
        }
    }));
    Ok(answer)
}
