//! `/traffic`: the way from each host name and published port to its tasks, the certificates, and the networks.

use std::collections::BTreeMap;

use axum::Extension;
use maud::{Markup, html};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Filters};
use skep_model::conditions::ConditionKind;
use skep_model::docker::Network;
use skep_model::history::History;
use skep_model::routes::{CertificateSource, HttpRoute};
use skep_model::service::Service;

use super::services::port;
use crate::error::{Result, optional};
use crate::metrics::MetricsSource;
use crate::queries::ALL;
use crate::view::chart::{self, Unit, sparkline};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Tone, ago, count, empty, more, nothing, part, section, sentence, table};
use crate::view::range;

const MAX_ROWS: usize = 200;
const MAX_MARKS: u64 = 8;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
) -> Result<Screen> {
    let of_swarm = Filters::by("scope", "swarm");
    let (report, services, routes, networks, metrics) = tokio::join!(
        client.swarm().health(),
        client.services().list(&ALL),
        client.routes().list(),
        optional(client.networks().list(&of_swarm)),
        source.get(range::recent()),
    );
    let (report, services, routes) = (report?, services?, routes?);
    let health = Health::new(&report);
    let is_exposed = |id: &str| {
        routes.iter().any(|route| route.service_id == id)
            || services.iter().any(|service| service.id == id && !service.endpoint.ports.is_empty())
    };
    let content = html! {
        (health.list(|condition| is_exposed(&condition.object.id) || matches!(condition.kind, ConditionKind::RouterError | ConditionKind::OverlayDown | ConditionKind::NetworkError)))
        (section("Host names", names(&routes, metrics.history())))
        (section("Published ports", ports(&services, metrics.history())))
        (metrics.remarks())
        @if routes.iter().any(|route| route.certificate.is_some()) { (section("Certificates", certificates(&routes))) }
        (section("Networks", part(&networks, |networks| network_table(networks, &services))))
    };
    let published: usize = services.iter().map(|service| service.endpoint.ports.len()).sum();
    let summary = html! { span { (count(routes.len(), "route")) } span { (count(published, "published port")) } };
    Ok(Screen::new(Section::Traffic, "Traffic", content).summary(summary))
}

/// One mark for each task that gets traffic.
fn targets(service: &str, ready: u64) -> Markup {
    html! {
        td.hop { (link::service(service)) }
        td.hop {
            @if ready == 0 { (Tone::Bad.badge("no task")) } @else { span.badge {
                span.wide.marks { @for _ in 0..ready.min(MAX_MARKS) { (Tone::Good.mark()) } } (count(ready, "task"))
            } }
        }
    }
}

fn names(routes: &[HttpRoute], history: Option<&History>) -> Markup {
    if routes.is_empty() {
        return empty(
            "No service has a host name. A label gives it one, with HTTPS:",
            "skep service update --label-add skep.http=shop.example.com web",
        );
    }
    let rows = html! { @for (index, route) in routes.iter().take(MAX_ROWS).enumerate() {
        @let used = chart::sum(history, [route.service.as_str()]);
        @let is_first = index == 0 || routes[index - 1].host != route.host;
        tr id=[is_first.then(|| Place::Host(&route.host).anchor())] {
            th scope="row" {
                (link::site(&route.url))
                @for problem in &route.problems { small { (Tone::Warning.mark()) " " (sentence(problem)) } }
            }
            @if let Some(target) = &route.redirects_to {
                td.hop colspan="5" { span.faint { "redirects to " } (link::site(target)) }
            } @else {
                (targets(&route.service, route.ready_tasks))
                td.number.wide { (sparkline(Unit::PerSecond, &used.requests)) }
                td.number.wide.errors[used.errors.current() > Some(0.0)] { (sparkline(Unit::PerSecond, &used.errors)) }
                td.number.wide { (Unit::Seconds.current(&used.latency())) }
            }
        }
    } };
    html! {
        (table(&["Address", "Service", "Tasks", "~Requests of the service#", "~Errors#", "~Latency#"], rows))
        (more(routes.len(), MAX_ROWS, "route"))
    }
}

fn ports(services: &[Service], history: Option<&History>) -> Markup {
    let mut all: Vec<_> =
        services.iter().flat_map(|service| service.endpoint.ports.iter().map(move |port| (port, service))).collect();
    all.sort_by_key(|(port, _)| port.config.published_port);
    if all.is_empty() {
        return empty("No service publishes a port.", "skep service update --publish-add 8080:80 web");
    }
    let rows = html! { @for (published, service) in all.iter().take(MAX_ROWS) {
        @let used = chart::sum(history, [service.spec.name()]);
        tr {
            th scope="row" { (port(published)) span.faint { " to " (published.config.target_port.unwrap_or_default()) } }
            (targets(service.spec.name(), service.service_status.as_ref().and_then(|status| status.running_tasks).unwrap_or_default()))
            td.number.wide { (sparkline(Unit::BytesPerSecond, &used.received)) }
            td.number.wide { (sparkline(Unit::BytesPerSecond, &used.sent)) }
        }
    } };
    html! { (table(&["Port", "Service", "Tasks", "~Received by the service#", "~Sent#"], rows)) (more(all.len(), MAX_ROWS, "port")) }
}

fn certificates(routes: &[HttpRoute]) -> Markup {
    let by_host: BTreeMap<_, _> =
        routes.iter().filter_map(|route| Some((&route.host, route.certificate.as_ref()?))).collect();
    let rows = html! { @for (host, certificate) in by_host.iter().take(MAX_ROWS) { tr {
        th scope="row" { (host) }
        td.faint { @match certificate.source {
            CertificateSource::Local => "the swarm's CA",
            CertificateSource::Acme => (certificate.issuer),
            CertificateSource::Secret => { "secret " (Place::Secret(&certificate.issuer).link(&certificate.issuer)) }
        } }
        td.number { @if let Some(expiry) = &certificate.expires_at { (ago(expiry)) } @else { (Tone::Warning.badge("none yet")) } }
        td.number.wide { @if certificate.ordering { (Tone::Busy.badge("now")) } @else { (certificate.renews_at.as_deref().map_or_else(nothing, ago)) } }
    } } };
    table(&["Name", "Source", "Expires#", "~Renewal#"], rows)
}

fn network_table(networks: &[Network], services: &[Service]) -> Markup {
    let mut sorted: Vec<_> = networks.iter().collect();
    sorted.sort_by_key(|network| &network.name);
    let rows = html! { @for network in sorted.iter().take(MAX_ROWS) {
        @let name = network.name.as_deref().unwrap_or_default();
        @let subnets = network.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten()).filter_map(|config| config.subnet.as_deref());
        tr id=(Place::Network(name).anchor()) {
            th scope="row" {
                (name)
                @if network.options.as_ref().is_some_and(|options| options.contains_key("encrypted")) { " " span.tag { "encrypted" } }
                @if network.internal == Some(true) { " " span.tag { "internal" } }
            }
            td.wide.faint { (subnets.collect::<Vec<_>>().join(", ")) }
            td { (link::services(services.iter().filter(|service| is_member(service, network)).map(|service| service.spec.name()).take(20))) }
        }
    } };
    html! { (table(&["Network", "~Subnet", "Services"], rows)) (more(networks.len(), MAX_ROWS, "network")) }
}

fn is_member(service: &Service, network: &Network) -> bool {
    let mut named = service.spec.task_template.iter().flat_map(|task| task.networks.iter().flatten());
    named.any(|attachment| attachment.target == network.id)
        || service.endpoint.virtual_ips.iter().any(|virtual_ip| virtual_ip.network_id == network.id)
}
