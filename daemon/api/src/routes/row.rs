//! A row of the table: a route with its handler. The router gets its handlers only from rows.

use axum::handler::Handler;
use axum::routing::{self, MethodRouter};

use crate::protocol::route::{Access, Forwarding, Route, Verb};

/// A route with its handler, which depends on a state `S`.
pub(super) struct Row<S> {
    pub(super) route: Route,
    pub(super) handler: MethodRouter<S>,
}

/// A route of Docker's API.
pub(super) fn docker<T: 'static, S: Clone + Send + Sync + 'static>(
    verb: Verb,
    path: &'static str,
    handler: impl Handler<T, S>,
    access: Access,
    forwarding: Forwarding,
) -> Row<S> {
    let handler = match verb {
        Verb::Get => routing::get(handler),
        Verb::Head => routing::head(handler),
        Verb::Post => routing::post(handler),
        Verb::Put => routing::put(handler),
        Verb::Delete => routing::delete(handler),
        Verb::Any => routing::any(handler),
    };
    Row { route: Route { verb, path, access, forwarding, is_own: false }, handler }
}

/// A route that only Skep has.
pub(super) fn skep<T: 'static, S: Clone + Send + Sync + 'static>(
    verb: Verb,
    path: &'static str,
    handler: impl Handler<T, S>,
    access: Access,
    forwarding: Forwarding,
) -> Row<S> {
    let mut row = docker(verb, path, handler, access, forwarding);
    row.route.is_own = true;
    row
}
