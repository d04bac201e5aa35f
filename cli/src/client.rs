//! The HTTP client for a node's Engine API. It opens a connection for each request.
//!
//! JSON responses are returned unchanged, so that `inspect` prints all fields and templates can use them.

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use serde_json::Value;

use crate::connect::{NodeAddress, Stream};
use crate::ui::output;

/// Default address of the node.
pub(crate) const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// Maximum length of one JSON message in a stream, in bytes.
const MAX_LINE: usize = 1 << 20;

/// Maximum size of a response that is not a stream, in bytes.
const MAX_RESPONSE: usize = 256 << 20;

/// An error response of the node.
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    /// HTTP status.
    pub(crate) status: StatusCode,
    /// Error message.
    pub(crate) message: String,
}

impl std::fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&rename_commands(&self.message))
    }
}

/// Replaces `docker` with `skep` in commands that the node's messages suggest.
pub(crate) fn rename_commands(message: &str) -> String {
    message.replace("\"docker ", "\"skep ")
}

impl std::error::Error for ErrorResponse {}

/// Whether an error says that the object does not exist.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|r| r.status == StatusCode::NOT_FOUND)
}

/// Whether an error says that the object has changed since it was read.
pub(crate) fn is_version_conflict(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|r| r.message.contains("update out of sequence"))
}

/// A client for the API of one node.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    address: NodeAddress,
    /// Credentials for a registry, sent with each request.
    credentials: Option<String>,
}

/// Header with the user's credentials for a registry.
const REGISTRY_AUTH: &str = "X-Registry-Auth";

/// Header with the id of a build session.
const SESSION_ID: &str = "X-Docker-Expose-Session-Uuid";

type Body = BoxBody<Bytes, std::io::Error>;

/// Query parameters.
pub(crate) type Query<'a> = &'a [(&'a str, &'a str)];

impl Client {
    /// Creates a client. It connects at the first request.
    pub(crate) fn new(address: NodeAddress) -> Self {
        Self { address, credentials: None }
    }

    /// Returns a client that also sends credentials for a registry.
    pub(crate) fn with_credentials(&self, credentials: String) -> Self {
        Self { address: self.address.clone(), credentials: Some(credentials) }
    }

