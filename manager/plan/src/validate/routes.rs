//! Validates the routes of a service, and changes of the secrets that routes use.

use skep_common::Hinted;
use skep_common::labels::HTTP;
use skep_proto::v1::{Service, ServiceSpec};
use skep_state::State;

use super::{Error, check_upgraded, invalid};
use crate::cluster::wire_version::ROUTES_AND_TOKENS;
use crate::routing::claims::{self, ClaimError};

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
        // A service keeps its routes when an older node joins later.
        if old.is_none_or(|old| old.spec().task_http_port().is_none()) {
            check_upgraded(state, ROUTES_AND_TOKENS, "Labels", "a host name")?;
        }
    }
    claims::check(state, spec, old).map_err(|error| match error {
        ClaimError::Taken { .. } | ClaimError::Port { .. } => Error::InUse(error.to_string()),
        _ => invalid("Labels", error.to_string()),
    })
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
