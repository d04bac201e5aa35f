//! The one-time login, and the checks that each request passes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use http::{StatusCode, header};
use maud::html;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

use super::{cookies, refuse_other_origin, text};
use crate::view::layout::entrance;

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
    // Another name for this address is DNS rebinding.
    if text(request.headers(), header::HOST) != login.host {
        return (StatusCode::MISDIRECTED_REQUEST, "Use the address that `skep ui` printed.").into_response();
    }
    if let Some(refusal) = refuse_other_origin(&request, "http://") {
        return refusal;
    }
    let is_known = cookies(request.headers()).any(|cookie| is_equal(cookie, &login.cookie));
    let is_login = request.uri().path() == "/login";
    if is_login && (is_known || login.redeem(request.uri().query().unwrap_or_default())) {
        let cookie = format!("{}; Path=/; HttpOnly; SameSite=Strict", login.cookie);
        return ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response();
    }
    if !is_known {
        let advice =
            html! { p { "A login is valid once, for a minute. Run " code { "skep ui" } " again for a new one." } };
        return (StatusCode::UNAUTHORIZED, entrance("Not logged in", &advice)).into_response();
    }
    next.run(request).await
}

fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn is_equal(left: &str, right: &str) -> bool {
    left.as_bytes().ct_eq(right.as_bytes()).into()
}
