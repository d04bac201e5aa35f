//! The host names of a service, and how routers treat its requests.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::time::Duration;

use derive_more::Display;
use ipnet::IpNet;

use super::label::port_suffix;
use super::value::expected;
use super::{
    ALLOW_FROM, HTTP, HTTP_BASIC_AUTH, HTTP_CERTIFICATE, HTTP_COMPRESS, HTTP_DRAIN_TIMEOUT, HTTP_FORWARD_AUTH,
    HTTP_FORWARD_AUTH_HEADERS, HTTP_H2C, HTTP_HOLD_TIMEOUT, HTTP_MAX_BODY, HTTP_PORT, HTTP_READY, HTTP_REDIRECT,
    HTTP_REPLAY, HTTP_STICKY, HTTP_STRIP_PREFIX, HTTP_TASK_TLS, HTTP_TLS, Invalid, Labels, Value,
};

/// The domains for which no public CA signs (RFC 6761, RFC 6762, RFC 8375). The local CA signs for these only.
pub const LOCAL_DOMAINS: [&str; 7] = ["test", "localhost", "internal", "local", "example", "lan", "home.arpa"];

/// The most entries of a list in a label.
const MAX_ENTRIES: usize = 1000;
/// The limits of DNS for a name and for each of its labels.
const MAX_HOST: usize = 253;
const MAX_DNS_LABEL: usize = 63;
/// The longest path in a label.
const MAX_PATH: usize = 255;

/// The settings of a service that routers connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpSettings {
    /// The addresses that lead to the service. Empty: it only authenticates requests for others.
    pub routes: Vec<HttpAddress>,
    /// Those of the routes that lead to another port than [`Self::port`].
    pub other_ports: BTreeMap<HttpAddress, u16>,
    /// Names that redirect to the first route.
    pub redirects: Vec<HostName>,
    /// Whether the addresses are served with TLS.
    pub tls: bool,
    /// The secret with the certificate; `None`: the managers get one.
    pub certificate: Option<String>,
    /// Whether the prefix of the route is removed from the path.
    pub strip_prefix: bool,
    /// Whether all requests reach the tasks as HTTP/2.
    pub h2c: bool,
    /// Whether a client stays with one task.
    pub sticky: bool,
    /// Whether responses are compressed.
    pub compress: bool,
    /// The largest body of a request, in bytes.
    pub max_body: Option<u64>,
    /// The clients that may send requests; `None`: all.
    pub allow_from: Option<Vec<IpNet>>,
    /// The secret with users and hashes of passwords.
    pub basic_auth: Option<String>,
    /// The service that decides about each request.
    pub forward_auth: Option<Verifier>,
    /// The headers of its response that the task gets.
    pub forward_auth_headers: Vec<FieldName>,
    /// How long open requests delay the stop of a task.
    pub drain_timeout: Duration,
    /// For how long after the loss of the last task requests wait for the next one.
    pub queue_timeout: Duration,
    /// The path prefixes whose requests may be replayed; `None`: all.
    pub replay_paths: Option<Vec<String>>,
}

impl HttpSettings {
    /// Reads the stored labels of a service. `None`: routers don't connect to it.
    pub fn read(labels: &Labels) -> Option<Self> {
        Self::port(labels)?;
        let others: Vec<(HttpAddress, u16)> = of_other_ports(labels)
            .flat_map(|(port, text)| Vec::parse(text).unwrap_or_default().into_iter().map(move |route| (route, port)))
            .collect();
        let mut routes = HTTP.read(labels).unwrap_or_default();
        routes.extend(others.iter().map(|(route, _)| route.clone()));
        Some(Self {
            routes,
            other_ports: others.into_iter().collect(),
            redirects: HTTP_REDIRECT.read(labels).unwrap_or_default(),
            tls: HTTP_TLS.read(labels),
            certificate: HTTP_CERTIFICATE.read(labels),
            strip_prefix: HTTP_STRIP_PREFIX.read(labels),
            h2c: HTTP_H2C.read(labels),
            sticky: HTTP_STICKY.read(labels),
            compress: HTTP_COMPRESS.read(labels),
            max_body: HTTP_MAX_BODY.read(labels).map(|size| size.0.unsigned_abs()).filter(|bytes| *bytes > 0),
            // An invalid value becomes an empty list, which refuses all clients.
            allow_from: ALLOW_FROM.text(labels).map(|_| ALLOW_FROM.read(labels).unwrap_or_default().0),
            basic_auth: HTTP_BASIC_AUTH.read(labels),
            forward_auth: HTTP_FORWARD_AUTH.read(labels),
            forward_auth_headers: HTTP_FORWARD_AUTH_HEADERS.read(labels).unwrap_or_default(),
            drain_timeout: HTTP_DRAIN_TIMEOUT.read(labels).0,
            queue_timeout: HTTP_HOLD_TIMEOUT.read(labels).0,
            // An invalid value allows none.
            replay_paths: HTTP_REPLAY.text(labels).map(|_| HTTP_REPLAY.read(labels).unwrap_or_default().0),
        })
    }

