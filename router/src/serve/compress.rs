//! Compresses responses with gzip. Each part is passed on at once, so a streamed response is not delayed.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, TRAILER};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Body;

use crate::quota::Share;
use crate::rules::etag;
use crate::rules::headers::{has_item, items, media_type};

/// Smaller bodies fit into one packet anyway.
const MIN_LENGTH: u64 = 1024;
/// A fast level, because other requests wait for the thread.
const LEVEL: u32 = 3;

/// What a request to a service with compression says about its response.
pub(super) struct Negotiation {
    pub(super) accepts_gzip: bool,
    /// The tags of the responses that the client has.
    pub(super) cached: Option<HeaderValue>,
}

impl Negotiation {
    /// Also gives the conditions of the request the tags of the task.
    pub(super) fn new(request: &mut HeaderMap) -> Self {
        Self { accepts_gzip: is_accepted(request), cached: etag::restore(request) }
    }
}

/// Whether the client accepts gzip.
fn is_accepted(request: &HeaderMap) -> bool {
    items(request, &ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        coding.trim().eq_ignore_ascii_case("gzip") && weight.bytes().any(|digit| matches!(digit, b'1'..=b'9'))
    })
}

/// Whether a response may be compressed, and gets smaller.
pub(super) fn is_useful(response: &Response<impl Body>) -> bool {
    let (headers, kind) = (response.headers(), media_type(response.headers()).to_ascii_lowercase());
    let is_text =
        kind.starts_with("text/") || ["json", "xml", "javascript", "wasm"].iter().any(|end| kind.ends_with(end));
    let is_stream =
        kind == "text/event-stream" || kind.starts_with("application/grpc") || headers.contains_key(TRAILER);
    let is_fixed = headers.contains_key(CONTENT_ENCODING)
        || has_item(headers, &CACHE_CONTROL, "no-transform")
        || response.status() == StatusCode::PARTIAL_CONTENT;
    let is_small = response.body().is_end_stream()
        || response.body().size_hint().exact().is_some_and(|length| length < MIN_LENGTH);
    is_text && !(is_stream || is_fixed || is_small)
}

pub(super) struct Compressor {
    encoder: GzEncoder<Vec<u8>>,
    _share: Share,
}

impl Compressor {
    /// Also changes the headers of the response.
    pub(super) fn new(headers: &mut HeaderMap, share: Share) -> Box<Self> {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(CONTENT_LENGTH);
        headers.remove(ACCEPT_RANGES);
        Box::new(Self { encoder: GzEncoder::new(Vec::new(), Compression::new(LEVEL)), _share: share })
    }

    pub(super) fn compress(&mut self, part: &[u8], is_last: bool) -> io::Result<Bytes> {
        self.encoder.write_all(part)?;
        if is_last { self.encoder.try_finish() } else { self.encoder.flush() }?;
        Ok(std::mem::take(self.encoder.get_mut()).into())
    }
}
