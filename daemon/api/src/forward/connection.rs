//! Sends requests to the Engine API of another node, and passes on its validated responses, streams included.

use std::task::Poll;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{HeaderValue, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio_util::io::{ReaderStream, StreamReader};

use super::answer::{self, Expected};
use super::forwarder::Forwarder;
use crate::backends::EngineNode;
use crate::containers::attach::{LINGER, copy_streams};
use crate::containers::exec::{DELIVERED, RELAY};
use crate::system::unsupported::page_not_found;
use crate::{ApiError, ApiVersion};

/// The headers of a client that another node gets. Others may have credentials for the manager, or for a proxy before
/// it.
const REQUEST_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "content-type",
    "host",
    "sec-websocket-key",
    "sec-websocket-version",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];
/// Size limit for the headers of a node's response, and for its buffered data, in bytes.
const MAX_BUFFERED: usize = 64 << 10;
/// Time limit for discarding the body of a request that can't be forwarded, so that a large upload does not delay the
/// error.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request to a node. A stream is passed on as it arrives, in both directions after an upgrade.
///
/// # Errors
/// The node answers with an error, too late, or with something invalid.
pub(super) async fn forward(
    forwarder: &Forwarder,
    node: &EngineNode,
    version: ApiVersion,
    uri: &Uri,
    request: Request,
) -> Result<Response, ApiError> {
    let may_upgrade = request.extensions().get::<OnUpgrade>().is_some();
    // The URI that the node gets decides, because a name in it may have changed its route.
    let Some(expected) = Expected::of(&forwarder.table, request.method(), uri, may_upgrade) else {
        return Err(page_not_found(request).await);
    };
    let timeout = expected.timeout;
    let late = |_| ApiError::unavailable(format!("node {} did not answer within {timeout:?}", node.name));
    let answer = Box::pin(exchange(forwarder, node, version, uri, request, &expected));
    tokio::time::timeout(timeout, answer).await.map_err(late)?
}

async fn exchange(
    forwarder: &Forwarder,
    node: &EngineNode,
    version: ApiVersion,
    uri: &Uri,
    mut request: Request,
    expected: &Expected,
) -> Result<Response, ApiError> {
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let connecting = async {
        let began = Instant::now();
        forwarder.silent_nodes.check(&node.id, began)?;
        let connection = forwarder.others.connect(node).await;
        connection.inspect_err(|error| forwarder.silent_nodes.record(&node.id, &error.message, began, Instant::now()))
    };
    let connection = connecting.await;
    if connection.is_err() {
        // A client that is still sending would report the closed connection instead of the error.
        let discard = async { while let Some(Ok(_)) = request.body_mut().frame().await {} };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
    }
    let connection = connection?;
    let failed = |error: hyper::Error| ApiError::unavailable(format!("node {} did not answer: {error}", node.name));
    let handshake = http1::Builder::new().max_buf_size(MAX_BUFFERED).handshake(TokioIo::new(connection));
    let (mut sender, connection) = handshake.await.map_err(failed)?;
    tokio::spawn(forwarder.ending.clone().run_until_cancelled_owned(connection.with_upgrades()));
    let path = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
    *request.uri_mut() = format!("/v{version}{path}").parse().map_err(|_| ApiError::bad_request("invalid path"))?;
    let headers = request.headers().iter().filter(|(name, _)| REQUEST_HEADERS.contains(&name.as_str()));
    let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    *request.headers_mut() = headers;
    if expected.exec_id.is_some()
        && let Ok(relay) = HeaderValue::from_str(&forwarder.relay)
    {
        request.headers_mut().insert(RELAY, relay);
    }
    let mut answer = sender.send_request(request).await.map_err(failed)?;
    let program = hyper::upgrade::on(&mut answer);
    let response = answer::check(forwarder, node, expected, answer.map(Body::new)).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(client) = client
    {
        let (execs, exec_id, node_id) = (forwarder.execs.clone(), expected.exec_id.clone(), node.id.clone());
        let confirmation = exec_id.as_deref().map(|id| confirm_output(forwarder.clone(), node.clone(), version, id));
        tokio::spawn(forwarder.ending.clone().run_until_cancelled_owned(async move {
            if let (Ok(client), Ok(program)) = tokio::join!(client, program) {
                let (output, input) = tokio::io::split(TokioIo::new(program));
                let output = ReaderStream::with_capacity(output, MAX_BUFFERED)
                    .inspect_err(|_| exec_id.iter().for_each(|id| execs.record_interruption(id, &node_id)));
                // The end is read only when everything before it was written to the client.
                let (delivered, mut is_delivered) = tokio::sync::mpsc::channel(1);
                let end = futures::stream::poll_fn(move |_| {
                    let _ = delivered.try_send(());
                    Poll::Ready(None)
                });
                let program = tokio::io::join(StreamReader::new(output.chain(end)), input);
                let linger = exec_id.is_some().then_some(LINGER);
                let confirm = async move {
                    if let Some(confirmation) = confirmation
                        && is_delivered.recv().await.is_some()
                    {
                        confirmation.await;
                    }
                };
                tokio::join!(copy_streams(TokioIo::new(client), program, (), linger), confirm);
            }
        }));
    }
    Ok(response)
}

/// Tells a node that all output of a process was sent to the client, which may ask another manager for the exit code.
/// Boxed, because it calls [`exchange`] again.
fn confirm_output(forwarder: Forwarder, node: EngineNode, version: ApiVersion, id: &str) -> BoxFuture<'static, ()> {
    let path = format!("/exec/{id}/json?{DELIVERED}=1");
    Box::pin(async move {
        let Ok(uri) = path.parse::<Uri>() else { return };
        if let Err(error) = get(&forwarder, &node, version, &uri).await {
            tracing::debug!(node.id = node.id.as_str(), error = %error.message, "the output of exec is not confirmed");
        }
    })
}

/// The JSON document at this path of a node.
pub(super) async fn get(
    forwarder: &Forwarder,
    node: &EngineNode,
    version: ApiVersion,
    uri: &Uri,
) -> Result<Value, ApiError> {
    document(node, forward(forwarder, node, version, uri, Request::new(Body::empty())).await?).await
}

/// The JSON document of a successful response of this node, or of one that [`forward`] has limited.
pub(super) async fn document(node: &EngineNode, response: Response) -> Result<Value, ApiError> {
    let status = response.status();
    let value = answer::parse(node, &answer::read(node, response.into_body(), usize::MAX).await?)?;
    if status.is_success() {
        return Ok(value);
    }
    Err(ApiError::new(status, value["message"].as_str().unwrap_or_default()))
}
