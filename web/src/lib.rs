//! The dashboard: a client of the API that renders on the server. It has no rights and decides nothing.
//!
//! # Walk: a screen of the dashboard
//!
//! 1. A guard gives the request a client of the API: that of `skep ui`, or one with the token of the cookie
//!    (`web/src/login/`).
//! 2. A handler in `web/src/screens/` makes its calls at the same time, and renders the answers with `web/src/view/`. A
//!    part that fails or is slow is replaced by its error.
//! 3. The tab holds one stream (`web/src/live.rs`). After an event it fetches the same address again, and merges the
//!    result into its document (`web/assets/dashboard.js`). The server keeps no state for a tab.
//! 4. A button names an `Action` (`web/src/actions/mod.rs`). `GET` returns its dialog, and `POST` sends it. The forms
//!    for deployments work in the same way (`web/src/deploy/`).
//! 5. If the plan depends on the fields, the first `POST` only returns it, with a fingerprint. The second one has that
//!    fingerprint, and is carried out if the plan is still the same (`web/src/form.rs`).
//! 6. The managers carry out most actions. For the others, the dashboard holds the request, so that a tab can be closed
//!    (`web/src/operations.rs`).
#![forbid(unsafe_code)]

mod actions;
mod assets;
mod deploy;
mod error;
mod extract;
mod form;
mod live;
mod login;
mod logs;
mod metrics;
mod need;
mod operations;
mod queries;
mod screens;
mod terminal;
mod view;

use std::io;
use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use skep_client::Client;
use tokio::net::TcpListener;

use crate::metrics::MetricsSource;
use crate::operations::Operations;

/// How a browser logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// On loopback, with a one-time login and the rights of the client.
    Local,
    /// Behind the HTTPS router, with a token and its rights.
    Hosted,
}

/// Serves the dashboard. In local mode, `announce` gets the address with the one-time login.
///
/// # Errors
/// In local mode, the listener is not on loopback.
pub async fn serve(listener: TcpListener, client: Client, mode: Mode, announce: impl FnOnce(&str)) -> io::Result<()> {
    let metrics = MetricsSource { client: client.clone(), caller: None, cache: Arc::default() };
    let operations = Operations::default();
    let guarded = match mode {
        Mode::Hosted => routes(mode).layer(middleware::from_fn_with_state((metrics, operations), login::hosted::guard)),
        Mode::Local => {
            let address = listener.local_addr()?;
            if !address.ip().is_loopback() {
                return Err(io::Error::other(format!("the dashboard listens on loopback only, not on {address}")));
            }
            let (login, url) = login::local::Login::new(address);
            announce(&url);
            let guard = middleware::from_fn_with_state(Arc::new(login), login::local::guard);
            routes(mode).layer(Extension(client)).layer(Extension(metrics)).layer(Extension(operations)).layer(guard)
        }
    };
    let router = guarded.route("/assets/{name}", get(assets::file)).layer(middleware::from_fn(assets::finish));
    axum::serve(listener, router).await
}

fn routes(mode: Mode) -> Router {
    let screens = Router::new()
        .route("/", get(screens::overview::show))
        .route("/services", get(screens::services::show))
        .route("/services/{name}", get(screens::service::show))
        .route("/stacks/{name}", get(screens::stack::show))
        .route("/stacks/{name}/settings", get(screens::settings::show))
        .route("/stacks/{name}/revisions/{number}", get(screens::revision::show))
        .route("/deploy", get(screens::deploy::compose))
        .route("/deploy/git", get(screens::deploy::git))
        .route("/network", get(screens::network::show))
        .route("/tokens", get(screens::tokens::show))
        .route("/operations/{id}", get(screens::operation::show))
        .route("/nodes", get(screens::nodes::show))
        .route("/nodes/{name}", get(screens::node::show))
        .route("/traffic", get(screens::traffic::show))
        .route("/data", get(screens::data::show))
        .route("/logs", get(screens::logs::show))
        .route("/activity", get(screens::activity::show))
        .route("/shell/{task}", get(screens::shell::show))
        .fallback(async || error::Error::NoScreen)
        .layer(middleware::from_fn_with_state(mode, view::layout::frame));
    screens
        .route("/search", get(screens::search::results))
        .route("/action", get(actions::ask).post(actions::perform))
        .route("/action/compose", post(deploy::compose::submit))
        .route("/action/git", post(deploy::git::submit))
        .route("/changes", get(live::changes))
        .route("/logs/lines", get(logs::follow))
        .route("/logs/download", get(logs::download))
        .route("/shell/{task}/socket", get(terminal::connect))
}
