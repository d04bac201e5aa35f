//! Sends requests for one repository to a registry: authenticates, and repeats requests after temporary errors.

use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::{Client, RequestBuilder, Response, Url};
use serde::Deserialize;
use tokio::sync::Mutex;

use crate::challenge::Challenge;
use crate::endpoint::{self, Endpoint};
use crate::error::{self, Error, Result};
use crate::filter::{AddressFilter, RegistryResolver};
use crate::redirect::{self, Redirects, is_same_server};
use crate::{Credentials, Registries, Settings, retry, tls};

/// Maximum size in bytes of a document, such as a manifest, an error or a tag list.
const MAX_DOCUMENT: usize = 4 << 20;
/// Maximum number of characters of an answer in an error message.
const MAX_REASON: usize = 300;

/// The requested access to a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Pull,
    Push,
    /// Only check the credentials.
    Login,
}

#[derive(Debug)]
pub(crate) struct Session {
    http: Client,
    settings: Settings,
    filter: Option<AddressFilter>,
    pub(crate) endpoint: Endpoint,
    repository: String,
    access: Access,
    credentials: Credentials,
    challenge: Option<Challenge>,
    /// The `Authorization` header. Locked while a new token is fetched, because other requests need the same one.
    authorization: Mutex<Option<HeaderValue>>,
}

/// The answer of a token service.
#[derive(Deserialize)]
struct Token {
    #[serde(default)]
    token: String,
    #[serde(default)]
    access_token: String,
}

#[derive(Deserialize)]
struct Errors {
    #[serde(default)]
    errors: Vec<Detail>,
}

#[derive(Deserialize)]
struct Detail {
    #[serde(default)]
    message: String,
}

impl Registries {
    /// Opens a session with the first address of a registry that answers.
    pub(crate) async fn connect(
        &self,
        registry: &str,
        repository: &str,
        access: Access,
        credentials: &Credentials,
    ) -> Result<Session> {
        let mut failure = None;
        for endpoint in endpoint::endpoints(registry, &self.settings, access == Access::Pull) {
            match Session::open(endpoint, repository, access, credentials, self).await {
                Ok(session) => return Ok(session),
                Err(error) => failure = Some(error),
            }
        }
        let (registry, why) = (registry.to_owned(), "it has no address".to_owned());
        Err(failure.unwrap_or(Error::Unreachable { registry, why, refused: true }))
    }
}

