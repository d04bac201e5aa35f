//! Serves the API on a listener. When the daemon stops, running requests get a limited time to finish.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use http::{HeaderValue, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use skep_engine::Engine;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::facilities::OtherNodes;
use super::forward;
use crate::protocol::json::UnknownFields;
use crate::protocol::negotiate;
use crate::protocol::request_line::Escaping;
use crate::system::unsupported;

/// How long running requests may continue when the daemon stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers, and of response data that is buffered for a slow client, in bytes.
pub(super) const MAX_BUFFERED: usize = 64 << 10;

/// The user at the other end of a connection. Empty: not known.
#[derive(Clone, Debug)]
pub(super) struct Caller(pub(super) String);

/// The routes that a listener serves. Clones share their state.
#[derive(Clone, Debug)]
pub struct Api {
    routes: Router,
    ending: CancellationToken,
}

impl Api {
    /// An API that answers all requests on this node. Cancelling `ending` stops [`serve`].
    pub fn new(routes: Router, ending: CancellationToken) -> Self {
        let routes = routes
            .merge(unsupported::routes())
            .method_not_allowed_fallback(unsupported::page_not_found)
            .fallback(unsupported::page_not_found);
        Self { routes, ending }
    }

    /// The same API, in which a manager passes requests about the containers and volumes of other nodes on to these nodes.
    /// `list_all_containers`: lists have the containers of all nodes unless the client asks for another scope.
    #[must_use]
    pub fn forwarding(&self, engine: Engine, nodes: Arc<dyn OtherNodes>, list_all_containers: bool) -> Self {
        let routes = forward::routes(self.routes.clone(), engine, nodes, list_all_containers, self.ending.clone());
        Self { routes, ending: self.ending.clone() }
    }
}

/// Serves the API on a listener (unix socket or TCP, with or without TLS) until `api`'s token is cancelled. Returns when the
/// running requests have finished, after ten seconds at most. `user`: the name of the user at the other end of a connection.
pub async fn serve<L>(api: Api, mut listener: L, user: impl Fn(&L::Io) -> String)
where
    L: Listener,
    L::Addr: std::fmt::Debug,
{
    let Api { routes, ending } = api;
    // Version negotiation changes the path, so it comes before routing.
    let service = TowerToHyperService::new(Router::new().fallback(negotiated).with_state(routes));
    let connections = TaskTracker::new();
    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted,
            () = ending.cancelled() => break,
        };
        let caller = Caller(user(&stream));
        connections.spawn(connection(stream, caller, service.clone(), ending.clone()));
    }
    drop(listener);
    connections.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(
            seconds = SHUTDOWN_TIMEOUT.as_secs(),
            "API requests did not finish in time; closing their connections"
        );
    }
}

/// Serves one connection. After cancellation, only the running request is finished.
async fn connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    caller: Caller,
    service: TowerToHyperService<Router>,
    ending: CancellationToken,
) {
    let service = hyper::service::service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        hyper::service::Service::call(&service, request.map(Body::new))
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).max_buf_size(MAX_BUFFERED);
    let mut connection = pin!(http.serve_connection(TokioIo::new(Escaping::new(stream)), service).with_upgrades());
    let served = tokio::select! {
        served = connection.as_mut() => served,
        () = ending.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "API connection failed");
    }
}

async fn negotiated(State(routes): State<Router>, mut request: Request) -> Response {
    let started = std::time::Instant::now();
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let wants_upgrade = request.headers().contains_key(header::UPGRADE);
    let ignored = UnknownFields::default();
    let mut response = match negotiate::split(&uri) {
        Ok((version, stripped)) => {
            *request.uri_mut() = stripped;
            request.extensions_mut().insert(version);
            request.extensions_mut().insert(ignored.clone());
            routes.oneshot(request).await.into_response()
        }
        Err(error) => error.into_response(),
    };
    if wants_upgrade && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        // `Escaping` does not look at the bytes after such a request, so the next request needs a new connection.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    negotiate::announce(response.headers_mut());
    ignored.announce(response.headers_mut());
    tracing::debug!(
        http.method = %method,
        http.uri = %uri,
        http.status = response.status().as_u16(),
        elapsed_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        "api request"
    );
    response
}
