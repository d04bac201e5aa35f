//! The one-time login, and the checks that each request passes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use parking_lot::Mutex;

const CODE_LIFETIME: Duration = Duration::from_mins(1);

pub(crate) struct Login {
    host: String,
    code: Mutex<Option<String>>,
    expires_at: Instant,
    /// Name and value. The name has the port, because browsers share cookies between ports.
    cookie: String,
}

impl Login {
    /// Also returns the address that logs in.
    pub(crate) fn new(address: SocketAddr) -> (Self, String) {
        let code = secret();
        let url = format!("http://{address}/login?{code}");
        let cookie = format!("skep-{}={}", address.port(), secret());
        let expires_at = Instant::now() + CODE_LIFETIME;
        (Self { host: address.to_string(), code: Mutex::new(Some(code)), expires_at, cookie }, url)
    }

    fn redeem(&self, code: &str) -> bool {
        Instant::now() < self.expires_at && self.code.lock().take_if(|own| is_equal(own, code)).is_some()
    }
}

pub(crate) async fn guard(State(login): State<Arc<Login>>, request: Request, next: Next) -> Response {
    let headers = request.headers();
    // Another name for this address is DNS rebinding.
    if headers.get(header::HOST).is_none_or(|host| host != login.host.as_str()) {
        return (StatusCode::MISDIRECTED_REQUEST, "Use the address that `skep ui` printed.").into_response();
    }
    // `SameSite` does not separate the ports of one address.
    let own_origin = format!("http://{}", login.host);
    if !request.method().is_safe() && headers.get(header::ORIGIN).is_none_or(|origin| origin != own_origin.as_str()) {
        return (StatusCode::FORBIDDEN, "The request came from another site.").into_response();
    }
    if request.uri().path() == "/login" && login.redeem(request.uri().query().unwrap_or_default()) {
        let cookie = format!("{}; Path=/; HttpOnly; SameSite=Strict", login.cookie);
        return (StatusCode::SEE_OTHER, [("set-cookie", cookie.as_str()), ("location", "/")]).into_response();
    }
    let cookies = headers.get(header::COOKIE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !cookies.split(';').any(|cookie| is_equal(cookie.trim(), &login.cookie)) {
        return (StatusCode::UNAUTHORIZED, "A login is valid once, for a minute. Run `skep ui` again.").into_response();
    }
    next.run(request).await
}

fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Compares without stopping at the first difference.
fn is_equal(left: &str, right: &str) -> bool {
    left.len() == right.len() && left.bytes().zip(right.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
}
