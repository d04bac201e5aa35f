//! The `Warning` header of successful responses. `skep` prints it.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, header};

/// A response with a warning, if there is one.
pub(crate) fn with_warning(answer: impl IntoResponse, warning: Option<&str>) -> Response {
    let mut response = answer.into_response();
    let value = |text: &str| HeaderValue::from_str(&format!("299 skep \"{}\"", text.replace(['"', '\n'], " "))).ok();
    if let Some(value) = warning.and_then(value) {
        response.headers_mut().append(header::WARNING, value);
    }
    response
}