    /// Opens a connection to the node without sending a request.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Stream>> {
        self.address.connect().await
    }

    /// Sends a GET request for JSON.
    pub(crate) async fn get(&self, path: &str, query: Query<'_>) -> Result<Value> {
        self.json(Method::GET, path, query, None).await
    }

    /// Sends a POST request, optionally with a JSON body.
    pub(crate) async fn post(&self, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Value> {
        self.json(Method::POST, path, query, body).await
    }

    /// Sends a DELETE request.
    pub(crate) async fn delete(&self, path: &str, query: Query<'_>) -> Result<Value> {
        self.json(Method::DELETE, path, query, None).await
    }

    async fn json(&self, method: Method, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Value> {
        let body = body.map(|b| Bytes::from(b.to_string()));
        let kind = body.as_ref().map(|_| "application/json");
        let body = Full::new(body.unwrap_or_default()).map_err(|never| match never {}).boxed();
        let answer = self.send(method, path, query, kind, body).await?;
        let bytes = read_body(answer).await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes)
            .with_context(|| format!("the response of {} to {path} is not JSON", self.address.host))
    }

    /// Sends a GET request for a stream of bytes.
    pub(crate) async fn stream(
        &self,
        path: &str,
        query: Query<'_>,
    ) -> Result<impl futures::Stream<Item = Result<Bytes>> + Unpin + use<>> {
        let body = Full::new(Bytes::new()).map_err(|never| match never {}).boxed();
        let answer = self.send(Method::GET, path, query, None, body).await?;
        Ok(answer
            .into_data_stream()
            .map_err(|e| anyhow::Error::new(e).context("the connection closed during the response")))
    }

    /// Uploads a stream of bytes. Returns the JSON values of the response.
    pub(crate) async fn upload<S>(&self, path: &str, query: Query<'_>, source: S) -> Result<Vec<Value>>
    where
        S: futures::Stream<Item = std::io::Result<Bytes>> + Send + Sync + 'static,
    {
        let body = BodyExt::boxed(StreamBody::new(source.map_ok(Frame::data)));
        let answer = self.send(Method::POST, path, query, Some("application/x-tar"), body).await?;
        let bytes = read_body(answer).await?;
        let values: Vec<Value> = serde_json::Deserializer::from_slice(&bytes).into_iter().collect::<Result<_, _>>()?;
        for value in &values {
            if let Some(error) = value["error"].as_str() {
                bail!("{error}");
            }
        }
        Ok(values)
    }

    /// Sends a POST request with a binary body. Returns the response, which can be binary too.
    pub(crate) async fn post_bytes(&self, path: &str, query: Query<'_>, body: Vec<u8>) -> Result<Bytes> {
        let body = Full::new(Bytes::from(body)).map_err(|never| match never {}).boxed();
        read_body(self.send(Method::POST, path, query, Some("application/octet-stream"), body).await?).await
    }

    /// Sends a PUT request with a tar archive.
    pub(crate) async fn put<S>(&self, path: &str, query: Query<'_>, archive: S) -> Result<()>
    where
        S: futures::Stream<Item = std::io::Result<Bytes>> + Send + Sync + 'static,
    {
        let body = BodyExt::boxed(StreamBody::new(archive.map_ok(Frame::data)));
        self.send(Method::PUT, path, query, Some("application/x-tar"), body).await.map(drop)
    }

    /// Sends a POST request whose JSON response comes later. Returns when the node has accepted the request.
    pub(crate) async fn post_deferred(
        &self,
        path: &str,
        query: Query<'_>,
    ) -> Result<impl Future<Output = Result<Value>> + use<>> {
        let body = Full::new(Bytes::new()).map_err(|never| match never {}).boxed();
        let answer = self.send(Method::POST, path, query, None, body).await?;
        Ok(async move { Ok(serde_json::from_slice(&read_body(answer).await?)?) })
    }

    /// Upgrades a connection to the streams of a process in a container.
    pub(crate) async fn open_streams(&self, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Connection> {
        let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let request = Request::post(uri(path, query)).header(header::UPGRADE, "tcp");
        self.upgrade(request.header(header::CONTENT_TYPE, "application/json"), body).await
    }

    /// Opens a session: a connection on which the node sends requests to this program.
    pub(crate) async fn session(&self, id: &str) -> Result<Connection> {
        let request = Request::post("/session").header(header::UPGRADE, "h2c").header(SESSION_ID, id);
        self.upgrade(request, Bytes::new()).await
    }

    async fn upgrade(&self, request: http::request::Builder, body: Bytes) -> Result<Connection> {
        let request = request
            .header(header::HOST, "skep")
            .header(header::CONNECTION, "Upgrade")
            .body(Full::new(body).map_err(|never| match never {}).boxed())?;
        let answer = self.exchange(request).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            drop(check_status(answer).await?);
            bail!("{} refused to upgrade the connection", self.address.host);
        }
        Ok(TokioIo::new(hyper::upgrade::on(answer).await?))
    }

    /// Sends a POST request with credentials for a registry. Returns the messages of the response as a stream.
    pub(crate) async fn messages(
        &self,
        path: &str,
        query: Query<'_>,
        credentials: &str,
    ) -> Result<impl futures::Stream<Item = Result<Value>> + Unpin> {
        let request = Request::post(uri(path, query)).header(REGISTRY_AUTH, credentials);
        let body = Full::new(Bytes::new()).map_err(|never| match never {}).boxed();
        let answer = self.exchange(request.header(header::HOST, "skep").body(body)?).await?;
        Ok(json_lines(check_status(answer).await?))
    }

    /// Sends a POST request with a JSON body. Returns the messages of the response as a stream.
    pub(crate) async fn post_stream(
        &self,
        path: &str,
        query: Query<'_>,
        body: &Value,
    ) -> Result<impl futures::Stream<Item = Result<Value>> + Unpin + use<>> {
        let body = Full::new(Bytes::from(body.to_string())).map_err(|never| match never {}).boxed();
        self.send(Method::POST, path, query, Some("application/json"), body).await.map(json_lines)
    }

    /// Uploads a stream of bytes. Returns the messages of the response as a stream.
    pub(crate) async fn upload_stream<S>(
        &self,
        path: &str,
        query: Query<'_>,
        source: S,
    ) -> Result<impl futures::Stream<Item = Result<Value>> + Unpin>
    where
        S: futures::Stream<Item = std::io::Result<Bytes>> + Send + Sync + 'static,
    {
        let body = BodyExt::boxed(StreamBody::new(source.map_ok(Frame::data)));
        self.send(Method::POST, path, query, Some("application/x-tar"), body).await.map(json_lines)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        query: Query<'_>,
        kind: Option<&str>,
        body: Body,
    ) -> Result<Incoming> {
        if path.ends_with('/') || path.contains("//") {
            bail!("the name or id in the request is empty: give a name or an id");
        }
        let mut request = Request::builder().method(method).uri(uri(path, query)).header(header::HOST, "skep");
        if let Some(kind) = kind {
            request = request.header(header::CONTENT_TYPE, kind);
        }
        if let Some(credentials) = &self.credentials {
            request = request.header(REGISTRY_AUTH, credentials);
        }
        let request = request.body(body).with_context(|| format!("invalid request path {path:?}"))?;
        check_status(self.exchange(request).await?).await
    }

    async fn exchange(&self, request: Request<Body>) -> Result<http::Response<Incoming>> {
        let io = TokioIo::new(self.address.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        // The task ends when the response is complete or the upgraded connection closes.
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.with_context(|| format!("no response from {}", self.address.host))
    }
}

/// Parses a response of JSON lines.
fn json_lines(body: Incoming) -> impl futures::Stream<Item = Result<Value>> + Unpin {
    let pieces = body.into_data_stream().map_err(std::io::Error::other);
    let lines = tokio_util::codec::FramedRead::new(
        tokio_util::io::StreamReader::new(pieces),
        tokio_util::codec::LinesCodec::new_with_max_length(MAX_LINE),
    );
    Box::pin(lines.map(|line| {
        let line = line.context("the connection closed during the response")?;
        serde_json::from_str(&line).with_context(|| format!("the response is not JSON: {line}"))
    }))
}

/// Returns the body of a successful response, else an error with the node's message.
async fn check_status(answer: http::Response<Incoming>) -> Result<Incoming> {
    let status = answer.status();
    if status.is_success() {
        let warnings = answer.headers().get_all(header::WARNING).iter().filter_map(|warning| warning.to_str().ok());
        // The header has the form: 299 skep "text".
        for text in warnings.filter_map(|warning| warning.split('"').nth(1)) {
            output::note(format!("WARNING: {text}"));
        }
        return Ok(answer.into_body());
    }
    let bytes = read_body(answer.into_body()).await?;
    let body_json = serde_json::from_slice::<Value>(&bytes).ok();
    let message = body_json.and_then(|v| v["message"].as_str().map(str::to_owned));
    let message = message.unwrap_or_else(|| format!("{status}: {}", String::from_utf8_lossy(&bytes).trim()));
    Err(ErrorResponse { status, message }.into())
}

async fn read_body(body: Incoming) -> Result<Bytes> {
    let mut stream = body.into_data_stream();
    let mut all = BytesMut::new();
    while let Some(piece) = stream.next().await {
        all.extend_from_slice(&piece.context("the connection closed during the response")?);
        if all.len() > MAX_RESPONSE {
            bail!("the response is larger than {} MiB", MAX_RESPONSE >> 20);
        }
    }
    Ok(all.freeze())
}

fn uri(path: &str, query: Query<'_>) -> String {
    let mut uri = path.to_owned();
    for (index, (name, value)) in query.iter().enumerate() {
        uri.push(if index == 0 { '?' } else { '&' });
        uri.push_str(name);
        uri.push('=');
        uri.push_str(&escape(value));
    }
    uri
}

/// An upgraded connection to a process in a container, or a build session.
pub(crate) type Connection = TokioIo<hyper::upgrade::Upgraded>;

/// The API path for an action on a container.
pub(crate) fn container_path(container: &str, action: &str) -> String {
    format!("/containers/{}/{action}", escape(container))
}

/// Escapes a name for use in a path or query. Slashes are kept, because image names contain them.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' | b'/' | b':' | b'@' => {
                escaped.push(char::from(byte));
            }
            other => escaped.push_str(&format!("%{other:02X}")),
        }
    }
    escaped
}

