//! Decides whether a service may have the routes of its labels. Called by the validation of services and secrets.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_common::Hinted;
use skep_common::labels::{
    HTTP, HTTP_CERTIFICATE, HTTP_DRAIN_TIMEOUT, HTTP_HOLD_TIMEOUT, HTTP_REDIRECT, HTTP_TLS, HostName, HttpAddress,
    HttpSettings,
};
use skep_proto::v1::{Protocol, Service, ServiceSpec};
use skep_state::State;

use super::secrets::{self, OwnCertificate, Unusable};
use super::table::{RouteTable, RoutedService, Signer};
use crate::rollout::{self, Rollout};

/// The ports on which routers listen.
const PORTS: [u32; 2] = [80, 443];
/// Each router keeps a balancer for each port of a service.
const MAX_OTHER_PORTS: usize = 15;
/// A deployment fails after 15 minutes without progress.
const MAX_TIMEOUT: Duration = Duration::from_mins(10);

/// Why routes are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClaimError {
    #[error("{}", Hinted::new(format!("{address} is already routed to service {owner}"), "choose another name or path"))]
    Taken { address: HttpAddress, owner: String },
    #[error("{}", Hinted::new(
        format!("port {port} can't be published by service {publisher} while service {routed} has a host name: routers listen there"),
        format!("give {publisher} a host name with the label {HTTP} instead, or another port"),
    ))]
    Port { port: u32, publisher: String, routed: String },
    #[error("{0} is named twice in {HTTP} and {HTTP_REDIRECT}")]
    Twice(HttpAddress),
    #[error("{}", Hinted::new(
        format!("the managers can't get a certificate for {_0}"),
        format!("use a full name without a wildcard, name a secret in {HTTP_CERTIFICATE}, or set {HTTP_TLS}=false"),
    ))]
    Unsigned(HostName),
    #[error("secret {name} {why}")]
    Secret { name: String, why: Unusable },
    #[error("{}", Hinted::new(format!("secret {name} does not exist"), format!("labels need the full name: {full}")))]
    ShortName { name: String, full: String },
    #[error("{HTTP_CERTIFICATE} has no effect with {HTTP_TLS}=false")]
    WithoutTls,
    #[error("{HTTP_REDIRECT} redirects to the first host name in {HTTP}, so that name can't be a wildcard")]
    RedirectToWildcard,
    #[error("{HTTP_DRAIN_TIMEOUT} and {HTTP_HOLD_TIMEOUT} must be at most 10 minutes")]
    Timeout,
    #[error("a service's host names can route to at most {MAX_OTHER_PORTS} additional ports")]
    TooManyPorts,
}

