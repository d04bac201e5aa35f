//! Translates assignments into the desired state of the router. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use skep_common::labels::{HttpAddress, HttpSettings};
use skep_engine::HttpEndpoint;
use skep_netdrv::SilentPeers;
use skep_proto::id::TaskId;
use skep_proto::network::{is_encrypted, shown};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{self, AcmeChallenge, NetworkAssignment, RouterSettings, ServiceEndpoint, SiteAssignment};
use skep_router::{
    Challenge, Confidential, ForwardAuth, HostPath, KeyPair, RouterConfig, Site, TrafficState, site_of_port,
};

use crate::assignments::Assignments;

pub(super) fn of(
    assignments: &Assignments,
    settings: &RouterSettings,
    ingress: &NetworkAssignment,
    silent: &SilentPeers,
) -> RouterConfig {
    let avoided = avoided_tasks(assignments, ingress, silent);
    let retiring = retiring_tasks(assignments, ingress);
    let mut config = RouterConfig {
        generation: assignments.generation,
        trusted_proxies: settings.trusted_proxies.iter().filter_map(|subnet| subnet.parse().ok()).collect(),
        access_log: settings.access_log,
        ..RouterConfig::default()
    };
    let (mut sites, mut tasks) = (Vec::new(), BTreeMap::<(&str, Option<u16>), Site>::new());
    for kind in assignments.kinds() {
        match kind {
            Kind::Site(site) => sites.push(site),
            Kind::Endpoint(endpoint) if avoided.contains(endpoint.task_id.as_str()) => {}
            Kind::Endpoint(endpoint) => {
                let Some(HttpEndpoint { address, other_ports, has_tls }) = ready_at(endpoint, ingress) else {
                    continue;
                };
                let is_retiring = retiring.contains(endpoint.task_id.as_str());
                let state = traffic_state(endpoint).or(is_retiring.then_some(TrafficState::Retiring));
                for port in other_ports.into_iter().map(Some).chain([None]) {
                    let (site, id) = (tasks.entry((&endpoint.service_id, port)).or_default(), &endpoint.task_id);
                    site.tasks.insert(id.clone(), SocketAddr::new(address.ip(), port.unwrap_or(address.port())));
                    site.traffic_states.extend(state.map(|state| (id.clone(), state)));
                    site.versions.insert(id.clone(), endpoint.spec_version);
                    if !endpoint.replaced_task_id.is_empty() {
                        site.predecessors.insert(id.clone(), endpoint.replaced_task_id.clone());
                    }
                    site.tls_tasks.extend(has_tls.then(|| id.clone()));
                }
            }
            Kind::Host(host) => {
                if !host.pem.is_empty() {
                    config.certificates.insert(host.host.clone(), KeyPair { pem: Confidential(host.pem.clone()) });
                }
                if let Some(AcmeChallenge { token, key_authorization }) = host.challenge.clone() {
                    config.challenges.insert(host.host.clone(), Challenge { token, key_authorization });
                }
            }
            Kind::Node(_)
            | Kind::Task(_)
            | Kind::Network(_)
            | Kind::Service(_)
            | Kind::Secret(_)
            | Kind::Config(_)
            | Kind::Machine(_)
            | Kind::Peer(_) => {}
        }
    }
    for assigned in sites {
        let Some(http) = HttpSettings::read(&assigned.labels) else { continue };
        for port in http.other_ports.values().copied().map(Some).chain([None]).collect::<BTreeSet<_>>() {
            let name = port.map_or_else(|| assigned.name.clone(), |port| site_of_port(&assigned.name, port));
            let tasks = tasks.remove(&(assigned.service_id.as_str(), port)).unwrap_or_default();
            config.sites.insert(name, site(assigned, http.clone(), port, tasks));
        }
    }
    config
}

/// The tasks whose successors in an update serve clients already.
fn retiring_tasks<'a>(assignments: &'a Assignments, ingress: &NetworkAssignment) -> BTreeSet<&'a str> {
    let is_regular =
        |endpoint: &ServiceEndpoint| traffic_state(endpoint).is_none() && ready_at(endpoint, ingress).is_some();
    let replaced = assignments.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(new) if !new.replaced_task_id.is_empty() && is_regular(new) => {
            Some(new.replaced_task_id.as_str())
        }
        _ => None,
    });
    replaced.collect()
}

