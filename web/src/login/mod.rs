//! The two ways to log in. Each is a guard that gives a request its client of the API, or refuses it.

pub(crate) mod hosted;
pub(crate) mod local;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, StatusCode, header};

/// Refuses a change or a WebSocket from another origin. `SameSite` does not separate ports, or the names of one domain.
fn refuse_other_origin(request: &Request, scheme: &str) -> Option<Response> {
    let headers = request.headers();
    let is_harmless = request.method().is_safe() && !headers.contains_key(header::UPGRADE);
    let is_own = text(headers, header::ORIGIN).strip_prefix(scheme) == Some(text(headers, header::HOST));
    (!is_harmless && !is_own).then(|| (StatusCode::FORBIDDEN, "The request came from another site.").into_response())
}

fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    text(headers, header::COOKIE).split(';').map(str::trim)
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