/// Checks a specification against the other services. `old`: the service to update.
pub fn check(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Result<(), ClaimError> {
    let others = || state.services().filter(|other| !other.removing && old.is_none_or(|old| old.id != other.id));
    let specs = || [spec].into_iter().chain(others().map(|other| other.spec()));
    if has_routes(spec) || router_port(spec).is_some() {
        let publisher = specs().find_map(|spec| Some((router_port(spec)?, spec.annotations().name.clone())));
        if let Some(((port, publisher), routed)) = publisher.zip(specs().find(|spec| has_routes(spec))) {
            return Err(ClaimError::Port { port, publisher, routed: routed.annotations().name.clone() });
        }
    }
    let Some(http) = spec.http() else { return Ok(()) };
    if spec.task_http_listeners().is_some_and(|listeners| listeners.other_ports.len() > MAX_OTHER_PORTS) {
        return Err(ClaimError::TooManyPorts);
    }
    let mut wanted = check_settings(&http)?;
    for name in http.secrets() {
        let secret = secrets::named(state, name).map_err(|why| missing(state, spec, name, why))?;
        check_content(&http, name, &secret.spec().data)?;
    }
    for existing in old.and_then(|old| old.spec().http()).iter().flat_map(HttpSettings::addresses) {
        wanted.remove(&existing);
    }
    for other in others().filter(|_| !wanted.is_empty()) {
        if let Some(address) = claimed(state, other, spec).into_iter().find(|address| wanted.contains(address)) {
            return Err(ClaimError::Taken { address, owner: other.name().to_owned() });
        }
    }
    Ok(())
}

/// The addresses that a service keeps from a claimant. An update may still be rolled back, so other stacks wait for its
/// end.
fn claimed(state: &State, service: &Service, claimant: &ServiceSpec) -> Vec<HttpAddress> {
    let is_foreign = service.spec().annotations().stack() != claimant.annotations().stack();
    let may_return = is_foreign && Rollout::of(service) == Rollout::Running && !rollout::is_rollback(service);
    let previous = service.previous_spec.as_ref().filter(|_| may_return).and_then(ServiceSpec::http);
    state.settings(service).http.as_deref().into_iter().chain(&previous).flat_map(HttpSettings::addresses).collect()
}

/// Checks that the labels agree with each other. Returns their addresses.
fn check_settings(http: &HttpSettings) -> Result<BTreeSet<HttpAddress>, ClaimError> {
    if !http.tls && http.certificate.is_some() {
        return Err(ClaimError::WithoutTls);
    }
    if http.drain_timeout.max(http.queue_timeout) > MAX_TIMEOUT {
        return Err(ClaimError::Timeout);
    }
    if !http.redirects.is_empty() && http.routes.first().is_some_and(|first| first.host.is_wildcard()) {
        return Err(ClaimError::RedirectToWildcard);
    }
    let mut addresses = BTreeSet::new();
    for address in http.addresses() {
        let host = &address.host;
        // A wildcard would need the challenge DNS-01.
        if Signer::of(http, host) == Signer::Acme && (host.is_wildcard() || !host.as_str().contains('.')) {
            return Err(ClaimError::Unsigned(address.host));
        }
        // A redirect to its own host would never end.
        let loops = !address.prefix.is_empty() && http.redirects.contains(host);
        if loops || !addresses.insert(address.clone()) {
            return Err(ClaimError::Twice(address));
        }
    }
    Ok(addresses)
}

fn missing(state: &State, spec: &ServiceSpec, name: &str, why: Unusable) -> ClaimError {
    let (full, name) = (spec.annotations().stack().map(|stack| format!("{stack}_{name}")), name.to_owned());
    match full.filter(|full| secrets::named(state, full).is_ok()) {
        Some(full) => ClaimError::ShortName { name, full },
        None => ClaimError::Secret { name, why },
    }
}

/// Checks the data of a secret for each purpose that the labels give it.
pub fn check_content(http: &HttpSettings, name: &str, data: &[u8]) -> Result<(), ClaimError> {
    let refusal = |why| ClaimError::Secret { name: name.to_owned(), why };
    if http.certificate.as_deref() == Some(name) {
        let certificate = OwnCertificate::parse(data).map_err(refusal)?;
        http.addresses().try_for_each(|address| certificate.check_host(&address.host)).map_err(refusal)?;
    }
    if http.basic_auth.as_deref() == Some(name) {
        secrets::users(data).map_err(refusal)?;
    }
    Ok(())
}

/// The services whose labels name a secret.
pub fn users_of_secret(state: &State, name: &str) -> impl Iterator<Item = RoutedService> {
    RouteTable::of(state).services.into_values().filter(move |routed| routed.http.secrets().any(|used| used == name))
}

fn has_routes(spec: &ServiceSpec) -> bool {
    HTTP.text(&spec.annotations().labels).is_some()
}

/// A port of the routers that a service publishes.
fn router_port(spec: &ServiceSpec) -> Option<u32> {
    let tcp = spec.endpoint().ports.iter().filter(|port| port.protocol() == Protocol::Tcp);
    tcp.map(|port| port.published_port).find(|port| PORTS.contains(port))
}
