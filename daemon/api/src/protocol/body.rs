//! JSON bodies. For a request: limits its size, checks the content type, and reports which field is invalid.

use std::io::BufReader;
use std::time::Duration;

use axum::extract::{FromRequest, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use skep_budget::Checked;

use super::json::{self, UnknownFields};
use super::limits;
use crate::ApiError;

/// Maximum size of a JSON body in bytes. Larger content, such as images, is streamed.
pub(crate) const MAX_JSON: usize = 4 << 20;

/// The same for the document of a stack, which contains its secrets and configs.
const MAX_LARGE_JSON: usize = 32 << 20;

/// Time limit for receiving a JSON body.
const JSON_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits for reading and dropping a body that is not needed: bytes and time.
const DISCARD_MAX: usize = 64 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads and drops the rest of a body. Without this, a client that is still writing reports a broken pipe instead of
/// the response.
pub(crate) async fn discard<B>(body: B)
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let read = async {
        let mut body = std::pin::pin!(Limited::new(body, DISCARD_MAX));
        while let Some(Ok(_)) = body.frame().await {}
    };
    // Ignored: beyond the limits, the client gets a broken pipe.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, read).await;
}

/// A JSON body; an empty one is `None`.
pub(crate) struct OptionalJson<T>(pub(crate) Option<T>);

/// A required JSON body of up to [`MAX_LARGE_JSON`] bytes.
pub(crate) struct LargeJson<T>(pub(crate) T);

/// A required JSON body.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for OptionalJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        read(request, MAX_JSON).await.map(Self)
    }
}

/// Reads a JSON body; an empty one is `None`.
async fn read<T: DeserializeOwned>(request: Request, max_bytes: usize) -> Result<Option<T>, ApiError> {
    let content_type = request.headers().get(header::CONTENT_TYPE).cloned();
    let ignored = request.extensions().get::<UnknownFields>().cloned().unwrap_or_default();
    let too_large = || {
        let text = format!("the request's body is larger than the {} MiB that JSON may have", max_bytes >> 20);
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    };
    let announced =
        request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|length| length > max_bytes as u64) {
        discard(request.into_body()).await;
        return Err(too_large());
    }
    let read = Limited::new(request.into_body(), max_bytes).collect();
    let read = tokio::time::timeout(JSON_TIMEOUT, read).await.map_err(|_| {
        let text = format!("the request's body did not arrive within {} s", JSON_TIMEOUT.as_secs());
        ApiError::new(StatusCode::REQUEST_TIMEOUT, text)
    })?;
    let bytes = read.map_err(|error| {
        if error.is::<LengthLimitError>() || error.source().is_some_and(|source| source.is::<LengthLimitError>()) {
            too_large()
        } else {
            ApiError::bad_request(format!("the request's body could not be read: {error}"))
        }
    })?;
    let bytes = bytes.to_bytes();
    if bytes.is_empty() {
        return Ok(None);
    }
    let given = content_type.as_ref().and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media = given.split(';').next().unwrap_or_default().trim();
    if !media.is_empty() && !media.eq_ignore_ascii_case("application/json") {
        let text = format!("unsupported Content-Type header ({given}): must be 'application/json'");
        return Err(ApiError::bad_request(text));
    }
    convert(parse(bytes).await?, &ignored).map(Some)
}

/// Converts a JSON body to the type that a request needs.
pub(crate) fn convert<T: DeserializeOwned>(value: Value, ignored: &UnknownFields) -> Result<T, ApiError> {
    json::read(value, ignored).map_err(|why| ApiError::bad_request(parse_error_message(&why.to_string())))
}

/// Rewrites a parser error for the client. For an unknown enum value, names the field and the allowed values.
fn parse_error_message(why: &str) -> String {
    let enum_error = why.split_once(": unknown variant `").and_then(|(field, rest)| {
        let (word, expected) = rest.split_once("`, expected ")?;
        let allowed: Vec<&str> = expected.split('`').skip(1).step_by(2).filter(|word| !word.is_empty()).collect();
        let (last, others) = allowed.split_last()?;
        let others = others.join(", ");
        let allowed = if others.is_empty() { (*last).to_owned() } else { format!("{others} or {last}") };
        let (place, field) = match field.rsplit_once('.') {
            Some((_, last)) => (format!("{field}: "), last.to_lowercase()),
            None => (String::new(), field.to_lowercase()),
        };
        Some(format!("{place}invalid {field} {word:?}: use {allowed}"))
    });
    enum_error.unwrap_or_else(|| format!("invalid request body for this endpoint: {why}"))
}

/// Larger bodies are parsed on a blocking thread, so that they do not block the async runtime.
const PARSE_INLINE_MAX: usize = 64 << 10;

/// Parses a JSON body and checks the size of its parts.
async fn parse(bytes: Bytes) -> Result<Value, ApiError> {
    let large = bytes.len() > PARSE_INLINE_MAX;
    let read = move || {
        // Data after the first value is ignored, as in Docker.
        let value = match large {
            // The values may take a hundred times the memory of their text.
            true => Value::deserialize(&mut serde_json::Deserializer::from_reader(BufReader::new(Checked(&*bytes)))),
            false => Value::deserialize(&mut serde_json::Deserializer::from_slice(&bytes)),
        };
        let value =
            value.map_err(|error| ApiError::bad_request(format!("invalid JSON in the request's body: {error}")))?;
        match limits::check(&value) {
            Ok(()) => Ok(value),
            Err(why) => Err(ApiError::bad_request(format!("the request is too large: {why}"))),
        }
    };
    if !large {
        return read();
    }
    skep_budget::blocking(read).await?
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        read(request, MAX_JSON).await?.map(Self).ok_or_else(no_body)
    }
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for LargeJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        read(request, MAX_LARGE_JSON).await?.map(Self).ok_or_else(no_body)
    }
}

fn no_body() -> ApiError {
    ApiError::bad_request("invalid JSON: the request has no body")
}

/// A JSON array. Each item is written and dropped before the next one is made, so a long list needs only the memory of
/// its text.
pub(crate) fn json_list(items: impl Iterator<Item = impl Serialize>) -> Result<Response, ApiError> {
    let mut text = Vec::new();
    let written = serde_json::Serializer::new(&mut text).collect_seq(items);
    json_text(written.map(|()| text))
}

fn json_text(text: serde_json::Result<Vec<u8>>) -> Result<Response, ApiError> {
    let text = text.map_err(|error| ApiError::internal(format!("failed to encode the response as JSON: {error}")))?;
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

/// A JSON answer whose members are sorted by name, so that its text does not depend on the order of a hash map.
pub(crate) struct SortedJson<T>(pub(crate) T);

impl<T: Serialize> Serialize for SortedJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::to_value(&self.0).map_err(serde::ser::Error::custom)?.serialize(serializer)
    }
}

impl<T: Serialize> IntoResponse for SortedJson<T> {
    fn into_response(self) -> Response {
        json_text(serde_json::to_vec(&self)).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::parse_error_message;

    #[test]
    fn an_unknown_enum_value_is_answered_with_the_allowed_ones() {
        for (why, said) in [
            (
                "Availability: unknown variant `off`, expected one of ``, `active`, `pause`, `drain`",
                "invalid availability \"off\": use active, pause or drain",
            ),
            (
                "Spec.Role: unknown variant `x`, expected `worker` or `manager`",
                "Spec.Role: invalid role \"x\": use worker or manager",
            ),
            ("Name: invalid type", "invalid request body for this endpoint: Name: invalid type"),
        ] {
            assert_eq!(parse_error_message(why), said);
        }
    }
}
