//! The HTTP backend for `gix`, on the client of builds.
//!
//! The backend that comes with `gix` refuses tokens for `http://` addresses, leaves them to `reqwest` in redirects,
//! reads answers of any size, and can't be cancelled.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io::{self, BufReader, Cursor, Read, Write};
use std::rc::Rc;

use bytes::{Buf, Bytes};
use gix_transport::client::blocking_io::http::{GetResponse, Http, PostBodyDataKind, PostResponse};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url, header};
use skep_registry::redirect::Redirects;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::errors::{cancelled, too_large};

/// Maximum size of all answers before the pack, such as the list of branches and tags. `gix` holds them in memory.
const MAX_BEFORE_PACK: u64 = 16 << 20;
/// The end of the address of the first request. The repository has moved if that request is redirected.
const FIRST_REQUEST: &str = "/info/refs";

/// A user with a password or token. It has no `Debug`.
#[derive(Clone)]
pub(crate) struct Login(String, String);

impl Login {
    /// A token with the name of a user that most servers accept.
    pub(crate) fn of_token(token: &str) -> Self {
        Self("x-access-token".to_owned(), token.trim().to_owned())
    }

    /// Reads `USER:TOKEN` or `TOKEN`.
    pub(crate) fn parse(text: &str) -> Self {
        text.split_once(':').map_or_else(|| Self::of_token(text), |(user, token)| Self(user.into(), token.into()))
    }
}

/// The requests for one repository. Blocks; clones share their state.
#[derive(Clone)]
pub(super) struct HttpBackend(Rc<Inner>);

struct Inner {
    client: Client,
    /// The address that the user gave. Only its server gets the login.
    server: Url,
    login: Option<Login>,
    runtime: Handle,
    stop: CancellationToken,
    moved_to: RefCell<Option<String>>,
    /// How many more bytes the server may send.
    allowance: Cell<u64>,
}

impl HttpBackend {
    pub(super) fn new(client: Client, mut server: Url, login: Option<Login>, stop: CancellationToken) -> Self {
        if login.is_some() {
            // A request has only one login. Fails only for addresses without a host.
            let _ = (server.set_username(""), server.set_password(None));
        }
        let (runtime, moved_to, allowance) = (Handle::current(), RefCell::default(), Cell::new(MAX_BEFORE_PACK));
        Self(Rc::new(Inner { client, server, login, runtime, stop, moved_to, allowance }))
    }

    /// Sets how many more bytes the server may send.
    pub(super) fn allow(&self, bytes: u64) {
        self.0.allowance.set(bytes);
    }

    fn wait<T, E: std::error::Error + Send + Sync + 'static>(
        &self,
        future: impl Future<Output = Result<T, E>>,
    ) -> io::Result<T> {
        let done = self.0.runtime.block_on(self.0.stop.run_until_cancelled(future));
        done.ok_or_else(cancelled)?.map_err(|error| io::Error::other(skep_common::error_chain(&error)))
    }

    fn exchange(
        &self,
        method: Method,
        url: &str,
        headers: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> SharedExchange {
        let headers = headers.into_iter().map(|line| line.as_ref().to_owned()).collect();
        let (backend, url) = (self.clone(), url.to_owned());
        Rc::new(RefCell::new(Exchange { backend, method, url, headers, body: Vec::new(), response: None }))
    }
}

/// A request and its answer. It is sent when `gix` has written its body and starts to read the answer.
struct Exchange {
    backend: HttpBackend,
    method: Method,
    url: String,
    /// `Name: value`.
    headers: Vec<String>,
    body: Vec<u8>,
    response: Option<Response>,
}

type SharedExchange = Rc<RefCell<Exchange>>;

impl Exchange {
    fn response(&mut self) -> io::Result<&mut Response> {
        let response = self.response.take().map_or_else(|| self.send(), Ok)?;
        Ok(self.response.insert(response))
    }

