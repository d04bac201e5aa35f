//! Gives a compressed response a tag of its own, and a task its own tags back.
//!
//! The tag stays strong, because `If-Match` accepts no weak one. `If-Range` keeps the changed tag: the range of a
//! compressed response must not be continued with plain bytes.

use http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::headers::value;

/// Apache and Caddy use the same, and some clients of WebDAV know it.
const SUFFIX: &str = "-gzip";
/// The conditions of WebDAV (RFC 4918, 10.4).
const IF: HeaderName = HeaderName::from_static("if");

/// Removes the suffix from the tags in the conditions of a request. Returns `If-None-Match` as it was.
pub(crate) fn restore(request: &mut HeaderMap) -> Option<HeaderValue> {
    let cached = request.get(IF_NONE_MATCH).cloned();
    for (_, line) in request.iter_mut().filter(|(name, _)| [IF_MATCH, IF_NONE_MATCH, IF].contains(name)) {
        if let Some(text) = line.to_str().ok().filter(|text| text.contains(SUFFIX)) {
            // Some servers send tags without quotes.
            *line = value(text.strip_suffix(SUFFIX).unwrap_or(text).replace(&format!("{SUFFIX}\""), "\""));
        }
    }
    cached
}

/// Adds the suffix if the response is compressed, or confirms a compressed one among the tags `cached`.
pub(crate) fn mark(response: &mut HeaderMap, is_compressed: bool, cached: Option<&HeaderValue>) {
    let Some(line) = response.get_mut(ETAG) else { return };
    let Ok(tag) = line.to_str() else { return };
    let (name, quote) = tag.strip_suffix('"').map_or((tag, ""), |name| (name, "\""));
    let marked = || format!("{name}{SUFFIX}{quote}");
    let is_cached = cached.and_then(|tags| tags.to_str().ok()).is_some_and(|tags| tags.contains(&marked()));
    // A suffix of the task itself has to survive `restore`.
    if is_compressed || is_cached || name.ends_with(SUFFIX) {
        *line = value(marked());
    }
}