impl Session {
    /// Opens a session: checks that a registry answers, and gets its authentication method.
    pub(crate) async fn open(
        endpoint: Endpoint,
        repository: &str,
        access: Access,
        credentials: &Credentials,
        registries: &Registries,
    ) -> Result<Self> {
        let mut session = Self::new(endpoint, repository, access, credentials, registries)?;
        let response = session.send_once(&Method::GET, session.url("")?, &|request| request, None).await?;
        // After a redirect, another host must not choose the token service that gets the password.
        if is_same_server(&session.url("")?, response.url()) {
            session.challenge = challenge_of(response.headers());
        }
        let known = matches!(response.status(), StatusCode::OK | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if known { Ok(session) } else { Err(session.refused(response).await) }
    }

    /// A session without a first request.
    pub(crate) fn new(
        endpoint: Endpoint,
        repository: &str,
        access: Access,
        credentials: &Credentials,
        registries: &Registries,
    ) -> Result<Self> {
        let name = format!("{}/{repository}", endpoint.host);
        let filter = registries.filter.clone().filter(|filter| !endpoint.mirror && !(filter.is_exempt)(&name));
        let resolver =
            filter.clone().filter(|_| endpoint.verify).and_then(|filter| RegistryResolver::new(filter, &endpoint.url));
        let builder = match resolver {
            Some(resolver) => Client::builder().dns_resolver(resolver),
            None => Client::builder(),
        };
        Ok(Self {
            http: tls::client(builder, &endpoint, &registries.settings)?,
            settings: registries.settings.clone(),
            filter,
            repository: repository.to_owned(),
            access,
            credentials: if endpoint.mirror { Credentials::default() } else { credentials.clone() },
            challenge: None,
            authorization: Mutex::default(),
            endpoint,
        })
    }

    /// Sends the credentials to the registry.
    pub(crate) async fn login(&self) -> Result<()> {
        self.request(&Method::GET, self.url("")?, |request| request).await.map(drop)
    }

    /// The URL of `/v2/` and `path`.
    pub(crate) fn url(&self, path: &str) -> Result<Url> {
        let text = format!("{}/v2/{path}", self.endpoint.url);
        Url::parse(&text).map_err(|error| self.invalid(format!("{text} is not an address: {error}")))
    }

    /// The URL of a path in the repository.
    pub(crate) fn of_repository(&self, path: &str) -> Result<Url> {
        self.url(&format!("{}/{path}", self.repository))
    }

    /// Sends a request. Repeats it after temporary errors.
    pub(crate) async fn request(
        &self,
        method: &Method,
        url: Url,
        customize: impl Fn(RequestBuilder) -> RequestBuilder + Send + Sync,
    ) -> Result<Response> {
        let mut failed = 0;
        loop {
            let error = match self.authorized(method, &url, &customize).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            failed += 1;
            let Some(pause) = retry::pause(&error, failed) else { return Err(error) };
            tracing::info!(registry = %self.endpoint.host, %error, ?pause, "request failed; trying again");
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a request once, or twice if its token has expired.
    pub(crate) async fn authorized(
        &self,
        method: &Method,
        url: &Url,
        customize: &(impl Fn(RequestBuilder) -> RequestBuilder + Send + Sync),
    ) -> Result<Response> {
        let mut used = self.authorization().await?;
        for last in [false, true] {
            let response = self.send_once(method, url.clone(), customize, used.as_ref()).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            // Some registries answer 403 for an expired token. After a redirect, another host must not get a new token.
            let expired = status == StatusCode::UNAUTHORIZED || (status == StatusCode::FORBIDDEN && used.is_some());
            let own = is_same_server(&self.url("")?, response.url());
            let Some(challenge) = challenge_of(response.headers()).or_else(|| self.challenge.clone()) else {
                return Err(self.refused(response).await);
            };
            if last || !expired || !own {
                return Err(self.refused(response).await);
            }
            let mut current = self.authorization.lock().await;
            if *current == used {
                *current = Some(self.authenticate(&challenge).await?);
            }
            used.clone_from(&current);
        }
        Err(self.invalid("it rejected the token that it issued".to_owned()))
    }

    /// The `Authorization` header. Authenticates before the first request that needs it.
    async fn authorization(&self) -> Result<Option<HeaderValue>> {
        let mut current = self.authorization.lock().await;
        if current.is_none()
            && let Some(challenge) = &self.challenge
        {
            *current = Some(self.authenticate(challenge).await?);
        }
        Ok(current.clone())
    }

    async fn send_once(
        &self,
        method: &Method,
        url: Url,
        customize: &(impl Fn(RequestBuilder) -> RequestBuilder + Send + Sync),
        authorization: Option<&HeaderValue>,
    ) -> Result<Response> {
        // Also the first address may be that of another host, because the registry names the addresses of uploads.
        let prepare = |request, is_own: bool| match authorization.filter(|_| is_own) {
            Some(value) => customize(request).header(header::AUTHORIZATION, value),
            None => customize(request),
        };
        self.follow(&self.url("")?, method, url, prepare).await
    }

    /// Sends a request whose credentials are for `server`, and follows redirects.
    async fn follow(
        &self,
        server: &Url,
        method: &Method,
        url: Url,
        prepare: impl Fn(RequestBuilder, bool) -> RequestBuilder + Send + Sync,
    ) -> Result<Response> {
        let redirects = Redirects { client: &self.http, server, allow_downgrade: false };
        redirects.send_with(method, url, prepare, |url| self.filtered_client(url)).await.map_err(|error| match error {
            redirect::Error::Request(error) => self.broken(&error),
            redirect::Error::Closed(_) => self.invalid(format!("{error}; a token needs a grant for such an image")),
            redirect::Error::TooMany | redirect::Error::Downgrade | redirect::Error::Client(_) => {
                Error::Unreachable { registry: self.endpoint.host.clone(), why: error.to_string(), refused: true }
            }
        })
    }

    /// A client for the checked addresses of another server. [`RegistryResolver`] checks the registry itself, unless
    /// an administrator has listed it as insecure.
    async fn filtered_client(&self, url: Url) -> Result<Option<Client>, redirect::Error> {
        let is_registry = self.url("").is_ok_and(|own| is_same_server(&own, &url));
        let Some(filter) = self.filter.as_ref().filter(|_| !is_registry) else { return Ok(None) };
        let addresses = filter.addresses(&url).await?;
        let builder = Client::builder().resolve_to_addrs(url.host_str().unwrap_or_default(), &addresses);
        tls::client(builder, &self.endpoint, &self.settings)
            .map(Some)
            .map_err(|error| redirect::Error::Client(error.into()))
    }

    async fn authenticate(&self, challenge: &Challenge) -> Result<HeaderValue> {
        let user = &self.credentials;
        let text = match challenge {
            _ if !user.registrytoken.is_empty() => format!("Bearer {}", user.registrytoken),
            Challenge::Basic if user.username.is_empty() => {
                return Err(Error::NoCredentials(self.endpoint.host.clone()));
            }
            Challenge::Basic => self.basic(),
            Challenge::Bearer { realm, service } => format!("Bearer {}", self.token(realm, service).await?),
        };
        let mut value = HeaderValue::from_str(&text).map_err(|_| self.invalid("its token is not text".to_owned()))?;
        value.set_sensitive(true);
        Ok(value)
    }

    fn basic(&self) -> String {
        let Credentials { username, password, .. } = &self.credentials;
        format!("Basic {}", BASE64_STANDARD.encode(format!("{username}:{password}")))
    }

    /// Gets an access token from the registry's token service.
    async fn token(&self, realm: &str, service: &str) -> Result<String> {
        let mut url = Url::parse(realm).map_err(|_| self.invalid("its token service has no address".to_owned()))?;
        // Also without a password: a registry could name a service of this node or of its cloud, and would get the
        // answer as the token.
        if url.scheme() != "https" && self.endpoint.verify {
            return Err(self.invalid(format!(
                "its token service {realm} does not use HTTPS, which is allowed only for insecure registries"
            )));
        }
        let user = &self.credentials;
        let scope = match self.access {
            Access::Pull => Some(format!("repository:{}:pull", self.repository)),
            Access::Push => Some(format!("repository:{}:pull,push", self.repository)),
            Access::Login => None,
        };
        let mut fields = vec![("service", service)];
        fields.extend(scope.as_deref().map(|scope| ("scope", scope)));
        let response = if user.identitytoken.is_empty() {
            if !user.username.is_empty() {
                fields.push(("account", &user.username));
            }
            url.query_pairs_mut().extend_pairs(fields);
            let prepare = |request: RequestBuilder, is_own: bool| {
                if is_own && !user.username.is_empty() {
                    request.header(header::AUTHORIZATION, self.basic())
                } else {
                    request
                }
            };
            self.follow(&url, &Method::GET, url.clone(), prepare).await?
        } else {
            fields.extend([("grant_type", "refresh_token"), ("client_id", "skep")]);
            fields.push(("refresh_token", &user.identitytoken));
            // A form body has the same encoding as a query.
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(fields);
            let body = form.query().unwrap_or_default().to_owned();
            let prepare = |request: RequestBuilder, is_own: bool| {
                let request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
                if is_own { request.body(body.clone()) } else { request }
            };
            self.follow(&url, &Method::POST, url.clone(), prepare).await?
        };
        if response.status() == StatusCode::UNAUTHORIZED {
            let why = self.reason(response).await;
            return Err(Error::Unauthorized { registry: self.endpoint.host.clone(), why });
        }
        if !response.status().is_success() {
            return Err(self.refused(response).await);
        }
        let token: Token = serde_json::from_slice(&self.document(response).await?)
            .map_err(|error| self.invalid(format!("its token service gives no token: {error}")))?;
        let token = if token.token.is_empty() { token.access_token } else { token.token };
        if token.is_empty() { Err(self.invalid("its token service gives no token".to_owned())) } else { Ok(token) }
    }

    /// Reads the body of an answer, up to [`MAX_DOCUMENT`].
    pub(crate) async fn document(&self, mut response: Response) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        while let Some(piece) = response.chunk().await.map_err(|error| self.broken(&error))? {
            if body.len() + piece.len() > MAX_DOCUMENT {
                return Err(self.invalid(format!("a document has more than {MAX_DOCUMENT} bytes")));
            }
            body.extend_from_slice(&piece);
        }
        Ok(body)
    }

    /// Translates an error status into an error.
    async fn refused(&self, response: Response) -> Error {
        let status = response.status();
        let after = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        let after = after.and_then(|text| retry::requested_pause(text, SystemTime::now()));
        let registry = self.endpoint.host.clone();
        let why = self.reason(response).await;
        match (status, self.access) {
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, access) => match access {
                Access::Login => Error::Unauthorized { registry, why },
                _ if status == StatusCode::UNAUTHORIZED && !self.credentials.is_empty() => {
                    Error::Unauthorized { registry, why }
                }
                _ => {
                    let action = if access == Access::Push { "push" } else { "pull" };
                    let repository = match self.repository.strip_prefix("library/") {
                        Some(official) => official.to_owned(),
                        None => format!("{registry}/{}", self.repository),
                    };
                    Error::Denied { action, repository, why }
                }
            },
            _ => Error::Status { registry, status: status.as_u16(), why, after },
        }
    }

    /// The registry's error message.
    async fn reason(&self, response: Response) -> String {
        let status = response.status();
        let body = self.document(response).await.unwrap_or_default();
        let first = serde_json::from_slice::<Errors>(&body).ok().and_then(|errors| errors.errors.into_iter().next());
        let text = first.map_or_else(|| String::from_utf8_lossy(&body).into_owned(), |detail| detail.message);
        let text: String = text.trim().chars().filter(|character| !character.is_control()).take(MAX_REASON).collect();
        if text.is_empty() || text.starts_with('<') { status.to_string() } else { text }
    }

    /// The error for a failed connection.
    pub(crate) fn broken(&self, error: &reqwest::Error) -> Error {
        broken(&self.endpoint.host, error)
    }

    pub(crate) fn invalid(&self, why: String) -> Error {
        Error::Invalid { registry: self.endpoint.host.clone(), why }
    }
}

pub(crate) fn broken(registry: &str, error: &reqwest::Error) -> Error {
    let why = if error.is_timeout() { "it does not answer in time".to_owned() } else { error::innermost(error) };
    let refused = error.is_connect() && !error.is_timeout();
    Error::Unreachable { registry: registry.to_owned(), why, refused }
}

/// A supported authentication method. Tokens are preferred.
fn challenge_of(headers: &HeaderMap) -> Option<Challenge> {
    let offered = headers.get_all(header::WWW_AUTHENTICATE).iter();
    let known: Vec<Challenge> = offered.filter_map(|value| Challenge::parse(value.to_str().ok()?)).collect();
    known.iter().find(|challenge| **challenge != Challenge::Basic).or(known.first()).cloned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_name_that_leads_to_a_node_gets_no_connection() {
        let dir = tempfile::tempdir().unwrap();
        let store = std::sync::Arc::new(skep_image::Store::open(dir.path()).unwrap());
        let registries = Registries::new(store, Settings::default()).filtered(|_| false, |_| false);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap().port();
        listener.set_nonblocking(true).unwrap();
        let mut errors = Vec::new();
        for port in [open, 1] {
            let url = format!("https://localhost:{port}");
            let endpoint = Endpoint { url, host: "r.test".to_owned(), verify: true, mirror: false };
            let opened = Session::open(endpoint, "web", Access::Pull, &Credentials::default(), &registries).await;
            errors.push(opened.unwrap_err().to_string());
        }
        assert!(errors[0] == errors[1] && errors[0].contains("which is a node"), "{errors:?}");
        assert!(listener.accept().is_err());
    }
}
