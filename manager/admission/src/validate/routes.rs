//! Validates the routes of a service, and changes of the secrets that routes use.

use skep_common::Hinted;
use skep_common::labels::{ALLOW_FROM, ALLOW_ON, HTTP, HTTP_PORT};
use skep_domain::routing::claims::{self, ClaimError};
use skep_domain::routing::{RouteTable, report, traefik};
use skep_proto::v1::{Service, ServiceSpec};
use skep_state::State;

use super::error::{Error, invalid};

/// `old`: the service to update. `on_host`: its tasks use the network `host`.
pub(super) fn check(state: &State, spec: &ServiceSpec, old: Option<&Service>, on_host: bool) -> Result<(), Error> {
    if spec.task_http_port().is_some() {
        let refuse = |why: &str, hint| Err(invalid("Labels", Hinted::new(format!("{HTTP}: {why}"), hint)));
        if on_host {
            return refuse("routers can't reach a service on the network host", "use an overlay network, or none");
        }
        if spec.is_job() {
            return refuse("a job can't have a host name", "use the mode replicated or global");
        }
        if state.ingress().is_none() {
            return refuse(
                "routers need the ingress network",
                "skep network create --driver overlay --ingress ingress",
            );
        }
    }
    claims::check(state, spec, old).map_err(|error| match error {
        ClaimError::Taken { .. } | ClaimError::Port { .. } => Error::InUse(error.to_string()),
        _ => invalid("Labels", error.to_string()),
    })
}

/// Why the routes of a service may not do what its labels say. Also for clients that do not wait for the result.
/// `old`: the service before the change.
pub fn warnings(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Vec<String> {
    let of_router = || report::stale_router_warning(state).map(|warning| format!("Labels: {warning}"));
    let Some(http) = spec.http() else {
        let of_router = old.and_then(|old| old.spec().http()).and_then(|_| of_router());
        return of_router.into_iter().chain(traefik::warning(state, spec)).collect();
    };
    let table = RouteTable::of(state);
    let verifier = http.forward_auth.iter().map(|auth| &auth.service).find(|name| !table.services.contains_key(*name));
    let verifier = verifier.map(|name| {
        format!("Labels: all requests are refused until service {name} exists and has the label {HTTP_PORT}")
    });
    let has_password = http.basic_auth.is_some() || http.forward_auth.is_some();
    let open = spec.endpoint().ports.iter().find(|port| has_password && !port.is_bound());
    let open = open.map(|port| {
        format!("Labels: port {} is published too, where no router authenticates the clients", port.target_port)
    });
    let is_bound = !http.routes.is_empty() && spec.annotations().labels.contains_key(ALLOW_ON.name);
    let bound =
        is_bound.then(|| format!("Labels: {ALLOW_ON} limits published ports only; for host names, use {ALLOW_FROM}"));
    [of_router(), verifier, open, bound].into_iter().flatten().collect()
}

/// Checks that the routes which use a secret work with its new data. `None`: the secret is removed.
pub(super) fn check_secret(state: &State, name: &str, data: Option<&[u8]>) -> Result<(), Error> {
    claims::users_of_secret(state, name).try_for_each(|user| {
        let service = user.service.name();
        let in_use = || Error::InUse(format!("secret '{name}' is in use by the routes of service {service}"));
        claims::check_content(&user.http, name, data.ok_or_else(in_use)?)
            .map_err(|error| invalid("Data", format!("the routes of service {service} would fail: {error}")))
    })
}
