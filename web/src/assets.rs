//! The embedded scripts and styles, and the headers and compression of all responses.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::{Path, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, StatusCode, header};

const STYLE: &str = "text/css";
const SCRIPT: &str = "text/javascript";

/// Name, media type and content.
const FILES: [(&str, &str, &str); 11] = [
    ("tokens.css", STYLE, include_str!("../assets/tokens.css")),
    ("dashboard.css", STYLE, include_str!("../assets/dashboard.css")),
    ("dashboard.js", SCRIPT, include_str!("../assets/dashboard.js")),
    ("forms.js", SCRIPT, include_str!("../assets/forms.js")),
    ("logs.js", SCRIPT, include_str!("../assets/logs.js")),
    ("shell.js", SCRIPT, include_str!("../assets/shell.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
    ("idiomorph.js", SCRIPT, include_str!("../node_modules/idiomorph/dist/idiomorph.min.js")),
    ("xterm.css", STYLE, include_str!("../node_modules/@xterm/xterm/css/xterm.css")),
    ("xterm.js", SCRIPT, include_str!("../node_modules/@xterm/xterm/lib/xterm.js")),
    ("xterm-fit.js", SCRIPT, include_str!("../node_modules/@xterm/addon-fit/lib/addon-fit.js")),
];

const POLICY: &str = "default-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// xterm.js writes its colours and sizes into `style` elements.
const TERMINAL_POLICY: &str =
    "default-src 'self'; style-src 'self' 'unsafe-inline'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// A smaller body fits into one packet anyway.
const MIN_COMPRESSED: u64 = 1000;

/// Changes with the files, so that browsers may keep them for ever.
static VERSION: LazyLock<u64> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.hash(&mut hasher);
    hasher.finish()
});

pub(crate) fn url(name: &str) -> String {
    format!("/assets/{name}?{:x}", *VERSION)
}

pub(crate) async fn file(Path(name): Path<String>) -> Response {
    let Some(&(_, kind, content)) = FILES.iter().find(|(own, ..)| *own == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "max-age=31536000, immutable")], content).into_response()
}

/// Adds the headers that protect a response, and compresses it unless it is a stream.
pub(crate) async fn finish(request: Request, next: Next) -> Response {
    let policy = if request.uri().path().starts_with("/shell/") { TERMINAL_POLICY } else { POLICY };
    let encodings = request.headers().get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let accepts_gzip = encodings.is_some_and(|encodings| encodings.contains("gzip"));
    let (mut head, body) = next.run(request).await.into_parts();
    head.headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    head.headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    head.headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    head.headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    if !accepts_gzip || body.size_hint().exact().is_none_or(|size| size < MIN_COMPRESSED) {
        return Response::from_parts(head, body);
    }
    let Some(compressed) = gzip(body).await else { return StatusCode::INTERNAL_SERVER_ERROR.into_response() };
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    Response::from_parts(head, compressed.into())
}

/// The body is in memory already.
async fn gzip(body: Body) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(3));
    encoder.write_all(&to_bytes(body, usize::MAX).await.ok()?).ok()?;
    encoder.finish().ok()
}