/// The tasks on silent nodes whose services have a regular task elsewhere. A canary is no substitute: it is not
/// verified.
fn avoided_tasks<'a>(
    assignments: &'a Assignments,
    ingress: &NetworkAssignment,
    silent: &SilentPeers,
) -> BTreeSet<&'a str> {
    if silent.is_empty() {
        return BTreeSet::new();
    }
    let ready = assignments.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(endpoint) if ready_at(endpoint, ingress).is_some() => Some(endpoint),
        _ => None,
    });
    let has_tunnel = assignments.node().is_some_and(|node| node.tunnel.is_some());
    let encrypted = has_tunnel || is_encrypted(&ingress.driver_options);
    let (unreachable, reachable): (Vec<_>, Vec<_>) =
        ready.partition(|endpoint| silent.contains(&endpoint.node_id, encrypted));
    let regular = reachable.into_iter().filter(|endpoint| traffic_state(endpoint).is_none());
    let served: BTreeSet<&String> = regular.map(|endpoint| &endpoint.service_id).collect();
    let avoided = unreachable.into_iter().filter(|endpoint| served.contains(&endpoint.service_id));
    avoided.map(|endpoint| endpoint.task_id.as_str()).collect()
}

pub(super) fn ingress(assignments: &Assignments) -> Option<&NetworkAssignment> {
    assignments.kinds().find_map(|kind| match kind {
        Kind::Network(network) if network.ingress => Some(network),
        _ => None,
    })
}

/// See [`skep_engine::Agent::siblings`].
pub(crate) fn siblings(assignments: &Assignments, id: &TaskId) -> Option<(String, Vec<HttpEndpoint>)> {
    let (task, ingress) = (assignments.task(id)?.task.as_ref()?, ingress(assignments)?);
    let addresses = assignments.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(other) if other.service_id == task.service_id && other.task_id != task.id => {
            ready_at(other, ingress).filter(|_| traffic_state(other).is_none())
        }
        _ => None,
    });
    Some((ingress.id.clone(), addresses.collect()))
}

/// `None`: it is regular.
fn traffic_state(endpoint: &ServiceEndpoint) -> Option<TrafficState> {
    match endpoint.traffic_state() {
        v1::TrafficState::Regular => None,
        v1::TrafficState::Canary => Some(TrafficState::Canary),
        v1::TrafficState::LastResort => Some(TrafficState::LastResort),
    }
}

fn ready_at(endpoint: &ServiceEndpoint, ingress: &NetworkAssignment) -> Option<HttpEndpoint> {
    let port = endpoint.http_port.filter(|port| endpoint.ready && *port != 0)?.try_into().ok()?;
    let address = shown(ingress.ipv6.as_ref(), &ingress.subnet, &endpoint.address).first()?.addr();
    Some(HttpEndpoint::new(SocketAddr::new(address, port), endpoint.http_listeners.as_deref()))
}

/// `port`: one of the further ports; `None`: the first one.
fn site(
    assigned: &SiteAssignment,
    http: HttpSettings,
    port: Option<u16>,
    Site { tasks, traffic_states, versions, predecessors, tls_tasks, .. }: Site,
) -> Site {
    let is_own = |address: &String| !assigned.shadowed.contains(address);
    let routes = http
        .routes
        .into_iter()
        .filter(|route| http.other_ports.get(route).copied() == port && is_own(&route.to_string()));
    let redirects = http.redirects.iter().filter(|_| port.is_none());
    let users = assigned.users.iter().map(|(user, hash)| (user.clone(), Confidential(hash.clone())));
    let headers = http.forward_auth_headers.iter().map(ToString::to_string).collect();
    Site {
        routes: routes.map(|HttpAddress { host, prefix }| HostPath { host: host.to_string(), prefix }).collect(),
        redirects: redirects.map(ToString::to_string).filter(is_own).collect(),
        tasks,
        traffic_states,
        // After a rollback, tasks with the same content can have different numbers for good.
        versions: if assigned.is_updating { versions } else { BTreeMap::new() },
        predecessors,
        replay_paths: http.replay_paths,
        stack_check: assigned.stack_check.map(Into::into),
        tls_tasks,
        queue_timeout: if assigned.is_stopped { Duration::ZERO } else { http.queue_timeout },
        strip_prefix: http.strip_prefix,
        plain_http: !http.tls,
        h2c: http.h2c,
        sticky: http.sticky,
        compress: http.compress,
        max_body: http.max_body,
        allow_from: http.allow_from,
        basic_auth: http.basic_auth.map(|_| users.collect()),
        forward_auth: http.forward_auth.map(|verifier| ForwardAuth {
            site: verifier.service,
            path: verifier.path,
            headers,
        }),
    }
}
