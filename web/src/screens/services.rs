//! `/services`: all services in one table, which other screens use for some of them.

use axum::Extension;
use maud::{Markup, html};
use skep_client::Client;
use skep_client::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use skep_model::history::{History, ServiceHistory};
use skep_model::routes::HttpRoute;
use skep_model::service::{Port, Service};

use crate::error::{Result, optional};
use crate::metrics::MetricsSource;
use crate::queries::STACK_LABEL;
use crate::view::chart::{self, Unit, sparkline};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{self, count, empty, more, nothing};
use crate::view::range;

pub(super) const MAX_ROWS: usize = 200;
const MAX_ADDRESSES: usize = 2;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
) -> Result<Screen> {
    let (report, services, routes, metrics) = tokio::join!(
        client.swarm().health(),
        client.services().list_briefly(),
        optional(client.routes().list()),
        source.get(range::recent()),
    );
    let (report, services) = (report?, services?);
    let health = Health::new(&report);
    let content = html! {
        (health.list(|condition| condition.object.kind == skep_model::conditions::SubjectKind::Service))
        @if services.is_empty() {
            (empty("There is no service yet. Start one:", "skep service create --name web --publish 8080:80 nginx"))
        } @else {
            (table(services.iter().collect(), MAX_ROWS, &health, &routes.unwrap_or_default(), metrics.history()))
            (metrics.remarks())
        }
    };
    Ok(Screen::new(Section::Services, "Services", content)
        .summary(html! { span { (count(services.len(), "service")) } })
        .buttons(link::deploy()))
}

pub(super) fn stack_of(service: &Service) -> Option<&str> {
    service.spec.label(STACK_LABEL)
}

/// Services with a problem come first.
pub(super) fn table(
    services: Vec<&Service>,
    max_rows: usize,
    health: &Health<'_>,
    routes: &[HttpRoute],
    history: Option<&History>,
) -> Markup {
    let mut sorted: Vec<_> = services.into_iter().map(|service| (health.of_service(service), service)).collect();
    sorted.sort_by_key(|(state, service)| (state.0.min(parts::Tone::Busy), service.spec.name()));
    let rows = html! { @for (state, service) in sorted.iter().take(max_rows) {
        @let name = service.spec.name();
        @let used = chart::sum(history, [name]);
        tr id=(Place::Service(name).anchor()) {
            th scope="row" { (link::service(name)) small.wide { (service.spec.image_name()) } }
            td { (state) }
            td.wide { (addresses(&[service], routes)) }
            td.number { (task_count(&[service])) }
            (traffic(&[service], routes, &used))
            td.number.wide { (sparkline(Unit::Percent, &used.cpu)) }
            td.number.wide { (Unit::Memory.current(&used.memory)) }
            td.number.wide.faint { (parts::ago(&service.updated_at)) }
        }
    } };
    html! {
        (parts::table(&["Service", "State", "~Address", "Tasks#", "~Requests#", "Errors#", "~CPU#", "~Memory#", "~Changed#"], rows))
        (more(sorted.len(), max_rows, "service"))
    }
}

/// The tasks that run, and those that should. Jobs are left out.
pub(super) fn task_count(services: &[&Service]) -> Markup {
    let lasting = services.iter().filter(|service| !service.spec.mode().is_job());
    let numbers = lasting.filter_map(|service| {
        service.service_status.as_ref()?.running_tasks.zip(service.service_status.as_ref()?.desired_tasks)
    });
    match numbers.reduce(|sum, one| (sum.0 + one.0, sum.1 + one.1)) {
        Some((running, wanted)) => html! { (running) span.faint { "/" (wanted) } },
        None => nothing(),
    }
}

/// The cells with the requests and errors of some services. Routers count only those for host names.
pub(super) fn traffic(services: &[&Service], routes: &[HttpRoute], used: &ServiceHistory) -> Markup {
    let has_route = routes.iter().any(|route| services.iter().any(|own| own.id == route.service_id));
    let rate = |series| if has_route { Unit::PerSecond.current(series) } else { nothing() };
    let has_errors = has_route && used.errors.current() > Some(0.0);
    html! {
        td.number.wide { (rate(&used.requests)) }
        td.number.errors[has_errors] { @if has_errors { (parts::Tone::Warning.mark()) " " } (rate(&used.errors)) }
    }
}

/// The first host names and published ports of some services.
pub(super) fn addresses(services: &[&Service], routes: &[HttpRoute]) -> Markup {
    let own = routes
        .iter()
        .filter(|route| route.redirects_to.is_none() && services.iter().any(|own| own.id == route.service_id));
    let ports =
        services.iter().flat_map(|service| &service.endpoint.ports).map(|published| html! { (port(published)) });
    let all: Vec<_> = own.map(|route| link::site(&route.url)).chain(ports).collect();
    html! {
        @for (index, address) in all.iter().take(MAX_ADDRESSES).enumerate() { @if index > 0 { ", " } (address) }
        @if all.len() > MAX_ADDRESSES { span.faint { " +" (all.len() - MAX_ADDRESSES) } }
        @if all.is_empty() { (nothing()) }
    }
}

/// `:8080`, `:53/udp` or `10.0.0.1:8080`.
pub(super) fn port(port: &Port) -> String {
    let protocol = port
        .config
        .protocol
        .map(|protocol| protocol.to_string())
        .filter(|protocol| protocol != "tcp")
        .map(|protocol| format!("/{protocol}"));
    let number = port.config.published_port.map_or_else(|| "any".to_owned(), |number| number.to_string());
    format!("{}:{number}{}", port.host_ips.join(","), protocol.unwrap_or_default())
}