    /// The port of the tasks to which routers connect; 0: the one that the image exposes. `None`: they don't connect.
    pub fn port(labels: &Labels) -> Option<u16> {
        HTTP_PORT.read(labels).map(NonZeroU16::get).or_else(|| HTTP.text(labels).map(|_| 0))
    }

    /// The further ports of the tasks to which routers connect, and whether they use TLS on all ports.
    pub fn listeners(labels: &Labels) -> (BTreeSet<u16>, bool) {
        (of_other_ports(labels).map(|(port, _)| port).collect(), HTTP_TASK_TLS.read(labels))
    }

    /// Whether the value of a label is a part of [`Self::addresses`].
    pub fn has_addresses(label: &str) -> bool {
        label == HTTP.name || label == HTTP_REDIRECT.name || port_suffix(HTTP.name, label).and_then(number).is_some()
    }

    /// Whether [`Self::read`] uses a label.
    pub fn uses(label: &str) -> bool {
        label.starts_with(HTTP.name) || label == ALLOW_FROM.name
    }

    /// All addresses that the service claims: its routes, then the names that redirect.
    pub fn addresses(&self) -> impl Iterator<Item = HttpAddress> {
        self.routes.iter().cloned().chain(self.redirects.iter().cloned().map(HttpAddress::from))
    }

    /// The names of the secrets that routers need.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.certificate.iter().chain(&self.basic_auth).map(String::as_str)
    }

    /// The URL of one of its addresses.
    pub fn url(&self, address: &HttpAddress) -> String {
        format!("{}://{address}", if self.tls { "https" } else { "http" })
    }
}

/// The port and the value of each label such as `skep.http.9001`.
fn of_other_ports(labels: &Labels) -> impl Iterator<Item = (u16, &str)> {
    labels.iter().filter_map(|(name, text)| Some((number(port_suffix(HTTP.name, name)?)?, text.as_str())))
}

/// The port in the name of a label. Each has one spelling.
pub(super) fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|_| !text.starts_with(['0', '+']))
}

/// The requests with which a node finds out whether a new task serves its routes. They look like those of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpProbe {
    /// One for each port, the first port first. Not empty.
    pub requests: Vec<ProbeRequest>,
    /// Whether clients use HTTPS.
    pub tls: bool,
    /// Whether routers send all requests to the tasks as HTTP/2.
    pub h2c: bool,
    /// Whether the user has chosen the only request, so that no error is normal there.
    pub is_chosen: bool,
}

/// One request of an [`HttpProbe`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeRequest {
    /// `None`: the first port.
    pub port: Option<u16>,
    /// The value of the header `Host`.
    pub host: String,
    /// Path and query.
    pub path: String,
}

impl HttpProbe {
    /// Reads the stored labels of a service. `None`: its tasks are not asked.
    pub fn read(labels: &Labels) -> Option<Self> {
        let request = |port, addresses: Vec<HttpAddress>| {
            let HttpAddress { host, prefix } = addresses.into_iter().next()?;
            let path = if prefix.is_empty() || HTTP_STRIP_PREFIX.read(labels) { "/".to_owned() } else { prefix };
            Some(ProbeRequest { port, host: host.0.replace('*', "www"), path })
        };
        let (first, chosen) = (request(None, HTTP.read(labels)?)?, HTTP_READY.read(labels));
        let others = of_other_ports(labels).filter_map(|(port, text)| request(Some(port), Vec::parse(text).ok()?));
        let is_chosen = chosen.is_some();
        let requests = match chosen {
            Some(ProbePath(path)) => vec![ProbeRequest { path: path?, ..first }],
            None => [first].into_iter().chain(others).collect(),
        };
        Some(Self { requests, tls: HTTP_TLS.read(labels), h2c: HTTP_H2C.read(labels), is_chosen })
    }
}

