//! CORS preflight requests to a service with basic authentication.
//!
//! Browsers send them without credentials, and only the application knows which origins it allows. So it is asked, but
//! gets nothing except the question, and the client nothing except the answer: many applications treat `OPTIONS` like
//! `GET`.

use http::header::{ACCESS_CONTROL_REQUEST_METHOD, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, Method, Uri};

use super::headers::remove_if;

/// Whether a request is a preflight. `length`: that of its body, if it is known.
pub(crate) fn is_preflight(request: &Parts, length: Option<u64>) -> bool {
    request.method == Method::OPTIONS
        && length == Some(0)
        && request.headers.contains_key(ORIGIN)
        && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Removes the query, and all headers but those of CORS and of the router.
pub(crate) fn reduce_request(request: &mut Parts) {
    const KEPT: [&str; 5] = ["host", "origin", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];
    remove_if(&mut request.headers, |name| !KEPT.contains(&name) && !name.starts_with("access-control-request-"));
    request.uri = request.uri.path().parse().unwrap_or_else(|_| Uri::default());
}

/// Removes all headers but those of CORS.
pub(crate) fn reduce_response(headers: &mut HeaderMap) {
    remove_if(headers, |name| name != "vary" && !name.starts_with("access-control-"));
}
