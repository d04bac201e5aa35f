//! Follows redirects, and keeps credentials with the server that they are for. Registries, Git repositories and
//! downloads of builds use it.
//!
//! `reqwest` can't do this: it compares each address with the previous one, so the second redirect on a foreign host
//! gets the `Authorization` header back. It also repeats bodies with tokens, and sends the previous address as
//! `Referer`.

use http::{Method, StatusCode, header};
use reqwest::{Client, RequestBuilder, Response, Url};

/// Maximum number of redirects of one request.
const MAX_REDIRECTS: usize = 10;

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection failed.
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    /// The redirects do not end.
    #[error("too many redirects")]
    TooMany,
    /// A redirect would end the encryption.
    #[error("it redirects from https to http")]
    Downgrade,
    /// The server names one that the caller may not reach.
    #[error("it leads to {0}, which is a node, a container of the node or a metadata service")]
    Closed(String),
    /// The client for an address can't be created.
    #[error(transparent)]
    Client(Box<dyn std::error::Error + Send + Sync>),
}

/// Sends the requests for one server.
#[derive(Clone, Copy, Debug)]
pub struct Redirects<'a> {
    /// A client with [`reqwest::redirect::Policy::none`].
    pub client: &'a Client,
    /// The server that the credentials are for. A user and password in this address are credentials, too.
    pub server: &'a Url,
    /// Whether a redirect may lead from HTTPS to HTTP.
    pub allow_downgrade: bool,
}

impl Redirects<'_> {
    /// Sends a request, and follows its redirects. `prepare` completes each request. It may add credentials only if its
    /// second argument is true.
    ///
    /// # Errors
    /// See [`Error`]. A status that reports a failure is no error.
    pub async fn send(
        self,
        method: &Method,
        url: Url,
        prepare: impl Fn(RequestBuilder, bool) -> RequestBuilder,
    ) -> Result<Response, Error> {
        self.send_with(method, url, prepare, |_| std::future::ready(Ok(None))).await
    }

    /// Like [`Self::send`]. `other_client` can refuse each address, or replace the client for it.
    pub async fn send_with<F: Future<Output = Result<Option<Client>, Error>>>(
        self,
        method: &Method,
        mut url: Url,
        prepare: impl Fn(RequestBuilder, bool) -> RequestBuilder,
        other_client: impl Fn(Url) -> F,
    ) -> Result<Response, Error> {
        for _ in 0..=MAX_REDIRECTS {
            let is_own = is_same_server(self.server, &url);
            if is_own {
                // Fails only for addresses without a host, which the client refuses.
                let _ = (url.set_username(self.server.username()), url.set_password(self.server.password()));
            }
            let client = other_client(url.clone()).await?.unwrap_or_else(|| self.client.clone());
            let response = prepare(client.request(method.clone(), url), is_own).send().await?;
            let Some(next) = location(method, &response) else { return Ok(response) };
            if response.url().scheme() == "https" && next.scheme() != "https" && !self.allow_downgrade {
                return Err(Error::Downgrade);
            }
            url = next;
        }
        Err(Error::TooMany)
    }
}

/// The address at which a request is to be repeated.
fn location(method: &Method, response: &Response) -> Option<Url> {
    let is_redirect = match response.status() {
        StatusCode::SEE_OTHER => [Method::GET, Method::HEAD].contains(method),
        status => matches!(status.as_u16(), 301 | 302 | 307 | 308),
    };
    let location = response.headers().get(header::LOCATION).filter(|_| is_redirect)?;
    response.url().join(std::str::from_utf8(location.as_bytes()).ok()?).ok()
}

/// Whether credentials for `server` may be sent to `other`: it has the same scheme, host and port, or it is the same
/// host with HTTPS instead of HTTP.
pub fn is_same_server(server: &Url, other: &Url) -> bool {
    let is_upgrade = (server.scheme(), server.port(), other.scheme(), other.port()) == ("http", None, "https", None);
    server.origin() == other.origin() || (is_upgrade && server.host() == other.host())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn credentials_are_for_one_server() {
        for (server, other, expected) in [
            ("https://a.example/x", "https://a.example:443/y", true),
            ("http://a.example", "https://a.example", true),
            ("https://a.example", "http://a.example", false),
            ("https://a.example", "https://a.example:8443", false),
            ("http://a.example", "https://a.example:8443", false),
            ("https://a.example", "https://a.example.org", false),
            ("https://a.example", "https://a.example@b.example", false),
            ("https://a.example", "ssh://a.example", false),
        ] {
            let urls = [server, other].map(|url| Url::parse(url).unwrap());
            assert_eq!(is_same_server(&urls[0], &urls[1]), expected, "{server} {other}");
        }
    }
}