/// The path of an [`HttpProbe`]; `None`: there is no probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbePath(Option<String>);

impl Value for ProbePath {
    fn syntax() -> String {
        "a path, such as /health, or off".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        match text {
            "off" => Ok(Self(None)),
            path if is_target(path) => Ok(Self(Some(path.to_owned()))),
            _ => Err(expected::<Self>()),
        }
    }
}

/// Path prefixes without a final slash.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayPaths(Vec<String>);

impl Value for ReplayPaths {
    fn syntax() -> String {
        "paths, such as /products,/api/search, or off".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        if text == "off" {
            return Ok(Self::default());
        }
        let prefix = |path: &str| {
            let is_path = is_target(path) && !path.contains('?');
            is_path.then(|| path.trim_end_matches('/').to_owned()).ok_or_else(expected::<Self>)
        };
        text.split(',').map(|path| prefix(path.trim())).collect::<Result<_, _>>().map(Self)
    }
}

/// A DNS name in lower case, without a final dot. The first label may be `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
pub struct HostName(String);

impl HostName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it stands for all names with one label in the place of `*`.
    pub fn is_wildcard(&self) -> bool {
        self.0.starts_with("*.")
    }

    /// Whether it is in one of the [`LOCAL_DOMAINS`].
    pub fn is_local(&self) -> bool {
        let mut rests = LOCAL_DOMAINS.iter().filter_map(|domain| self.0.strip_suffix(domain));
        rests.any(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    /// Whether it is the other name, or a wildcard that stands for it.
    pub fn covers(&self, other: &Self) -> bool {
        let parent = other.0.split_once('.').map(|(_, parent)| parent);
        self == other || self.is_wildcard() && self.0.strip_prefix("*.") == parent
    }
}

impl Value for HostName {
    fn syntax() -> String {
        "host names without scheme and port, such as www.example.com".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        refuse_unicode(text)?;
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let domain = name.strip_prefix("*.").filter(|domain| domain.contains('.')).unwrap_or(&name);
        let is_label = |label: &str| {
            label.len() <= MAX_DNS_LABEL && is_word(label, "-") && !label.starts_with('-') && !label.ends_with('-')
        };
        let is_address = domain.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
        let is_valid = name.len() <= MAX_HOST && domain.split('.').all(is_label) && !is_address;
        is_valid.then_some(Self(name)).ok_or_else(expected::<Self>)
    }
}

/// A host name with a path prefix. Each has one owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{host}{prefix}")]
pub struct HttpAddress {
    /// The name.
    pub host: HostName,
    /// Empty, or segments that need no escapes, each after a slash.
    pub prefix: String,
}

impl From<HostName> for HttpAddress {
    fn from(host: HostName) -> Self {
        Self { host, prefix: String::new() }
    }
}

impl Value for HttpAddress {
    fn syntax() -> String {
        "host names with an optional path, without scheme and port, such as shop.example.com,example.com/shop"
            .to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let (host, path) = split_path(text);
        refuse_unicode(host)?;
        let prefix = path.strip_suffix('/').unwrap_or(path);
        let is_segment = |segment: &str| is_word(segment, "-._~") && !matches!(segment, "." | "..");
        let is_prefix = prefix.len() <= MAX_PATH && prefix.split('/').skip(1).all(is_segment);
        let host = HostName::parse(host).ok().filter(|_| is_prefix).ok_or_else(expected::<Self>)?;
        Ok(Self { host, prefix: prefix.to_owned() })
    }
}

/// Where routers ask whether a request is admitted. It is always a service, so a label can't make them call any other
/// address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verifier {
    /// The name of the service.
    pub service: String,
    /// Path and query of the request.
    pub path: String,
}

