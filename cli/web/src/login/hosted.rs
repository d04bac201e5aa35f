//! The login behind the HTTPS router. The socket has all rights, so a screen only ever gets a client with a token.

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use http::{Method, StatusCode, header};
use maud::{Markup, html};
use skep_client::Client;
use skep_common::token::TokenText;

use super::{cookies, refuse_other_origin};
use crate::error::{Error, Result, required};
use crate::view::layout::entrance;

/// With this prefix, browsers refuse the cookie from a neighbouring host name.
const COOKIE: &str = "__Host-skep=";
const ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";
const MAX_FORM_BYTES: usize = 1024;

pub(crate) async fn guard(State(client): State<Client>, mut request: Request, next: Next) -> Response {
    if let Some(refusal) = refuse_other_origin(&request, "https://") {
        return refusal;
    }
    let token = cookies(request.headers()).find_map(|cookie| TokenText::parse(cookie.strip_prefix(COOKIE)?));
    match (request.method() == Method::POST, request.uri().path(), token) {
        (true, "/login", _) => match required(check(&client, request)).await {
            Ok(token) => with_cookie(token.reveal(), "/"),
            Err(error) => (StatusCode::UNAUTHORIZED, form(Some(&error))).into_response(),
        },
        (false, "/login", _) => form(None).into_response(),
        (true, "/logout", _) => with_cookie("; Max-Age=0", "/login"),
        (_, _, None) => Redirect::to("/login").into_response(),
        (_, _, Some(token)) => {
            request.extensions_mut().insert(client.with_token(token));
            let response = next.run(request).await;
            // The token has expired, or was revoked.
            if response.status() == StatusCode::UNAUTHORIZED { with_cookie("; Max-Age=0", "/login") } else { response }
        }
    }
}

fn with_cookie(value: &str, location: &str) -> Response {
    ([(header::SET_COOKIE, format!("{COOKIE}{value}; {ATTRIBUTES}"))], Redirect::to(location)).into_response()
}

async fn check(client: &Client, request: Request) -> Result<TokenText> {
    let malformed = || Error::Refused("this is not a token".to_owned());
    let body = to_bytes(request.into_body(), MAX_FORM_BYTES).await.map_err(|_| malformed())?;
    let field = form_urlencoded::parse(&body).find(|(name, _)| name == "token");
    let token = field.and_then(|(_, value)| TokenText::parse(value.trim())).ok_or_else(malformed)?;
    client.with_token(token.clone()).access().whoami().await?;
    Ok(token)
}

fn form(refusal: Option<&Error>) -> Markup {
    let content = html! {
        @if let Some(refusal) = refusal { (refusal) }
        form.fields method="post" action="/login" {
            label { "Token" input type="password" name="token" required autofocus autocomplete="current-password"; }
            button.primary { "Log in" }
        }
        p.faint { "An administrator makes one with " code { "skep token create" } "." }
    };
    entrance("Log in to Skep", &content)
}
