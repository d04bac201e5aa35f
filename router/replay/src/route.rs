//! Groups requests into routes: a method and a path in which ids are collapsed.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

/// Further segments of a path are left out.
const MAX_SEGMENTS: usize = 6;
/// A longer segment counts as an id. With [`MAX_SEGMENTS`], this limits the length of a route.
const MAX_SEGMENT_BYTES: usize = 31;
/// From this length on, a segment with a digit is a hash, a date or a token. Shorter ones are names such as `oauth2`.
const MIN_ID_BYTES: usize = 8;
/// More than the longest route with a standard method has.
const MAX_ROUTE_BYTES: usize = 256;
const ID: &str = "{id}";

/// A route, such as `GET /orders/{id}`.
///
/// ```
/// use skep_replay::HttpRoute;
///
/// assert_eq!(HttpRoute::new("GET", "/v1/orders/17").as_str(), "GET /v1/orders/{id}");
/// assert_eq!(HttpRoute::new("GET", "/assets/index-B4x9kQ2a.js").as_str(), "GET /assets/{id}");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HttpRoute(String);

impl HttpRoute {
    /// The route of a request. `path` has no query.
    pub fn new(method: &str, path: &str) -> Self {
        Self(format!("{method} {}", segments(path).collect::<Vec<_>>().join("/")))
    }

    /// The method and the path.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is short, and needs no escaping in a terminal or in a label of a metric.
    pub fn is_printable(&self) -> bool {
        let is_printable = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        self.0.len() <= MAX_ROUTE_BYTES && self.0.bytes().all(is_printable)
    }

    pub(crate) fn is_home_page(&self) -> bool {
        self.0 == "GET /"
    }

    pub(crate) fn has_id(&self) -> bool {
        self.0.contains(ID)
    }

    /// Whether its requests may change what `other` returns, as `DELETE /a/{id}` and `POST /a/{id}/close` do for
    /// `GET /a/{id}`. An HTTP cache assumes much the same (RFC 9111, section 4.4).
    pub(crate) fn writes_to(&self, other: &Self) -> bool {
        let ((method, path), (_, other_path)) = (self.parts(), other.parts());
        let is_below = path.strip_prefix(other_path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        is_below && !matches!(method, "GET" | "HEAD" | "OPTIONS")
    }

    fn parts(&self) -> (&str, &str) {
        self.0.split_once(' ').unwrap_or_default()
    }
}

impl fmt::Display for HttpRoute {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The hash of a [`HttpRoute`]. Unlike that, it needs no allocation, so it can be computed for each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey(pub u64);

impl RouteKey {
    /// The key of [`HttpRoute::new`] with the same arguments.
    pub fn new(method: &str, path: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        method.hash(&mut hasher);
        segments(path).for_each(|segment| segment.hash(&mut hasher));
        Self(hasher.finish())
    }
}

/// The first one is empty, because a path begins with a slash.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').take(1 + MAX_SEGMENTS).map(|segment| if is_id(segment) { ID } else { segment })
}

fn is_id(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    let is_number = digits > 0 && digits == segment.len();
    is_number || (digits > 0 && segment.len() >= MIN_ID_BYTES) || segment.len() > MAX_SEGMENT_BYTES
}
