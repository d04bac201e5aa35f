//! The login behind the HTTPS router. The socket has all rights, so a screen only ever gets a client with a token.

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use http::{Method, StatusCode, Uri, header};
use maud::{Markup, html};
use skep_client::Client;
use skep_common::token::TokenText;

use super::{cookies, refuse_other_origin};
use crate::error::{Error, Result, required};
use crate::metrics::MetricsSource;
use crate::operations::Operations;
use crate::view::layout::entrance;
use crate::view::link::with_query;

/// With this prefix, browsers refuse the cookie from a neighbouring host name.
const COOKIE: &str = "__Host-skep=";
const ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";
const MAX_FORM_BYTES: usize = 1024;

pub(crate) async fn guard(
    State((MetricsSource { client, cache, .. }, operations)): State<(MetricsSource, Operations)>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(refusal) = refuse_other_origin(&request, "https://") {
        return refusal;
    }
    let token = cookies(request.headers()).find_map(|cookie| TokenText::parse(cookie.strip_prefix(COOKIE)?));
    let wanted = wanted_screen(request.uri());
    match (request.method() == Method::POST, request.uri().path(), token) {
        (true, "/login", _) => match required(check(&client, request)).await {
            Ok(token) => with_cookie(token.reveal(), &wanted),
            Err(error) => (StatusCode::UNAUTHORIZED, form(&wanted, Some(&error))).into_response(),
        },
        (false, "/login", _) => form(&wanted, None).into_response(),
        (true, "/logout", _) => with_cookie("; Max-Age=0", "/login"),
        (_, _, None) => Redirect::to(&login_for(&wanted)).into_response(),
        (_, _, Some(token)) => {
            let (caller, client) = (Some(token.digest()), client.with_token(token));
            request.extensions_mut().insert(client.clone());
            request.extensions_mut().insert(operations.of_caller(caller.clone()));
            request.extensions_mut().insert(MetricsSource { client, caller, cache });
            let response = next.run(request).await;
            // The token has expired, or was revoked.
            if response.status() == StatusCode::UNAUTHORIZED {
                with_cookie("; Max-Age=0", &login_for(&wanted))
            } else {
                response
            }
        }
    }
}

/// The screen that is shown after the login. It is always one of this host.
fn wanted_screen(uri: &Uri) -> String {
    let wanted = match uri.path() {
        "/login" => form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
            .find_map(|(name, value)| (name == "next").then(|| value.into_owned())),
        _ => uri.path_and_query().map(ToString::to_string),
    };
    let is_local = |path: &String| {
        path.strip_prefix('/').is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_lowercase()))
            && path.bytes().all(|byte| byte.is_ascii_graphic())
    };
    wanted.filter(is_local).unwrap_or_else(|| "/".to_owned())
}

fn login_for(screen: &str) -> String {
    if screen == "/" { "/login".to_owned() } else { with_query("/login", &[("next", screen)]) }
}

fn with_cookie(value: &str, location: &str) -> Response {
    ([(header::SET_COOKIE, format!("{COOKIE}{value}; {ATTRIBUTES}"))], Redirect::to(location)).into_response()
}

async fn check(client: &Client, request: Request) -> Result<TokenText> {
    let malformed = || Error::Refused("the login token is malformed".to_owned());
    let body = to_bytes(request.into_body(), MAX_FORM_BYTES).await.map_err(|_| malformed())?;
    let field = form_urlencoded::parse(&body).find(|(name, _)| name == "token");
    let token = field.and_then(|(_, value)| TokenText::parse(value.trim())).ok_or_else(malformed)?;
    client.with_token(token.clone()).access().whoami().await?;
    Ok(token)
}

fn form(screen: &str, refusal: Option<&Error>) -> Markup {
    let content = html! {
        @if let Some(refusal) = refusal { (refusal) }
        form.fields method="post" action=(login_for(screen)) {
            label { "Token" input type="password" name="token" required autofocus autocomplete="current-password"; }
            button.primary { "Log in" }
        }
        p.faint { "An administrator makes one with " code { "skep token create" } "." }
    };
    entrance("Log in to Skep", &content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_leads_to_no_other_site() {
        for (address, screen) in [
            ("/logs?of=stack/shop", "/logs?of=stack/shop"),
            ("/login?next=%2Fnodes", "/nodes"),
            ("/login?next=//other.test", "/"),
            ("/login?next=/%5Cother.test", "/"),
            ("/login?next=https://other.test", "/"),
            ("/login?next=/a%0d%0aX:y", "/"),
        ] {
            assert_eq!(wanted_screen(&Uri::from_static(address)), screen, "{address}");
        }
    }
}
