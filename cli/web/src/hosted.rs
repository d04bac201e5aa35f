//! The login behind the HTTPS router. The socket has all rights, so a screen only ever gets a client with a token.

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use maud::html;
use skep_client::Client;
use skep_common::token::TokenText;

use crate::view::{API_TIMEOUT, screen};

/// With this prefix, browsers refuse the cookie from a neighbouring host name.
const COOKIE: &str = "__Host-skep=";
const MAX_FORM_BYTES: usize = 1024;

pub(crate) async fn guard(State(client): State<Client>, mut request: Request, next: Next) -> Response {
    let headers = request.headers();
    let is_same_origin = text(headers, header::ORIGIN).strip_prefix("https://") == Some(text(headers, header::HOST));
    if !request.method().is_safe() && !is_same_origin {
        return (StatusCode::FORBIDDEN, "The request came from another site.").into_response();
    }
    let cookie = text(headers, header::COOKIE).split(';').find_map(|cookie| cookie.trim().strip_prefix(COOKIE));
    match (request.uri().path(), cookie.and_then(TokenText::parse)) {
        ("/page.css", _) => next.run(request).await,
        ("/login", _) if request.method() == Method::POST => match check(&client, request).await {
            Ok(token) => {
                let cookie = format!("{COOKIE}{}; Path=/; Secure; HttpOnly; SameSite=Strict", token.reveal());
                ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response()
            }
            Err(refusal) => form(Some(&refusal.to_string())).await,
        },
        // The form needs no script.
        ("/page.js", None) => ([(header::CONTENT_TYPE, "text/javascript")], "").into_response(),
        ("/login", _) | (_, None) => form(None).await,
        (_, Some(token)) => {
            request.extensions_mut().insert(client.with_token(token));
            next.run(request).await
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("This is not a token. `skep token create` makes one.")]
    Malformed,
    #[error("The node did not answer in time.")]
    Timeout,
    #[error(transparent)]
    Api(#[from] skep_client::Error),
}

async fn check(client: &Client, request: Request) -> Result<TokenText, Refusal> {
    let attempt = async {
        let body = to_bytes(request.into_body(), MAX_FORM_BYTES).await.map_err(|_| Refusal::Malformed)?;
        let field = form_urlencoded::parse(&body).find(|(name, _)| name == "token");
        let token = field.and_then(|(_, value)| TokenText::parse(&value)).ok_or(Refusal::Malformed)?;
        client.with_token(token.clone()).access().whoami().await?;
        Ok(token)
    };
    tokio::time::timeout(API_TIMEOUT, attempt).await.map_err(|_| Refusal::Timeout)?
}

async fn form(refusal: Option<&str>) -> Response {
    let content = html! {
        @if let Some(refusal) = refusal { p.bad { (refusal) } }
        form #login method="post" action="/login" {
            label { "Token " input type="password" name="token" required; }
            button { "Log in" }
        }
    };
    (StatusCode::UNAUTHORIZED, screen("Log in", async { Ok(content) }).await.1).into_response()
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
