//! The header `X-Registry-Auth`.

use http::HeaderMap;
use skep_registry::Credentials;

use crate::ApiError;

/// The client's credentials for a registry, JSON in base64; empty: none.
pub(crate) fn auth(headers: &HeaderMap) -> &str {
    headers.get("x-registry-auth").and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses the client's credentials for a registry.
pub(crate) fn credentials(headers: &HeaderMap) -> Result<Credentials, ApiError> {
    Credentials::from_header(auth(headers)).map_err(ApiError::bad_request)
}
