//! Builds and sends one request.

use std::fmt::Display;
use std::io;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http::{Method, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_model::docker::ObjectVersion;

use crate::{ByteStream, Client, Error, Filters, Messages, Response, Result};

/// Header with the user's credentials for a registry.
const REGISTRY_AUTH: &str = "X-Registry-Auth";

/// Slashes, colons and `@` are kept, because image names contain them.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/').remove(b':').remove(b'@');

/// An upgraded connection to a process in a container, or a build session.
pub type Connection = TokioIo<hyper::upgrade::Upgraded>;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A request that is not sent yet.
#[must_use]
pub struct Request<'a> {
    client: &'a Client,
    path: String,
    query: String,
    head: http::request::Builder,
    /// The body, or the first error of a builder method.
    body: Result<Body>,
}

impl<'a> Request<'a> {
    pub(crate) fn new(client: &'a Client, method: Method, path: String) -> Self {
        let mut head = http::Request::builder().method(method).header(header::HOST, "skep");
        head = head.header(header::USER_AGENT, concat!("skep/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = &client.address.token {
            head = head.header(header::AUTHORIZATION, format!("Bearer {}", token.reveal()));
        }
        if let Some(credentials) = &client.credentials {
            head = head.header(REGISTRY_AUTH, &credentials.0);
        }
        Self { client, path, query: String::new(), head, body: Ok(full(Bytes::new())) }
    }

    /// Adds a query parameter.
    pub fn query(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.query.is_empty() { '?' } else { '&' };
        self.query.push_str(&format!("{separator}{name}={}", escape(&value.to_string())));
        self
    }

    /// Adds a query parameter once for each value: not at all for `None`.
    pub fn query_each(self, name: &str, values: impl IntoIterator<Item: Display>) -> Self {
        values.into_iter().fold(self, |request, value| request.query(name, value))
    }

    /// Adds a query parameter whose value is JSON.
    pub fn query_json(self, name: &str, value: &impl Serialize) -> Self {
        match serde_json::to_string(value) {
            Ok(json) => self.query(name, json),
            Err(error) => self.failed(error),
        }
    }

    /// Adds the fields of a struct as query parameters. `None` is left out, a list repeats its parameter, and a map is
    /// JSON.
    pub fn params(self, params: &impl Serialize) -> Self {
        match serde_json::to_value(params).and_then(serde_json::from_value::<serde_json::Map<_, _>>) {
            Ok(fields) => fields.iter().fold(self, |request, (name, value)| request.param(name, value)),
            Err(error) => self.failed(error),
        }
    }

    fn param(self, name: &str, value: &Value) -> Self {
        match value {
            Value::Null => self,
            Value::String(text) => self.query(name, text),
            Value::Array(values) => values.iter().fold(self, |request, value| request.param(name, value)),
            Value::Bool(_) | Value::Number(_) | Value::Object(_) => self.query(name, value),
        }
    }

    /// Adds the parameter `filters`.
    pub fn filters(self, filters: &Filters) -> Self {
        self.query_json("filters", filters)
    }

    /// Adds the parameter `version`, with which the node refuses an update of an object that has changed since it was
    /// read.
    pub fn version(self, version: Option<&ObjectVersion>) -> Self {
        self.query("version", version.and_then(|version| version.index).unwrap_or(0))
    }

    /// Adds a header.
    pub fn header(self, name: &str, value: &str) -> Self {
        Self { head: self.head.header(name, value), ..self }
    }

    /// Sets a JSON body.
    pub fn body(self, body: &impl Serialize) -> Self {
        match serde_json::to_vec(body) {
            Ok(json) => self.content("application/json", full(json.into())),
            Err(error) => self.failed(error),
        }
    }

    /// Sets a binary body.
    pub fn binary(self, bytes: impl Into<Bytes>) -> Self {
        self.content("application/octet-stream", full(bytes.into()))
    }

    /// Sets a body that is sent while it is read, with the type of a tar archive.
    pub fn archive(self, source: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        self.content("application/x-tar", StreamBody::new(source.map_ok(Frame::data)).boxed_unsync())
    }

    fn content(self, content_type: &str, body: Body) -> Self {
        Self { head: self.head.header(header::CONTENT_TYPE, content_type), body: self.body.map(|_| body), ..self }
    }

    fn failed(self, error: serde_json::Error) -> Self {
        Self { body: Err(Error::Encode(error)), ..self }
    }

    /// Sends the request. Returns when the node has accepted it, which can be long before the body of the response
    /// ends.
    pub async fn send(self) -> Result<Response> {
        let Self { client, path, query, head, body } = self;
        if path.ends_with('/') || path.contains("//") {
            return Err(Error::EmptyName);
        }
        let request = head.uri(format!("{path}{query}")).body(body?);
        let request = request.map_err(|source| Error::Request { path: path.clone(), source })?;
        let host = client.address.host();
        let no_response = |source: hyper::Error| match host.to_owned() {
            host if source.is_parse() && host.starts_with("tcp://") => Error::NotHttp { host },
            host => Error::NoResponse { host, source },
        };
        let io = TokioIo::new(client.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.map_err(no_response)?;
        // The task ends when the response is complete or the upgraded connection closes.
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.map_err(no_response)?;
        let response = Response::new(response, host.to_owned(), path).check_status().await?;
        response.warnings().for_each(client.on_warning);
        Ok(response)
    }

    /// Sends the request and decodes the response. Only a change may have an empty one.
    pub async fn json<T: DeserializeOwned>(self) -> Result<T> {
        let is_read = self.head.method_ref() == Some(&Method::GET);
        let response = self.send().await?;
        if is_read { response.json_or(b"").await } else { response.json().await }
    }

    /// Sends the request, waits for the end of the response and ignores its content.
    pub async fn done(self) -> Result<()> {
        self.send().await?.bytes().await.map(drop)
    }

    /// Sends the request for a stream of bytes.
    pub async fn stream(self) -> Result<ByteStream> {
        Ok(self.send().await?.stream())
    }

    /// Sends the request for a tar archive.
    pub(crate) async fn tar(self) -> Result<ByteStream> {
        crate::response::expect_tar(self.stream().await?).await
    }

    /// Sends the request for a stream with one JSON message on each line.
    pub async fn messages<T: DeserializeOwned + 'static>(self) -> Result<Messages<T>> {
        Ok(self.send().await?.messages())
    }

    /// Sends the request and changes the connection to `protocol`.
    pub async fn upgrade(self, protocol: &str) -> Result<Connection> {
        let host = self.client.address.host().to_owned();
        let response = self.header("Connection", "Upgrade").header("Upgrade", protocol).send().await?.into_http();
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(Error::NotUpgraded { host });
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(|source| Error::NoResponse { host, source })
    }
}

/// Escapes a name for use in a path.
pub fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AddressError, DEFAULT_HOST, NodeAddress};

    #[test]
    fn queries_are_escaped() -> Result<(), AddressError> {
        let client = Client::new(NodeAddress::parse(DEFAULT_HOST, None)?);
        assert_eq!(client.get("/a").query("x", "1 &é").query("y", "").query, "?x=1%20%26%C3%A9&y=");
        let params = serde_json::json!({ "a": null, "b": ["x", "y"], "c": true });
        assert_eq!(client.get("/a").params(&params).query, "?b=x&b=y&c=true");
        assert_eq!(escape("r:5000/a/b:1"), "r:5000/a/b:1");
        Ok(())
    }
}
