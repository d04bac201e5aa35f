//! Reads and rewrites headers: those of one hop, and those that tell a task who the client is.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

pub(crate) static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
pub(crate) static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The other end of a connection, or the address in its PROXY header.
pub(crate) struct Sender {
    pub(crate) address: IpAddr,
    /// The address as text, which each request needs.
    text: HeaderValue,
    has_tls: bool,
}

impl Sender {
    pub(crate) fn new(address: IpAddr, has_tls: bool) -> Self {
        Self { address, text: value(address.to_string()), has_tls }
    }
}

/// Where a request comes from, according to trusted proxies.
#[derive(Clone, Copy)]
pub(crate) struct Provenance {
    pub(crate) client: IpAddr,
    pub(crate) is_https: bool,
    is_relayed: bool,
}

impl Provenance {
    pub(crate) fn of(sender: &Sender, headers: &HeaderMap, trusted: &[IpNet]) -> Self {
        let (mut client, mut is_https, is_relayed) =
            (sender.address, sender.has_tls, contains(trusted, sender.address));
        if is_relayed {
            // Each proxy appends its client. Entries before the last untrusted one may be invented.
            let mut hops = items(headers, &FORWARDED_FOR).rev();
            while contains(trusted, client)
                && let Some(hop) = hops.next()
            {
                let address = hop.parse().or_else(|_| hop.parse::<SocketAddr>().map(|address| address.ip()));
                client = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_canonical();
            }
            if let Some(scheme) = items(headers, &FORWARDED_PROTO).next() {
                is_https = scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
            }
        }
        Self { client, is_https, is_relayed }
    }
}

pub(crate) fn contains(subnets: &[IpNet], address: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(&address))
}

/// A header value from parts of a valid request. Text with control characters gives an empty value.
pub(crate) fn value(text: impl TryInto<HeaderValue>) -> HeaderValue {
    text.try_into().unwrap_or(HeaderValue::from_static(""))
}

/// The items of a header that is a list. An item that is no text is empty.
pub(crate) fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a str> + use<'a> {
    let items = headers.get_all(name).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items.map(|item| str::from_utf8(item.trim_ascii()).unwrap_or_default())
}

pub(crate) fn has_item(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    items(headers, name).any(|found| found.eq_ignore_ascii_case(item))
}

/// The content type without its parameters.
pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    headers.get(CONTENT_TYPE).and_then(|line| line.to_str().ok()?.split(';').next()).unwrap_or_default().trim_ascii()
}

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut pairs = headers.get_all(COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

pub(crate) fn remove_if(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    for name in headers.keys().filter(|name| is_unwanted(name.as_str())).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Gives each value its own memory. A parsed value refers to the read buffer of its connection, and keeps all of it
/// allocated.
pub(crate) fn unshare(headers: &mut HeaderMap) {
    for line in headers.values_mut() {
        if let Ok(mut copy) = HeaderValue::from_bytes(line.as_bytes()) {
            copy.set_sensitive(line.is_sensitive());
            *line = copy;
        }
    }
}

/// Whether two names in lower case are the same variable for CGI, PHP or WSGI, which replace punctuation with `_`.
pub(crate) fn are_twins(one: &str, other: &str) -> bool {
    let is_same = |(a, b): (u8, u8)| a == b || !(a.is_ascii_alphanumeric() || b.is_ascii_alphanumeric());
    one.len() == other.len() && one.bytes().zip(other.bytes()).all(is_same)
}

/// Removes the headers that concern only one connection (RFC 9110, 7.6.1).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = items(headers, &CONNECTION).filter(|name| !name.eq_ignore_ascii_case("keep-alive"));
    for name in named.filter_map(|name| HeaderName::try_from(name).ok()).collect::<Vec<_>>() {
        headers.remove(name);
    }
    headers.remove(CONNECTION);
    remove_if(headers, |name| {
        matches!(name, "keep-alive" | "te" | "transfer-encoding" | "upgrade" | "http2-settings")
            || matches!(name, "proxy-connection" | "proxy-authenticate" | "proxy-authorization")
    });
}

/// Removes the headers of a response that concern only its connection, and leaves at most one length.
pub(crate) fn prepare_response(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    } else if let Some(first) = headers.get(CONTENT_LENGTH).cloned() {
        // hyper would close the connection instead of answering `HEAD` with two.
        headers.insert(CONTENT_LENGTH, first);
    }
    remove_hop_by_hop(headers);
}

/// Whether a task could take this header of a client for one of the router.
fn is_forged(name: &str, is_relayed: bool) -> bool {
    let is_forwarding = name.get(..12).is_some_and(|start| are_twins(start, "x-forwarded-"))
        || ["forwarded", "x-original-uri", "x-script-name"].iter().any(|known| are_twins(name, known));
    if is_forwarding {
        return !is_relayed || name.bytes().any(|byte| byte != b'-' && !byte.is_ascii_alphanumeric());
    }
    // CGI turns `Proxy` into `HTTP_PROXY`.
    let reserved = ["x-real-ip", "proxy", "transfer-encoding", "content-length"];
    // Some frameworks prefer these to the path, and gunicorn removes `SCRIPT_NAME` from it.
    let paths = ["x-original-url", "x-rewrite-url", "script-name", "path-info"];
    name != "content-length" && reserved.iter().chain(&paths).any(|known| are_twins(name, known))
}

/// Turns the headers of a client into those for a task. `port` is that in `host`.
pub(super) fn rewrite(
    headers: &mut HeaderMap,
    sender: &Sender,
    from: Provenance,
    host: HeaderValue,
    port: Option<u16>,
) {
    // This comes first, so that `Connection` can't name a header that the router sets.
    remove_hop_by_hop(headers);
    remove_if(headers, |name| name == "expect" || is_forged(name, from.is_relayed));
    // HTTP/2 may send each cookie as a header, and HTTP/1.1 allows only one.
    join(headers, &COOKIE, b"; ");
    headers.reserve(6);
    if headers.append(&FORWARDED_FOR, sender.text.clone()) {
        join(headers, &FORWARDED_FOR, b", ");
    }
    let client = if from.client == sender.address { sender.text.clone() } else { value(from.client.to_string()) };
    let (scheme, default_port) = if from.is_https { ("https", "443") } else { ("http", "80") };
    headers.insert(&REAL_IP, client);
    headers.insert(&FORWARDED_PROTO, HeaderValue::from_static(scheme));
    headers.entry(&FORWARDED_PORT).or_insert(port.map_or(HeaderValue::from_static(default_port), HeaderValue::from));
    headers.entry(&FORWARDED_HOST).or_insert(host.clone());
    headers.insert(HOST, host);
}

fn join(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).iter().nth(1).is_some() {
        let joined = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(separator);
        headers.insert(name, value(joined));
    }
}
