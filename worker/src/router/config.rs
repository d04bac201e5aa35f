//! Translates assignments into the desired state of the router. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use skep_common::labels::{HttpAddress, HttpSettings};
use skep_proto::id::TaskId;
use skep_proto::network::shown;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{self, AcmeChallenge, NetworkAssignment, RouterSettings, ServiceEndpoint, SiteAssignment};
use skep_router::{Challenge, Confidential, ForwardAuth, HostPath, KeyPair, RouterConfig, Site, Standing};

use crate::assignments::Assignments;

pub(super) fn of(assignments: &Assignments, settings: &RouterSettings, ingress: &NetworkAssignment) -> RouterConfig {
    let mut config = RouterConfig {
        generation: assignments.generation,
        trusted_proxies: settings.trusted_proxies.iter().filter_map(|subnet| subnet.parse().ok()).collect(),
        access_log: settings.access_log,
        ..RouterConfig::default()
    };
    let (mut sites, mut tasks) = (Vec::new(), BTreeMap::<&str, Site>::new());
    for kind in assignments.kinds() {
        match kind {
            Kind::Site(site) => sites.push(site),
            Kind::Endpoint(endpoint) => {
                if let Some(address) = ready_at(endpoint, ingress) {
                    let site = tasks.entry(&endpoint.service_id).or_default();
                    site.tasks.insert(endpoint.task_id.clone(), address);
                    site.standings.extend(standing(endpoint).map(|standing| (endpoint.task_id.clone(), standing)));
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
        let tasks = tasks.remove(assigned.service_id.as_str()).unwrap_or_default();
        config.sites.extend(site(assigned, tasks).map(|site| (assigned.name.clone(), site)));
    }
    config
}

pub(super) fn ingress(assignments: &Assignments) -> Option<&NetworkAssignment> {
    assignments.kinds().find_map(|kind| match kind {
        Kind::Network(network) if network.ingress => Some(network),
        _ => None,
    })
}

/// See [`skep_engine::Agent::siblings`].
pub(crate) fn siblings(assignments: &Assignments, id: &TaskId) -> Option<(String, Vec<SocketAddr>)> {
    let (task, ingress) = (assignments.task(id)?.task.as_ref()?, ingress(assignments)?);
    let addresses = assignments.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(other) if other.service_id == task.service_id && other.task_id != task.id => {
            ready_at(other, ingress).filter(|_| standing(other).is_none())
        }
        _ => None,
    });
    Some((ingress.id.clone(), addresses.collect()))
}

/// `None`: it is regular.
fn standing(endpoint: &ServiceEndpoint) -> Option<Standing> {
    match endpoint.standing() {
        v1::Standing::Regular => None,
        v1::Standing::Trial => Some(Standing::Trial),
        v1::Standing::Flawed => Some(Standing::Flawed),
    }
}

fn ready_at(endpoint: &ServiceEndpoint, ingress: &NetworkAssignment) -> Option<SocketAddr> {
    let port = endpoint.http_port.filter(|port| endpoint.ready && *port != 0)?.try_into().ok()?;
    Some(SocketAddr::new(shown(ingress.ipv6.as_ref(), &ingress.subnet, &endpoint.address).first()?.addr(), port))
}

fn site(assigned: &SiteAssignment, Site { tasks, standings, .. }: Site) -> Option<Site> {
    let http = HttpSettings::read(&assigned.labels)?;
    let is_own = |address: &String| !assigned.shadowed.contains(address);
    let routes = http.routes.into_iter().filter(|route| is_own(&route.to_string()));
    let users = assigned.users.iter().map(|(user, hash)| (user.clone(), Confidential(hash.clone())));
    let headers = http.forward_auth_headers.iter().map(ToString::to_string).collect();
    Some(Site {
        routes: routes.map(|HttpAddress { host, prefix }| HostPath { host: host.to_string(), prefix }).collect(),
        redirects: http.redirects.iter().map(ToString::to_string).filter(is_own).collect(),
        tasks,
        standings,
        hold: if assigned.is_stopped { Duration::ZERO } else { http.hold_timeout },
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
    })
}
