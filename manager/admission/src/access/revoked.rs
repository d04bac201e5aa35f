//! Keeps the services of a stack from having what a grant allowed, once it was taken back.
//!
//! A grant ends only while nothing uses it, and the stack's record remembers it. From then on, no specification that
//! needs it is valid, also in a rollback by an administrator: earlier specifications have the code of tokens.

use skep_common::Hinted;
use skep_common::labels::{HostName, Value as _};
use skep_proto::v1::{EndpointSpec, Grant, GrantKind, Service, ServiceSpec};
use skep_state::State;

use super::claims::volume_names;
use super::images::{images, matches, repository};
use super::owners::{Owners, possible_tasks};
use super::records::{record, word};

/// Refuses a specification that needs a grant which its stack has lost.
pub fn check(state: &State, spec: &ServiceSpec) -> Result<(), Hinted> {
    let Some(stack) = spec.annotations().stack() else { return Ok(()) };
    let record = record(state, stack);
    if record.revoked.is_empty() {
        return Ok(());
    }
    let owners = Owners::new(state, stack);
    record.revoked.iter().find(|grant| owners.needs(spec, grant)).map_or(Ok(()), |grant| {
        let (kind, value) = (word(grant.kind()), &grant.value);
        Err(Hinted::new(
            format!("the grant of {kind} {value} was revoked from stack {stack}"),
            format!("leave it out, or ask an administrator for: skep grant add {stack} --{kind} {value}"),
        ))
    })
}

/// A service whose specification or tasks need a grant that `state` no longer has.
pub(super) fn user<'a>(state: &'a State, stack: &str, grant: &Grant) -> Option<&'a str> {
    let owners = Owners::new(state, stack);
    let is_user = |service: &Service| {
        let tasks = state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal());
        let ports = tasks.flat_map(|task| &task.host_ports).chain(&service.spec().endpoint().ports).cloned().collect();
        let spec =
            ServiceSpec { endpoint: Some(EndpointSpec { ports, ..EndpointSpec::default() }), ..service.spec().clone() };
        possible_tasks(state, service)
            .into_iter()
            .any(|task| owners.needs(&ServiceSpec { task: Some(task), ..spec.clone() }, grant))
    };
    state
        .services()
        .find(|service| service.spec().annotations().stack() == Some(stack) && is_user(service))
        .map(|service| service.name())
}

impl Owners<'_> {
    /// Whether a specification uses what a grant names, and may not without it.
    fn needs(&self, spec: &ServiceSpec, grant: &Grant) -> bool {
        let value = grant.value.as_str();
        match grant.kind() {
            GrantKind::Network => spec.task().networks.iter().any(|used| {
                self.state.find_network(&used.target).is_ok_and(|network| network.name() == value)
                    && self.check_network(value).is_err()
            }),
            // The record of a volume names the stack of its only user, also if that user needed a grant.
            GrantKind::Volume => volume_names(spec.task())
                .any(|name| name == value && (!self.is_own_name(name) || self.check_volume(name).is_err())),
            GrantKind::Port => spec.endpoint().ports.iter().any(|port| port.published_port.to_string() == value),
            GrantKind::Host => spec.http().zip(HostName::parse(value).ok()).is_some_and(|(http, granted)| {
                let mut hosts = http.addresses().map(|address| address.host);
                hosts.any(|host| (granted == host || granted.covers(&host)) && self.check_host(&host).is_err())
            }),
            GrantKind::Image => images(spec)
                .iter()
                .map(|image| repository(&image.image))
                .any(|name| matches(value, &name) && self.lacks_image_grant(&name)),
            // Nodes apply these to running tasks.
            GrantKind::Reach => false,
        }
    }
}
