//! A repository in a bucket of Amazon S3 or a compatible server. The settings have the names that other S3 programs
//! use.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use reqwest::{Client, Method, StatusCode, Url, header};
use rustic_core::jiff::Timestamp;
use rusty_s3::{Bucket as Address, Credentials, S3Action, UrlStyle};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::store::{FileKind, FileStore, Listed, MAX_FILE, MAX_FILES};
use super::{cancelled, invalid, with_context};

/// Timeout of a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time between two parts of a response.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time of a request: time for 16 MiB over a slow line.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the signature of a request is valid.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(3600);
/// Pauses before a request is repeated, in seconds.
const RETRIES: [u64; 5] = [1, 2, 5, 15, 30];
/// Maximum bytes of an error message that are read.
const MAX_MESSAGE: usize = 64 << 10;
/// Maximum number of pages of a list. A page has up to 1000 files.
const MAX_PAGES: usize = 40_000;

/// The store of a repository in an S3 bucket.
pub(super) struct Bucket {
    client: Client,
    address: Address,
    credentials: Option<Credentials>,
    /// Path of the repository in the bucket; empty or with a slash at its end.
    prefix: String,
    runtime: Handle,
    /// Ends all requests, except for those that remove objects: the repository's lock must not stay.
    stop: CancellationToken,
}

/// The operation of a request.
enum Action {
    Get { range: Option<(u64, usize)> },
    Put(Vec<u8>),
    Delete,
    List { prefix: String, continuation: Option<String> },
}

impl Bucket {
    /// `name`: bucket and path, as after `s3://`. `settings`: `AWS_ACCESS_KEY_ID` and others.
    pub(super) fn new(
        name: &str,
        settings: &BTreeMap<String, String>,
        runtime: Handle,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let setting =
            |names: &[&str]| names.iter().find_map(|name| settings.get(*name).filter(|text| !text.is_empty()));
        let (name, path) = name.split_once('/').unwrap_or((name, ""));
        if name.is_empty() {
            return Err(invalid("the name of the bucket is missing: use s3://BUCKET/PATH"));
        }
        let region = setting(&["AWS_REGION", "AWS_DEFAULT_REGION"]).map_or("us-east-1", String::as_str);
        let endpoint = setting(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        // Other servers than Amazon's often have no host name for each bucket.
        let style = if endpoint.is_some() { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let endpoint = endpoint.cloned().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let url = Url::parse(&endpoint).map_err(|error| invalid(format!("endpoint {endpoint}: {error}")))?;
        // The path counts only up to its last slash, because existing repositories were written that way.
        let url = url.join(".").unwrap_or(url);
        let address = Address::new(url, style, name.to_owned(), region.to_owned())
            .map_err(|_| invalid(format!("endpoint {endpoint}: it must begin with http:// or https://")))?;
        let credentials = match (setting(&["AWS_ACCESS_KEY_ID"]), setting(&["AWS_SECRET_ACCESS_KEY"])) {
            (Some(key), Some(secret)) => Some(match setting(&["AWS_SESSION_TOKEN"]) {
                Some(token) => Credentials::new_with_token(key, secret, token),
                None => Credentials::new(key, secret),
            }),
            (None, None) => None,
            _ => return Err(invalid("give both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or none of them")),
        };
        // Fails if another part of the process already installed a provider.
        #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but it is the only provider in the binary")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = Client::builder()
            .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            // A signature is valid for one address only, and another host would get it as `Referer`.
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .map_err(|error| with_context("the HTTP client can't be started", &error))?;
        let path = path.trim_matches('/');
        let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
        Ok(Self { client, address, credentials, prefix, runtime, stop })
    }

    fn sign(&self, path: &str, action: &Action) -> (Method, Url) {
        let credentials = self.credentials.as_ref();
        let path = format!("{}{path}", self.prefix);
        match action {
            Action::Get { .. } => (Method::GET, self.address.get_object(credentials, &path).sign(SIGNATURE_LIFETIME)),
            Action::Put(_) => (Method::PUT, self.address.put_object(credentials, &path).sign(SIGNATURE_LIFETIME)),
            Action::Delete => (Method::DELETE, self.address.delete_object(credentials, &path).sign(SIGNATURE_LIFETIME)),
            // A list request is a GET of the empty object key.
            Action::List { prefix, continuation } => {
                let mut list = self.address.get_object(credentials, "");
                list.query_mut().insert("list-type", "2");
                list.query_mut().insert("prefix", format!("{}{prefix}", self.prefix));
                if let Some(continuation) = continuation {
                    list.query_mut().insert("continuation-token", continuation.clone());
                }
                (Method::GET, list.sign(SIGNATURE_LIFETIME))
            }
        }
    }

    /// Sends a request, and repeats it after temporary errors. `None`: the object does not exist.
    fn request(&self, path: &str, action: &Action) -> io::Result<Option<Vec<u8>>> {
        self.runtime.block_on(async {
            let mut pauses = RETRIES.iter();
            loop {
                let answer = match action {
                    Action::Delete => self.send(path, action).await,
                    _ => self.stop.run_until_cancelled(self.send(path, action)).await.ok_or_else(cancelled)?,
                };
                let error = match answer {
                    Ok(content) => return Ok(content),
                    Err((error, false)) => return Err(error),
                    Err((error, true)) => error,
                };
                let Some(pause) = pauses.next() else { return Err(error) };
                tracing::debug!(path, %error, "the request to the bucket is repeated");
                let pause = tokio::time::sleep(Duration::from_secs(*pause));
                if self.stop.run_until_cancelled(pause).await.is_none() {
                    return Err(error);
                }
            }
        })
    }

    /// Sends a request once. An error says whether it may be temporary.
    async fn send(&self, path: &str, action: &Action) -> Result<Option<Vec<u8>>, (io::Error, bool)> {
        let (method, url) = self.sign(path, action);
        let what = format!("{method} {}{path} in bucket {}", self.prefix, self.address.name());
        // Errors omit the URL, because it contains the signature.
        let broken = |error: reqwest::Error| (with_context(&what, &error.without_url()), true);
        let mut request = self.client.request(method, url);
        match action {
            Action::Get { range: Some((offset, length)) } => {
                request = request.header(header::RANGE, format!("bytes={offset}-{}", offset + *length as u64 - 1));
            }
            Action::Put(content) => request = request.body(content.clone()),
            _ => {}
        }
        let mut response = request.send().await.map_err(broken)?;
        let status = response.status();
        let limit = if status.is_success() { usize::try_from(MAX_FILE).unwrap_or(usize::MAX) } else { MAX_MESSAGE };
        let mut content = Vec::new();
        while let Some(part) = response.chunk().await.map_err(broken)? {
            content.extend_from_slice(&part);
            if content.len() > limit {
                return Err((invalid(format!("{what}: the response is too large")), false));
            }
        }
        if status.is_success() {
            return Ok(Some(content));
        }
        let text = String::from_utf8_lossy(&content);
        let code = element(&text, "Code").unwrap_or_default();
        if status == StatusCode::NOT_FOUND && code != "NoSuchBucket" {
            return Ok(None);
        }
        let message = element(&text, "Message").unwrap_or_default();
        let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        // Ceph answers `QuotaExceeded`, and MinIO `XMinioAdminBucketQuotaExceeded`.
        let is_full = status == StatusCode::INSUFFICIENT_STORAGE || code.ends_with("QuotaExceeded");
        let kind = if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
        Err((io::Error::new(kind, format!("{what}: {status} {code} {message}").trim_end()), is_temporary))
    }
}

/// The text of the first XML element with a name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    elements(xml, name).next()
}

/// The texts of all XML elements with a name. Enough for responses whose texts have no markup: ids, tokens and codes.
fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let (text, after) = rest.split_once(&start)?.1.split_once(&end)?;
        rest = after;
        Some(text)
    })
}

