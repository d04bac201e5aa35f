//! Serves the API on a listener. When the daemon stops, running requests get a limited time to finish.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use futures::future::BoxFuture;
use http::{HeaderValue, StatusCode, Uri, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use skep_engine::Engine;
use skep_model::history::{History, HistoryQuery};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;
use tracing::Instrument;

use super::backends::OtherNodes;
use super::forward;
use crate::access::gate::Gate;
use crate::protocol::caller::{Caller, ClientOrigin};
use crate::protocol::connection::{Closable, ConnectionHandle};
use crate::protocol::json::UnknownFields;
use crate::protocol::lists::ListTurns;
use crate::protocol::negotiate;
use crate::protocol::request_line::{Escaping, MAX_BUFFERED};
use crate::protocol::route::{Forwarding, Route};
use crate::protocol::target::Target;
use crate::routes::{self, Routes};
use crate::system::unsupported;
use crate::{ApiError, ApiVersion, MetricsState};

/// How long running requests may continue when the daemon stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The most connections to the port for metrics, and how long each may last. Anybody may connect to it.
const MAX_SCRAPES: usize = 8;
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client of that port may take for its request.
const SCRAPE_HEAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The threads for the queries that managers forward: more than the requests of one token.
const QUERY_THREADS: usize = 8;

/// The routes that a listener serves. Clones share their state.
#[derive(Clone, Debug)]
pub struct Api {
    router: Router,
    /// For the routes that are never forwarded.
    local: Router,
    table: Arc<[Route]>,
    /// `None`: only administrators are served.
    gate: Option<Gate>,
    lists: ListTurns,
    ending: CancellationToken,
}

impl Api {
    /// An API that answers all requests on this node. Cancelling `ending` stops [`serve`].
    pub fn new(routes: Routes, ending: CancellationToken) -> Self {
        let Routes { router, table } = routes.merge(routes::unsupported());
        let router =
            router.method_not_allowed_fallback(unsupported::page_not_found).fallback(unsupported::page_not_found);
        Self { local: router.clone(), router, table: table.into(), gate: None, lists: ListTurns::default(), ending }
    }

    /// The same API, which checks tokens and keeps the audit log.
    #[must_use]
    pub fn guarded(self, gate: Gate) -> Self {
        Self { gate: Some(gate), ..self }
    }

    /// The same API, in which a manager passes requests about the containers and volumes of other nodes on to these
    /// nodes. `list_all_containers`: lists have the containers of all nodes unless the client asks for another scope.
    #[must_use]
    pub fn forwarding(&self, engine: Engine, nodes: Arc<dyn OtherNodes>, list_all_containers: bool) -> Self {
        let Self { local, table, ending, .. } = self.clone();
        Self { router: forward::router(local, table, engine, nodes, list_all_containers, ending), ..self.clone() }
    }

    /// Sends a request with a JSON body to the node with this id, for the daemon itself. Returns the answer.
    ///
    /// # Errors
    /// The node can't be reached, or refuses the request.
    pub async fn post(&self, node_id: &str, path: &str, body: &serde_json::Value) -> Result<Body, ApiError> {
        let filters = serde_json::json!({ "node": [node_id] }).to_string();
        let query = form_urlencoded::Serializer::new(String::new()).append_pair("filters", &filters).finish();
        let request = Request::post(format!("{path}?{query}")).header(http::header::CONTENT_TYPE, "application/json");
        let request = request.extension(crate::MAX_VERSION).extension(Caller::administrator(""));
        let request = request.body(Body::from(body.to_string())).map_err(ApiError::internal)?;
        let (head, body) = self.router.clone().oneshot(request).await.into_response().into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let body = axum::body::to_bytes(body, usize::MAX).await.map_err(ApiError::internal)?;
        let refusal: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(ApiError::new(head.status, refusal["message"].as_str().unwrap_or("the node refused the request")))
    }

    /// Answers `GET /history` for the daemon itself.
    ///
    /// # Errors
    /// The query is not valid.
    pub async fn history(&self, query: &HistoryQuery) -> Result<History, ApiError> {
        let HistoryQuery { range, points, service, node, now } = query;
        let names = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("service", service), ("node", node)])
            .finish();
        let request = Request::get(format!("/history?range={range}&points={points}&now={now}&{names}"));
        let request = request.extension(crate::MAX_VERSION).body(Body::empty()).map_err(ApiError::internal)?;
        let response = self.router.clone().oneshot(request).await.into_response();
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.map_err(ApiError::internal)?;
        let refusal = || ApiError::new(status, String::from_utf8_lossy(&body));
        serde_json::from_slice(&body).ok().filter(|_| status.is_success()).ok_or_else(refusal)
    }
}

