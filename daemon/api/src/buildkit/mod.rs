//! `/grpc` and `/session`: the endpoints for BuildKit clients, `docker buildx build` and `docker compose build`.
//!
//! On `/grpc` the node serves BuildKit's `Control` and gateway services. On `/session` the roles are reversed: the client
//! serves gRPC, and the node requests the build context, secrets and the SSH agent. This module translates options and
//! progress; the crate `skep-build` executes the build.

mod control;
mod definition;
mod describe;
mod export;
mod files;
mod gateway;
mod history;
mod options;
mod progress;
pub(super) mod query;
mod session;
mod solve;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bollard_buildkit_proto::moby::buildkit::v1::control_server::ControlServer;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::llb_bridge_server::LlbBridgeServer;
use http::{HeaderValue, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::ApiError;
use super::build::Builder;
use super::build::client::BuildClient;
use super::facilities::Upload;
use crate::protocol::body;
use history::BuildHistory;
use session::Session;
use solve::Build;

/// HTTP/2 without TLS, the protocol that clients request.
const H2C: HeaderValue = HeaderValue::from_static("h2c");
/// The header with the id of a new session.
const SESSION_HEADER: &str = "x-docker-expose-session-uuid";
/// How long a call waits for its build or session, which are registered over other connections.
const SESSION_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of builds, and of sessions: each uses a connection and files.
const MAX_ACTIVE: usize = 256;
/// Maximum size of one gRPC message in bytes. File chunks have up to 32 KiB, lists of options more.
const MAX_MESSAGE: usize = 16 << 20;

pub(super) fn routes(builder: Builder) -> Router {
    Router::new().route("/grpc", post(grpc)).route("/session", post(open_session)).with_state(builder)
}

/// Running builds and open sessions, by the ids that the clients chose.
#[derive(Clone, Default)]
pub(crate) struct ActiveBuilds(Arc<Mutex<Maps>>);

#[derive(Default)]
struct Maps {
    builds: HashMap<String, Arc<Build>>,
    sessions: HashMap<String, Session>,
    /// Builds that wait for a build context from another request.
    uploads: HashMap<String, oneshot::Sender<Upload>>,
    history: BuildHistory,
}

impl ActiveBuilds {
    fn maps(&self) -> MutexGuard<'_, Maps> {
        // No statement can panic between two related changes of the maps, so they stay consistent.
        self.0.lock()
    }

    /// Waits until `find` returns an object that another connection registers.
    async fn wait<T>(&self, what: &str, id: &str, find: impl Fn(&mut Maps) -> Option<T>) -> Result<T, Status> {
        let until = Instant::now() + SESSION_WAIT;
        loop {
            if let Some(found) = find(&mut self.maps()) {
                return Ok(found);
            }
            if Instant::now() > until {
                return Err(Status::not_found(format!("no such {what}: {id:?}; start the build again")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn build(&self, id: &str) -> Result<Arc<Build>, Status> {
        self.wait("build", id, |maps| maps.builds.get(id).cloned()).await
    }

    /// Returns the client of an open session, for requests of secrets and credentials.
    pub(super) async fn client(&self, id: &str) -> Result<Arc<dyn BuildClient>, ApiError> {
        let session = self.session(id).await;
        Ok(Arc::new(session.map_err(|status| ApiError::not_found(status.message().to_owned()))?))
    }

    async fn session(&self, id: &str) -> Result<Session, Status> {
        self.wait("session", id, |maps| maps.sessions.get(id).cloned()).await
    }
}

/// Upgrades the connection. After the returned response the client speaks HTTP/2.
async fn upgrade(mut request: Request) -> Result<(OnUpgrade, Response), ApiError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    body::discard(request.into_body()).await;
    let upgrade = upgrade.ok_or_else(|| {
        ApiError::bad_request("this path needs a connection that can be upgraded: send \"Upgrade: h2c\"")
    })?;
    let headers = [(header::CONNECTION, HeaderValue::from_static("Upgrade")), (header::UPGRADE, H2C)];
    Ok((upgrade, (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()))
}

async fn grpc(State(builder): State<Builder>, request: Request) -> Result<Response, ApiError> {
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

async fn open_session(State(builder): State<Builder>, request: Request) -> Result<Response, ApiError> {
    let id = request.headers().get(SESSION_HEADER).and_then(|id| id.to_str().ok());
    let id = id.filter(|id| !id.is_empty()).map(str::to_owned);
    let id = id.ok_or_else(|| ApiError::bad_request("the header X-Docker-Expose-Session-Uuid is missing"))?;
    if builder.active.maps().sessions.len() >= MAX_ACTIVE {
        return Err(ApiError::unavailable(format!("{MAX_ACTIVE} build sessions are open; wait until one has ended")));
    }
    let (upgrade, answer) = upgrade(request).await?;
    let ending = builder.ending.clone();
    tokio::spawn(ending.run_until_cancelled_owned(async move {
        let Ok(connection) = upgrade.await else { return };
        match Session::open(TokioIo::new(connection), builder.active.clone(), id.clone()).await {
            Ok(session) => drop(builder.active.maps().sessions.insert(id, session)),
            Err(error) => tracing::warn!(%error, "a build session could not be opened"),
        }
    }));
    Ok(answer)
}