    fn send(&self) -> io::Result<Response> {
        let shared = &self.backend.0;
        let prepare = |mut request: RequestBuilder, is_own: bool| {
            for (name, value) in self.headers.iter().filter_map(|line| line.split_once(": ")) {
                request = request.header(name, value);
            }
            if let Some(Login(user, password)) = shared.login.as_ref().filter(|_| is_own) {
                request = request.basic_auth(user, Some(password));
            }
            if self.method == Method::POST { request.body(self.body.clone()) } else { request }
        };
        let redirects = Redirects { client: &shared.client, server: &shared.server, allow_downgrade: false };
        let url = Url::parse(&self.url).map_err(io::Error::other)?;
        let response = self.backend.wait(redirects.send(&self.method, url, prepare))?;
        let status = response.status();
        if !status.is_success() {
            let cause = match (status, &shared.login) {
                (StatusCode::UNAUTHORIZED, None) => ": the repository needs credentials",
                (StatusCode::UNAUTHORIZED, Some(_)) => ": it rejected the credentials",
                _ => "",
            };
            return Err(io::Error::other(format!("the server returned {status}{cause}")));
        }
        if let Some((base, _)) = response.url().as_str().rsplit_once(FIRST_REQUEST) {
            shared.moved_to.replace(Some(base.to_owned()));
        }
        Ok(response)
    }
}

/// The body of a request.
pub(super) struct RequestBody(SharedExchange);

impl Write for RequestBody {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().body.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The headers of an answer as lines. `gix` only needs the content type.
pub(super) struct ResponseHeaders(SharedExchange, Option<Cursor<Vec<u8>>>);

impl Read for ResponseHeaders {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut exchange = self.0.borrow_mut();
        let kind = exchange.response()?.headers().get(header::CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
        let kind = kind.split(|byte| *byte == b';').next().unwrap_or_default();
        self.1.get_or_insert_with(|| Cursor::new([b"content-type:", kind].concat())).read(out)
    }
}

/// The body of an answer, and the rest of its last chunk.
pub(super) struct ResponseBody(SharedExchange, Bytes);

impl Read for ResponseBody {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut exchange = self.0.borrow_mut();
        let backend = exchange.backend.clone();
        while self.1.is_empty() {
            let Some(chunk) = backend.wait(exchange.response()?.chunk())? else { return Ok(0) };
            let left = backend.0.allowance.get().checked_sub(chunk.len() as u64);
            backend.allow(left.ok_or_else(|| too_large("the server's answer is too long"))?);
            self.1 = chunk;
        }
        let length = out.len().min(self.1.len());
        self.1.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}

fn readers(exchange: &SharedExchange) -> (BufReader<ResponseHeaders>, BufReader<ResponseBody>) {
    let headers = ResponseHeaders(Rc::clone(exchange), None);
    (BufReader::new(headers), BufReader::new(ResponseBody(Rc::clone(exchange), Bytes::new())))
}

impl Http for HttpBackend {
    type Headers = BufReader<ResponseHeaders>;
    type ResponseBody = BufReader<ResponseBody>;
    type PostBody = RequestBody;

    fn get(
        &mut self,
        url: &str,
        _: &str,
        headers: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> gix::Result<GetResponse<Self::Headers, Self::ResponseBody>> {
        let (headers, body) = readers(&self.exchange(Method::GET, url, headers));
        Ok(GetResponse { headers, body })
    }

    fn post(
        &mut self,
        url: &str,
        _: &str,
        headers: impl IntoIterator<Item = impl AsRef<str>>,
        _: PostBodyDataKind,
    ) -> gix::Result<PostResponse<Self::Headers, Self::ResponseBody, Self::PostBody>> {
        let exchange = self.exchange(Method::POST, url, headers);
        let (headers, body) = readers(&exchange);
        Ok(PostResponse { post_body: RequestBody(exchange), headers, body })
    }

    fn configure(&mut self, _: &dyn Any) -> gix::Result<()> {
        Ok(())
    }

    fn redirected_base_url(&self) -> Option<String> {
        self.0.moved_to.borrow().clone()
    }
}
