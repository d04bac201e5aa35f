//! Decides which changes of the protocol a task is offered, and whether it has accepted one of them.

use http::header::{CONNECTION, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Version};

use super::headers::{has_item, items, value};

/// How the names of protocols begin that carry further HTTP requests. Those would pass no check of the router.
const CARRIERS: [&str; 6] = ["h2", "h3", "http", "spdy", "tls", "ssl"];

/// The protocols that a task is offered. `None`: the request is an ordinary one. `length`: that of its body.
pub(super) fn offer(request: &Parts, length: Option<u64>) -> Option<HeaderValue> {
    let Parts { headers, method, version, .. } = request;
    // Some servers end a request with `Upgrade` at its head, and would run its body as an unchecked request.
    let is_possible = *version == Version::HTTP_11 && length == Some(0);
    if !is_possible || !has_item(headers, &CONNECTION, "upgrade") {
        return None;
    }
    let is_handshake = method == Method::GET;
    let offered: Vec<&str> =
        protocols(headers).filter(|name| is_handshake || !name.eq_ignore_ascii_case("websocket")).collect();
    (!offered.is_empty()).then(|| value(offered.join(", ")))
}

/// The protocols in `Upgrade` that the router may relay.
pub(crate) fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    items(headers, &UPGRADE).filter(|name| {
        let starts_with = |start: &&str| name.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start));
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._+/".contains(&byte));
        is_name && !name.is_empty() && !CARRIERS.iter().any(starts_with)
    })
}

/// The protocol of a response with the status 101, if it names exactly one of the `offer`.
pub(crate) fn accepted(offer: &HeaderValue, response: &HeaderMap) -> Option<HeaderValue> {
    let mut names = items(response, &UPGRADE);
    let name = names.next().filter(|_| names.next().is_none())?;
    offer.to_str().ok()?.split(", ").any(|offered| offered.eq_ignore_ascii_case(name)).then(|| value(name))
}

/// Adds the headers that ask for a change of the protocol, or confirm it.
pub(crate) fn set(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocols);
}