/// Converts `--filter name=value` flags to the `filters` parameter.
pub(crate) fn filters(flags: &[String]) -> Result<String> {
    let mut map = serde_json::Map::new();
    for flag in flags {
        let (name, value) =
            flag.split_once('=').with_context(|| format!("bad format of filter {flag:?}: expected name=value"))?;
        let values = map.entry(name.trim().to_lowercase()).or_insert_with(|| Value::Array(Vec::new()));
        if let Some(values) = values.as_array_mut() {
            values.push(Value::from(value.trim()));
        }
    }
    Ok(Value::Object(map).to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn suggested_commands_name_skep() {
        let message = "Use \"docker swarm init\" or \"docker swarm join\"; docker".to_owned();
        let refused = ErrorResponse { status: StatusCode::SERVICE_UNAVAILABLE, message };
        assert_eq!(refused.to_string(), "Use \"skep swarm init\" or \"skep swarm join\"; docker");
    }

    #[test]
    fn queries_are_escaped() {
        assert_eq!(uri("/a", &[("x", "1 &é"), ("y", "")]), "/a?x=1%20%26%C3%A9&y=");
        assert_eq!(escape("r:5000/a/b:1"), "r:5000/a/b:1");
        assert_eq!(filters(&["name=a".to_owned(), "name=b".to_owned()]).unwrap(), r#"{"name":["a","b"]}"#);
        assert!(filters(&["name".to_owned()]).is_err());
    }
}
