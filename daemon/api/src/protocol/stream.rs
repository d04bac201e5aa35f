//! Responses that go on after their headers: lines of JSON, and upgraded connections.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::{StatusCode, header};
use serde_json::{Value, json};

/// A stream of JSON texts, each of which has its line ending.
pub(crate) fn json_stream<T: Into<Bytes> + 'static>(lines: impl Stream<Item = T> + Send + 'static) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines.map(Ok::<T, Infallible>))).into_response()
}

/// The last line of a pull, push, load or build that has failed.
pub(crate) fn error_line(message: &str) -> Value {
    json!({ "errorDetail": { "message": message }, "error": message })
}

/// Accepts the upgrade of a connection.
pub(crate) fn upgraded(protocol: &'static str) -> Response {
    (StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, protocol)]).into_response()
}