/// Serves only `/metrics`, to everybody, until the future is dropped. Each connection has one request.
pub async fn serve_metrics(metrics: MetricsState, mut listener: tokio::net::TcpListener) {
    let (service, mut scrapes) =
        (TowerToHyperService::new(routes::public_metrics(metrics)), tokio::task::JoinSet::new());
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(SCRAPE_HEAD_TIMEOUT).max_buf_size(8 << 10).keep_alive(false);
    loop {
        tokio::select! {
            (stream, _) = Listener::accept(&mut listener), if scrapes.len() < MAX_SCRAPES => {
                scrapes.spawn(tokio::time::timeout(SCRAPE_TIMEOUT, http.serve_connection(TokioIo::new(stream), service.clone())));
            }
            Some(_) = scrapes.join_next() => {}
        }
    }
}

/// Serves the API on a listener (unix socket or TCP, with or without TLS) until `api`'s token is cancelled. Returns
/// when the running requests have finished, after ten seconds at most. `origin`: who is at the other end of a
/// connection.
pub async fn serve<L>(api: Api, mut listener: L, origin: impl Fn(&L::Io, L::Addr) -> ClientOrigin)
where
    L: Listener,
    L::Addr: std::fmt::Debug,
{
    let (api, connections) = (Arc::new(api), TaskTracker::new());
    loop {
        let (stream, address) = tokio::select! {
            accepted = listener.accept() => accepted,
            () = api.ending.cancelled() => break,
        };
        let client = origin(&stream, address);
        let (stream, handle) = Closable::new(stream, client);
        if let Some(gate) = &api.gate {
            gate.accept(&handle);
        }
        let closed = handle.closed.clone();
        connections.spawn(closed.run_until_cancelled_owned(Box::pin(connection(stream, handle, Arc::clone(&api)))));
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
    handle: ConnectionHandle,
    api: Arc<Api>,
) {
    // A token of its own, because each poll of the connection locks it.
    let ending = api.ending.child_token();
    let service = hyper::service::service_fn(move |request| call(Arc::clone(&api), handle.clone(), request));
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

/// Not generic and not `async`, so that the code of a request is compiled once, in this crate.
fn call(
    api: Arc<Api>,
    client: ConnectionHandle,
    request: hyper::Request<Incoming>,
) -> BoxFuture<'static, Result<Response, Infallible>> {
    Box::pin(async move { Ok(negotiated(&api, &client, request.map(Body::new)).await) })
}

/// Answers a request in its span. The span has the path of the route only: a query may have secrets, such as build
/// arguments.
async fn negotiated(api: &Api, client: &ConnectionHandle, request: Request) -> Response {
    // Version negotiation changes the path, so it comes before routing.
    let split = negotiate::split(request.uri());
    let target = split.as_ref().ok().and_then(|(_, uri)| Target::find(&api.table, request.method(), uri.path()));
    let span = tracing::info_span!(
        "request",
        http.method = %request.method(),
        http.route = target.as_ref().map(|target| target.route.path),
    );
    let (started, uri) = (Instant::now(), request.uri().clone());
    let response = Box::pin(answer(api, client, split, target.clone(), request).instrument(span.clone())).await;
    span.in_scope(|| {
        tracing::debug!(
            http.path = uri.path(),
            http.status = response.status().as_u16(),
            access = target.map(|target| tracing::field::debug(target.route.access)),
            elapsed_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
            "api request"
        );
    });
    response
}

/// `split`: the version of the request, and its URI without it.
async fn answer(
    api: &Api,
    client: &ConnectionHandle,
    split: Result<(ApiVersion, Uri), ApiError>,
    target: Option<Target>,
    mut request: Request,
) -> Response {
    let wants_upgrade = request.headers().contains_key(header::UPGRADE);
    let ignored = UnknownFields::default();
    let mut response = match split {
        Ok((version, stripped)) => {
            *request.uri_mut() = stripped;
            request.extensions_mut().insert(version);
            request.extensions_mut().insert(ignored.clone());
            authorised(api, client, target, request).await.into_response()
        }
        Err(error) => error.into_response(),
    };
    if wants_upgrade && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        // `Escaping` does not look at the bytes after such a request, so the next request needs a new connection.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    negotiate::announce(response.headers_mut());
    ignored.announce(response.headers_mut());
    response
}

/// Passes a request to its handler, if its caller may send it.
async fn authorised(
    api: &Api,
    connection: &ConnectionHandle,
    target: Option<Target>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let is_local = target.as_ref().is_some_and(|target| target.route.forwarding == Forwarding::Never);
    let router = if is_local { &api.local } else { &api.router }.clone();
    if let Some(gate) = &api.gate {
        return Ok(Box::pin(gate.answer(router, &api.lists, connection, target, request)).await);
    }
    let name = connection.origin.administrator().ok_or_else(skep_admission::access::Denial::administration)?;
    request.extensions_mut().insert(Caller::administrator(name));
    // A manager may have forwarded the query of a token, and its filters can be expensive.
    static THREADS: Semaphore = Semaphore::const_new(QUERY_THREADS);
    let has_query = request.uri().query().is_some();
    let response = Box::pin(api.lists.answer(connection, target.map(|target| target.route), router, request));
    Ok(if has_query { skep_budget::poll_aside(&THREADS, response).await } else { response.await })
}