impl FileStore for Bucket {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.request(path, &Action::Get { range: None })
    }

    fn read_part(&self, path: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let part = self.request(path, &Action::Get { range: Some((offset, length)) })?;
        part.ok_or_else(|| invalid(format!("{path} is missing in the repository")))
    }

    fn write(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        match self.request(path, &Action::Put(content))? {
            Some(_) => Ok(()),
            None => Err(io::Error::other(format!("bucket {} rejected the upload of {path}", self.address.name()))),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.request(path, &Action::Delete).map(drop)
    }

    fn list(&self, kind: FileKind) -> io::Result<Vec<Listed>> {
        let (mut found, mut continuation) = (Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let action = Action::List { prefix: kind.prefix(), continuation };
            let page = self.request("", &action)?.unwrap_or_default();
            let page = String::from_utf8_lossy(&page);
            found.extend(elements(&page, "Contents").filter_map(listed));
            if found.len() > MAX_FILES {
                break;
            }
            continuation = element(&page, "NextContinuationToken").map(|token| token.replace("&amp;", "&"));
            if continuation.is_none() {
                return Ok(found);
            }
        }
        Err(invalid(format!("bucket {} has too many files in {}{}", self.address.name(), self.prefix, kind.prefix())))
    }
}

/// Reads an entry of a list. `None`: its name is not an id.
fn listed(entry: &str) -> Option<Listed> {
    let id = element(entry, "Key")?.rsplit('/').next()?.parse().ok()?;
    let size = element(entry, "Size").and_then(|size| size.parse().ok()).unwrap_or(u32::MAX);
    let modified = element(entry, "LastModified").and_then(|time| time.parse::<Timestamp>().ok());
    Some(Listed { id, size, modified: modified.map(SystemTime::from) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_path_of_an_endpoint_counts_up_to_its_last_slash() {
        for (path, expected) in [("", "/shop/"), ("/shop", "/shop/"), ("/s3/", "/s3/shop/")] {
            let settings = BTreeMap::from([("AWS_ENDPOINT_URL".to_owned(), format!("https://s3.example.com{path}"))]);
            let bucket = Bucket::new("shop/db", &settings, Handle::current(), CancellationToken::new()).unwrap();
            assert_eq!(bucket.address.base_url().path(), expected);
        }
    }
}
