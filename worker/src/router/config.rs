//! Translates assignments into the desired state of the router. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_common::labels::{HttpAddress, HttpSettings};
use skep_proto::network::shown;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{AcmeChallenge, NetworkAssignment, RouterSettings, ServiceEndpoint, SiteAssignment};
use skep_router::{Challenge, Confidential, ForwardAuth, HostPath, KeyPair, RouterConfig, Site};

use crate::assignments::Assignments;

pub(super) fn of(assignments: &Assignments, settings: &RouterSettings, ingress: &NetworkAssignment) -> RouterConfig {
    let mut config = RouterConfig {
        generation: assignments.generation,
        trusted_proxies: settings.trusted_proxies.iter().filter_map(|subnet| subnet.parse().ok()).collect(),
        access_log: settings.access_log,
        ..RouterConfig::default()
    };
    let (mut sites, mut tasks) = (Vec::new(), BTreeMap::<&str, BTreeMap<_, _>>::new());
    for kind in assignments.kinds() {
        match kind {
            Kind::Site(site) => sites.push(site),
            Kind::Endpoint(endpoint) => {
                if let Some(address) = ready_at(endpoint, ingress) {
                    tasks.entry(&endpoint.service_id).or_default().insert(endpoint.task_id.clone(), address);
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

fn ready_at(endpoint: &ServiceEndpoint, ingress: &NetworkAssignment) -> Option<SocketAddr> {
    let port = endpoint.http_port.filter(|port| endpoint.ready && *port != 0)?.try_into().ok()?;
    Some(SocketAddr::new(shown(ingress.ipv6.as_ref(), &ingress.subnet, &endpoint.address).first()?.addr(), port))
}

fn site(assigned: &SiteAssignment, tasks: BTreeMap<String, SocketAddr>) -> Option<Site> {
    let http = HttpSettings::read(&assigned.labels)?;
    let is_own = |address: &String| !assigned.shadowed.contains(address);
    let routes = http.routes.into_iter().filter(|route| is_own(&route.to_string()));
    let users = assigned.users.iter().map(|(user, hash)| (user.clone(), Confidential(hash.clone())));
    let headers = http.forward_auth_headers.iter().map(ToString::to_string).collect();
    Some(Site {
        routes: routes.map(|HttpAddress { host, prefix }| HostPath { host: host.to_string(), prefix }).collect(),
        redirects: http.redirects.iter().map(ToString::to_string).filter(is_own).collect(),
        tasks,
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
        ..Site::default()
    })
}
