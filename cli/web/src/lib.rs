//! The web page: a client of the API that renders on the server. It has no rights and decides nothing.
#![forbid(unsafe_code)]

mod actions;
mod hosted;
mod live;
mod login;
mod logs;
mod screens;
mod view;

use std::io;
use std::sync::Arc;

use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use http::{HeaderValue, header};
use skep_client::Client;
use tokio::net::TcpListener;

const SCRIPT: &str = include_str!("../assets/page.js");
const STYLE: &str = include_str!("../assets/page.css");
const POLICY: &str = "default-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// How a browser logs in.
#[derive(Debug, Clone, Copy)]
pub enum Mode {
    /// On loopback, with a one-time login and the rights of the client.
    Local,
    /// Behind the HTTPS router, with a token and its rights.
    Hosted,
}

/// Serves the page. In local mode, `announce` gets the address with the one-time login.
pub async fn serve(listener: TcpListener, client: Client, mode: Mode, announce: impl FnOnce(&str)) -> io::Result<()> {
    let router = match mode {
        Mode::Hosted => routes().layer(middleware::from_fn_with_state(client, hosted::guard)),
        Mode::Local => {
            let address = listener.local_addr()?;
            if !address.ip().is_loopback() {
                return Err(io::Error::other(format!("the page listens on loopback only, not on {address}")));
            }
            let (login, url) = login::Login::new(address);
            announce(&url);
            routes().layer(Extension(client)).layer(middleware::from_fn_with_state(Arc::new(login), login::guard))
        }
    };
    axum::serve(listener, router.layer(middleware::map_response(async |response| with_policy(response)))).await
}

fn routes() -> Router {
    Router::new()
        .route("/", get(screens::overview))
        .route("/stacks/{name}", get(screens::stack))
        .route("/services/{name}", get(screens::service))
        .route("/nodes", get(screens::nodes))
        .route("/traffic", get(screens::traffic))
        .route("/data", get(screens::data))
        .route("/activity", get(screens::activity))
        .route("/logs/{name}", get(logs::service))
        .route("/services/{name}/scale", post(actions::scale))
        .route("/services/{name}/restart", post(actions::restart))
        .route("/services/{name}/rollback", post(actions::roll_back))
        .route("/changes", get(live::changes))
        .route("/page.js", get(async || ([("content-type", "text/javascript")], SCRIPT)))
        .route("/page.css", get(async || ([("content-type", "text/css")], STYLE)))
}

fn with_policy(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
