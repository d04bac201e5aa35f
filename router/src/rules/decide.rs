//! Decides what happens with a request, and rewrites it for the task.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use http::header::{HOST, TE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Version};

use super::headers::{self, FORWARDED_PREFIX, Provenance, Sender, has_item, value};
use super::rejection::Rejection;
use super::routes::{Destination, Routes};
use super::{path, upgrade};

/// What happens with a valid request.
pub(crate) enum Decision<'a> {
    /// Answer with this text.
    Answer(&'a str),
    /// Redirect to this address.
    Redirect(String),
    /// Authenticate the request, and pass it to a task.
    Pass(Passage),
}

/// The way of a request to a service.
pub(crate) struct Passage {
    /// The position in [`Routes::sites`].
    pub(crate) site: usize,
    /// The normalised path with its prefix, and the query.
    pub(crate) target: PathAndQuery,
    /// The other protocols that the task is offered.
    pub(crate) upgrade: Option<HeaderValue>,
    pub(crate) is_grpc: bool,
}

/// Decides about a request whose body has `length` bytes, if that is known. With [`Decision::Pass`], `request` becomes
/// the request for the task. The name in the TLS handshake has no influence.
pub(crate) fn decide<'a>(
    routes: &'a Routes,
    sender: &Sender,
    from: Provenance,
    request: &mut Parts,
    length: Option<u64>,
) -> Result<Decision<'a>, Rejection> {
    if request.method == Method::CONNECT {
        return Err(Rejection::Connect);
    }
    let authority = authority(request).ok_or(Rejection::Host)?;
    let (host, port) = authority.to_str().ok().and_then(host_and_port).ok_or(Rejection::Host)?;
    // It concerns the server, and none of its services.
    if request.method == Method::OPTIONS && request.uri.path() == "*" {
        return Ok(Decision::Answer(""));
    }
    let upgrade = upgrade::offer(request, length);
    let target = match (path::normalise(request.uri.path()).ok_or(Rejection::Path)?, request.uri.path_and_query()) {
        (Cow::Borrowed(_), Some(unchanged)) if unchanged.as_str().starts_with('/') => unchanged.clone(),
        (path, _) => with_query(&path, request.uri.query())?,
    };
    if let Some(token) = target.path().strip_prefix("/.well-known/acme-challenge/")
        && let Some(challenge) = routes.challenges.get(&*host).filter(|challenge| challenge.token == token)
    {
        return Ok(Decision::Answer(&challenge.key_authorization));
    }
    let (prefix, index) = match routes.destination(&host).ok_or(Rejection::NoRoute)? {
        Destination::Prefixes(prefixes) => routes.longest(prefixes, target.path())?,
        Destination::Redirect(index) => {
            let site = &routes.sites[*index].1;
            let scheme = if site.plain_http && !from.is_https { "http" } else { "https" };
            let first = site.routes.first().ok_or(Rejection::NoRoute)?;
            let has_prefix = path::after(&first.prefix, target.path()).is_some();
            let prefix = if has_prefix { "" } else { &first.prefix };
            return Ok(Decision::Redirect(format!("{scheme}://{}{prefix}{target}", first.host)));
        }
    };
    let site = &routes.sites[index].1;
    if site.allow_from.as_ref().is_some_and(|allowed| !headers::contains(allowed, from.client)) {
        return Err(Rejection::Address);
    }
    if !from.is_https && !site.plain_http {
        return Ok(Decision::Redirect(format!("https://{host}{target}")));
    }
    if site.max_body.is_some() && length > site.max_body {
        return Err(Rejection::TooLarge);
    }
    let is_grpc = request.version == Version::HTTP_2 && is_grpc(&request.headers);
    let wants_trailers = is_grpc || has_item(&request.headers, &TE, "trailers");
    headers::rewrite(&mut request.headers, sender, from, authority, port);
    if wants_trailers {
        request.headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    request.uri = target.clone().into();
    if site.strip_prefix && !prefix.is_empty() {
        // Two slashes at the start would be a host name in a redirect of the task.
        let rest = path::after(prefix, target.path()).unwrap_or_default().trim_start_matches('/');
        request.uri = with_query(&format!("/{rest}"), target.query())?.into();
        request.headers.insert(&FORWARDED_PREFIX, value(prefix));
    }
    Ok(Decision::Pass(Passage { site: index, target, upgrade, is_grpc }))
}

/// Whether a message is gRPC. gRPC-Web is ordinary HTTP.
pub(crate) fn is_grpc(headers: &http::HeaderMap) -> bool {
    headers::media_type(headers).split('+').next() == Some("application/grpc")
}

/// The host and port that a request names. `None`: it names none, or several.
pub(crate) fn authority(request: &Parts) -> Option<HeaderValue> {
    let mut lines = request.headers.get_all(HOST).iter();
    match (request.uri.authority(), lines.next(), lines.next()) {
        (_, _, Some(_)) => None,
        (None, line, None) => line.cloned(),
        (Some(named), line, None) => line
            .is_none_or(|line| line.as_bytes().eq_ignore_ascii_case(named.as_str().as_bytes()))
            .then(|| value(named.as_str())),
    }
}

/// The name in lower case and without a final dot, and the port.
fn host_and_port(authority: &str) -> Option<(Cow<'_, str>, Option<u16>)> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, "")) => (host, None),
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => (host, Some(port.parse().ok()?)),
        _ => (authority, None),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_valid = match host.strip_prefix('[') {
        Some(address) => address.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => {
            (1..=253).contains(&host.len())
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
        }
    };
    let has_capitals = host.bytes().any(|byte| byte.is_ascii_uppercase());
    is_valid.then(|| (if has_capitals { host.to_ascii_lowercase().into() } else { host.into() }, port))
}

fn with_query(path: &str, query: Option<&str>) -> Result<PathAndQuery, Rejection> {
    query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}")).try_into().map_err(|_| Rejection::Path)
}