impl Value for Verifier {
    fn syntax() -> String {
        "the name of a service and a path, without scheme and port, such as auth_proxy/oauth2/auth".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let (service, path) = split_path(text);
        let path = if path.is_empty() { "/" } else { path };
        let is_valid = is_word(service, "-_") && is_target(path);
        is_valid.then(|| Self { service: service.to_owned(), path: path.to_owned() }).ok_or_else(expected::<Self>)
    }
}

/// The name of a header in lower case. It has no effect on the framing or the target of a request.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub struct FieldName(String);

impl Value for FieldName {
    fn syntax() -> String {
        "names of headers that describe the user, such as Remote-User,Remote-Groups".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        const OF_PROTOCOL: [&str; 8] =
            ["host", "connection", "content-length", "transfer-encoding", "upgrade", "te", "trailer", "expect"];
        let name = text.to_ascii_lowercase();
        let is_valid = name.len() <= MAX_PATH && is_word(&name, "-_") && !OF_PROTOCOL.contains(&name.as_str());
        is_valid.then_some(Self(name)).ok_or_else(expected::<Self>)
    }
}

/// Implements [`Value`] for lists with commas.
macro_rules! lists {
    ($($type:ty),*) => {$(
        impl Value for Vec<$type> {
            fn syntax() -> String {
                <$type>::syntax()
            }

            fn parse(text: &str) -> Result<Self, Invalid> {
                if text.split(',').count() > MAX_ENTRIES {
                    return Err(Invalid::TooMany { max: MAX_ENTRIES, items: "names" });
                }
                text.split(',').map(|entry| <$type>::parse(entry.trim())).collect()
            }
        }
    )*};
}

lists!(HostName, HttpAddress, FieldName);

/// Refuses an internationalised name with the form in which clients send it (RFC 3492).
fn refuse_unicode(name: &str) -> Result<(), Invalid> {
    if name.is_ascii() || name.len() > MAX_HOST {
        return Ok(());
    }
    let encode = |label: &str| match label.is_ascii() {
        true => Some(label.to_owned()),
        false => Some(format!("xn--{}", idna::punycode::encode_str(label)?)),
    };
    let labels: Option<Vec<String>> = name.to_lowercase().split('.').map(encode).collect();
    let encoded = labels.and_then(|labels| HostName::parse(&labels.join(".")).ok());
    encoded.map_or(Ok(()), |encoded| Err(Invalid::Syntax(format!("the Punycode form of that name: {encoded}"))))
}

/// Whether a text has letters, digits and the characters of `more` only, and at least one.
fn is_word(text: &str, more: &str) -> bool {
    !text.is_empty() && text.chars().all(|character| character.is_ascii_alphanumeric() || more.contains(character))
}

/// Whether a text is a path with an optional query that can be a part of a request line.
fn is_target(text: &str) -> bool {
    text.starts_with('/') && text.len() <= MAX_PATH && is_word(text, "-._~/?&=%:+,@")
}

fn split_path(text: &str) -> (&str, &str) {
    text.split_at(text.find('/').unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_one_form() {
        for (text, expected, is_local) in [
            ("Shop.Example.com.", "shop.example.com", false),
            ("a.test/", "a.test", true),
            ("a.latest/API/v1/", "a.latest/API/v1", false),
            ("*.a.home.arpa/.well-known", "*.a.home.arpa/.well-known", true),
            ("localhost", "localhost", true),
        ] {
            let parsed = HttpAddress::parse(text).map(|address| (address.to_string(), address.host.is_local()));
            assert_eq!(parsed, Ok((expected.to_owned(), is_local)));
        }
        let wrong = "https://a.test a.test:8443 10.0.0.1 a..test -a.test *.com a.*.test bücher.test /api a.test//b a.test/../b \
                     a.test/%2F a.test/b?c a.test/* ";
        for text in wrong.split(' ') {
            assert!(HttpAddress::parse(text).is_err(), "{text}");
        }
        assert!(Verifier::parse("http://169.254.169.254/").is_err());
    }

    #[test]
    fn an_internationalised_name_is_refused_with_its_punycode_form() {
        let error = format!("{:?}", HttpAddress::parse("Bücher.test/shop"));
        assert!(error.contains("xn--bcher-kva.test"), "{error}");
    }
}
