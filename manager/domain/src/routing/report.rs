//! Whether the routes of a service work. Lists, conditions and the results of deployments all use this one answer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{HTTP_PORT, HostName, HttpAddress, ROUTER};
use skep_proto::id::NodeFactsId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    CertificateSource, ConditionKind, Node, NodeState, RouteView, Routing, Service, ServiceProgress, Severity,
    node_fault,
};
use skep_state::State;

use super::secrets::{self, OwnCertificate};
use super::table::{AppliedRoutes, RouteTable, RoutedService, Signer, routers, runs_router, unattended_routers};
use super::{certificates, claims, record};
use crate::nodes::{has_left, is_unreachable, node_state};
use crate::round::inputs::Inputs;
use crate::verification::is_available;

/// How long a first certificate, or the confirmation of a ready node, may take before its absence is a problem.
const FIRST_CERTIFICATE_TIMEOUT: Duration = Duration::from_mins(2);
/// A user is told this long before an own certificate expires.
const EXPIRY_WARNING: Duration = Duration::from_hours(14 * 24);
/// The most addresses and problems of a service that are named.
const MAX_NAMED: usize = 10;

/// Something that keeps requests from a service, now or soon.
#[derive(Debug, Clone)]
pub struct RouteProblem {
    /// The condition that reports the problem.
    pub kind: ConditionKind,
    /// A notice: a first certificate is on its way.
    pub severity: Severity,
    /// A sentence that names the service.
    pub message: String,
    /// What the user can do next.
    pub hint: String,
}

impl RouteProblem {
    fn critical(service: &Service, kind: ConditionKind, predicate: &str, hint: String) -> Self {
        Self { kind, severity: Severity::Critical, message: format!("service {} {predicate}", service.name()), hint }
    }
}

/// The certificate of a host name.
#[derive(Default)]
struct HostStatus {
    source: CertificateSource,
    issuer: String,
    expires: Option<UnixTime>,
    next_order: Option<UnixTime>,
    /// Of the last order.
    error: String,
    /// Whether an order is due, and has not failed with both challenges.
    is_hopeful: bool,
}

/// The routes of a cluster at one time.
pub struct RouteReport<'a> {
    state: &'a State,
    now: UnixTime,
    /// The routes that the report is about.
    pub table: RouteTable,
    routing: Arc<Routing>,
    /// The first node whose router does not serve, with the reason.
    broken_router: Option<(&'a Node, String)>,
}

impl<'a> RouteReport<'a> {
    /// Reads the routes, and the state of the routers that serve them.
    pub fn new(state: &'a State, now: UnixTime) -> Self {
        let fault_of = |node: &'a Arc<Node>| {
            state.node_facts(NodeFactsId::new(&node.id))?.faults.iter().find_map(|fault| match &fault.kind {
                Some(node_fault::Kind::Router(fault)) => Some((&**node, fault.error.clone())),
                _ => None,
            })
        };
        let broken_router = routers(state).find_map(fault_of);
        Self { state, now, table: RouteTable::of(state), routing: record::stored(state), broken_router }
    }

    /// The problems of a service, the worst first.
    pub fn problems(&self, routed: &RoutedService) -> Vec<RouteProblem> {
        let hosts: BTreeSet<HostName> = routed.http.addresses().map(|address| address.host).collect();
        let mut problems = self.of_service(routed);
        problems.extend(routed.http.addresses().filter_map(|address| self.of_address(&routed.service, &address)));
        problems.extend(hosts.iter().filter_map(|host| self.of_certificate(routed, host, &self.status(host))));
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        problems.truncate(MAX_NAMED);
        problems
    }

    /// What keeps the routes of a service from working after a change. `None`: certificates or routers need more time.
    ///
    /// `since`: the time before does not count.
    pub fn outcome(&self, routed: &RoutedService, applied: AppliedRoutes, since: UnixTime) -> Option<Vec<String>> {
        let (version, name) = (self.version(routed), routed.service.name());
        let mut found = self.problems(routed);
        found.retain(|problem| problem.severity != Severity::Warning);
        // The end of a long update changes the service too.
        let since = since.max(routed.service.meta().updated_at());
        let stored = routed.http.secrets().filter_map(|secret| secrets::named(self.state, secret).ok());
        let changed = stored.map(|secret| secret.meta().updated_at()).fold(since, Ord::max);
        let may_wait = self.now < changed + FIRST_CERTIFICATE_TIMEOUT;
        if may_wait && found.first().map_or(applied.ready < version, |worst| worst.severity == Severity::Notice) {
            return None;
        }
        let with_hint = |problem: RouteProblem| format!("{}; {}", problem.message, problem.hint);
        let mut problems: Vec<String> = found.into_iter().map(with_hint).collect();
        if problems.is_empty() && applied.ready < version {
            problems.push(format!("the routes of service {name} are not yet active on all nodes"));
        }
        if applied.unattended < version {
            problems.extend(self.of_unattended_router(&routed.service).map(with_hint));
        }
        Some(problems)
    }

    /// A warning: the node has a condition of its own, and its router is right as long as the service does not change.
    pub fn of_unattended_router(&self, service: &Service) -> Option<RouteProblem> {
        let node = unattended_routers(self.state).next()?.name();
        let predicate = format!("may have stale routes on node {node}: its daemon is unreachable");
        let hint = format!(
            "start that daemon, or if no client uses {node}: skep node update --label-add {ROUTER}=false {node}"
        );
        let problem = RouteProblem::critical(service, ConditionKind::RouterError, &predicate, hint);
        Some(RouteProblem { severity: Severity::Warning, ..problem })
    }

    /// The log index of the last change that routers need for a service.
    fn version(&self, RoutedService { service, http }: &RoutedService) -> u64 {
        let signed = http.addresses().map(|address| certificates::record(self.state, &address.host).meta().version);
        let stored = http.secrets().filter_map(|name| Some(secrets::named(self.state, name).ok()?.meta().version));
        signed.chain(stored).fold(service.meta().version, u64::max)
    }

    /// The problems that affect all addresses of a service.
    fn of_service(&self, RoutedService { service, http }: &RoutedService) -> Vec<RouteProblem> {
        let mut problems = Vec::new();
        let mut add =
            |kind, predicate: String, hint| problems.push(RouteProblem::critical(service, kind, &predicate, hint));
        if http.routes.is_empty() {
            return problems;
        }
        if let Some((node, error)) = &self.broken_router {
            let hint = format!("fix that, or: skep node update --label-add {ROUTER}=false {}", node.name());
            add(ConditionKind::RouterError, format!("is unreachable through node {}: {error}", node.name()), hint);
        } else if routers(self.state).next().is_none() {
            let hint = format!("skep node update --label-add {ROUTER}=true NODE");
            add(
                ConditionKind::RouterError,
                "is unreachable by host name: no ready node runs a router".to_owned(),
                hint,
            );
        }
        for name in http.secrets() {
            let error = match secrets::named(self.state, name) {
                Ok(secret) => claims::check_content(http, name, &secret.spec().data).err(),
                Err(why) => Some(claims::ClaimError::Secret { name: name.to_owned(), why }),
            };
            if let Some(error) = error {
                add(
                    ConditionKind::Misconfigured,
                    format!("has a misconfigured route: {error}"),
                    "fix the secret".to_owned(),
                );
            }
        }
        if let Some(name) = http.forward_auth.as_ref().map(|verifier| &verifier.service) {
            let predicate = |why| format!("rejects all requests: its forward-auth service {name} {why}");
            match self.table.services.get(name) {
                None => {
                    let hint = format!("use the full name of that service, and give it the label {HTTP_PORT}");
                    add(ConditionKind::Misconfigured, predicate("is not known to the routers"), hint);
                }
                Some(verifier) if self.ready_tasks(&verifier.service) == 0 => {
                    add(ConditionKind::Failed, predicate("has no ready task"), format!("skep status {name}"));
                }
                Some(_) => {}
            }
        }
        problems
    }

    fn of_address(&self, service: &Service, address: &HttpAddress) -> Option<RouteProblem> {
        let predicate = format!(
            "has a route conflict: {address} is routed to service {}",
            self.table.rival(address, service)?.name()
        );
        let hint = "remove the name from one of them".to_owned();
        Some(RouteProblem::critical(service, ConditionKind::Misconfigured, &predicate, hint))
    }

    fn of_certificate(&self, routed: &RoutedService, host: &HostName, status: &HostStatus) -> Option<RouteProblem> {
        let (service, is_own) = (&routed.service, status.source == CertificateSource::Secret);
        let is_new = self.now.since(UnixTime::from_ns(service.revision_ns)) < FIRST_CERTIFICATE_TIMEOUT;
        let because = if status.error.is_empty() { String::new() } else { format!(": {}", status.error) };
        let (kind, severity, predicate) = match status.expires.map(|expires| expires.since(self.now)) {
            _ if !routed.http.tls => return None,
            // The secret has a problem of its own.
            None if is_own => return None,
            None | Some(Duration::ZERO) if status.is_hopeful && is_new => {
                (ConditionKind::NoCertificate, Severity::Notice, format!("is waiting for a certificate for {host}"))
            }
            None => {
                (ConditionKind::NoCertificate, Severity::Critical, format!("has no certificate for {host}{because}"))
            }
            Some(Duration::ZERO) => (
                ConditionKind::CertificateExpired,
                Severity::Critical,
                format!("has an expired certificate for {host}{because}"),
            ),
            Some(left) if (is_own && left < EXPIRY_WARNING) || !(because.is_empty() || status.is_hopeful) => {
                let days = left.as_secs().div_ceil(Duration::from_hours(24).as_secs());
                let predicate =
                    format!("has a certificate for {host} that expires within {days} d and was not renewed{because}");
                (ConditionKind::CertificateExpires, Severity::Warning, predicate)
            }
            Some(_) => return None,
        };
        let hint = match severity {
            Severity::Notice => "skep route ls".to_owned(),
            _ if is_own => format!("skep secret update {} FILE", status.issuer),
            _ => format!("it will be retried; to retry now: skep route renew {host}"),
        };
        Some(RouteProblem { severity, ..RouteProblem::critical(service, kind, &predicate, hint) })
    }

    fn status(&self, host: &HostName) -> HostStatus {
        let signer = self.table.hosts.get(host).unwrap_or(&Signer::Nobody);
        let source = match signer {
            Signer::Nobody => return HostStatus::default(),
            Signer::Secret(name) => {
                let own =
                    secrets::named(self.state, name).and_then(|secret| OwnCertificate::parse(&secret.spec().data));
                let (source, expires) = (CertificateSource::Secret, own.ok().map(|own| own.expires));
                return HostStatus { source, issuer: name.clone(), expires, ..HostStatus::default() };
            }
            Signer::LocalCa => CertificateSource::Local,
            Signer::Acme => CertificateSource::Acme,
        };
        let record = certificates::record(self.state, host);
        let history = certificates::history(&record, &self.routing);
        let next_order = certificates::next_order(&record, signer, &self.routing);
        let is_fresh = history.failures < 2 || history.acme_version != self.routing.acme_version;
        HostStatus {
            source,
            issuer: record.signed.as_ref().map(|signed| signed.directory.clone()).unwrap_or_default(),
            expires: record.signed.as_ref().map(|signed| UnixTime::from_ns(signed.expires_ns)),
            next_order,
            error: history.error,
            is_hopeful: is_fresh && next_order.is_some_and(|at| at <= self.now),
        }
    }

    fn ready_tasks(&self, service: &Service) -> u64 {
        let tasks = self.state.tasks_of_service(service.id());
        tasks
            .filter(|task| task.http_port.is_some() && is_available(self.state, task) && !task.has_failed_check())
            .count() as u64
    }

    fn rows(&self, routed: &RoutedService) -> Vec<RouteView> {
        let RoutedService { service, http } = routed;
        let (mut common, ready_tasks) = (self.of_service(routed), self.ready_tasks(service));
        common.extend(self.of_unattended_router(service));
        let row = |(position, address): (usize, HttpAddress)| {
            let status = if http.tls { self.status(&address.host) } else { HostStatus::default() };
            let own = [self.of_address(service, &address), self.of_certificate(routed, &address.host, &status)];
            let problems =
                common.iter().chain(own.iter().flatten()).filter(|problem| problem.severity > Severity::Notice);
            let target = http.routes.first().filter(|_| position >= http.routes.len());
            RouteView {
                url: http.url(&address),
                host: address.host.to_string(),
                redirects_to: target.map(|first| http.url(&first.host.clone().into())).unwrap_or_default(),
                service_id: service.id.clone(),
                service: service.name().to_owned(),
                stack: service.spec().annotations().stack().unwrap_or_default().to_owned(),
                ready_tasks,
                source: status.source.into(),
                issuer: status.issuer,
                expires_ns: status.expires.map_or(0, UnixTime::as_ns),
                renew_ns: status.next_order.map_or(0, |at| at.max(self.now).as_ns()),
                ordering: status.next_order.is_some_and(|at| at <= self.now),
                problems: problems.map(|problem| problem.message.clone()).collect(),
            }
        };
        http.addresses().enumerate().map(row).collect()
    }
}

/// All routes, by host name.
pub fn list(state: &State, now: UnixTime) -> Vec<RouteView> {
    let report = RouteReport::new(state, now);
    let mut rows: Vec<RouteView> = report.table.services.values().flat_map(|routed| report.rows(routed)).collect();
    rows.sort_by(|a, b| (&a.host, &a.url).cmp(&(&b.host, &b.url)));
    rows
}

/// The first URLs of a service.
pub fn urls(state: &State, service: &Service) -> Vec<String> {
    let http = state.settings(service).http.clone();
    http.iter().flat_map(|http| http.routes.iter().take(MAX_NAMED).map(|route| http.url(route))).collect()
}

/// What keeps the routes of an unchanged stack from working. A deployment may have ended with these problems before.
pub fn problems_of_stack(state: &State, stack: &str, inputs: &Inputs, now: UnixTime) -> Vec<String> {
    let (report, applied) = (RouteReport::new(state, now), AppliedRoutes::of(state, inputs));
    let own =
        report.table.services.values().filter(|routed| routed.service.spec().annotations().stack() == Some(stack));
    own.filter_map(|routed| report.outcome(routed, applied, elected_at(inputs, now)))
        .flatten()
        .take(MAX_NAMED)
        .collect()
}

fn elected_at(inputs: &Inputs, now: UnixTime) -> UnixTime {
    now - inputs.now.since(inputs.elected_at)
}

/// Adds the routes to the progress of a service: it has converged only when they work.
pub fn add_to_progress(
    state: &State,
    service: &Service,
    inputs: &Inputs,
    now: UnixTime,
    progress: &mut ServiceProgress,
) {
    if state.settings(service).http.is_none() {
        return;
    }
    let report = RouteReport::new(state, now);
    let Some(routed) = report.table.services.get(service.name()) else { return };
    let outcome = report.outcome(routed, AppliedRoutes::of(state, inputs), elected_at(inputs, now));
    progress.routes_pending = outcome.is_none();
    progress.routes_problem = outcome.into_iter().flatten().next().unwrap_or_default();
    progress.routes_warning = stale_router_warning(state).unwrap_or_default();
    if !progress.converged || progress.wanted == 0 {
        return;
    }
    progress.stopped.clone_from(&progress.routes_problem);
    progress.converged = !progress.routes_pending && progress.stopped.is_empty();
    if progress.converged {
        progress.urls = urls(state, service);
    }
}

/// Names a router that does not get a change. Managers can't tell a dead node from one that clients still reach.
pub fn stale_router_warning(state: &State) -> Option<String> {
    let cause = if let Some(node) = unattended_routers(state).next() {
        format!("the daemon of node {} is unreachable, so", node.name())
    } else {
        let is_silent = |node: &Node| is_unreachable(node) || node_state(node) == NodeState::Disconnected;
        let node = state.nodes().find(|node| is_silent(node) && !has_left(node) && runs_router(state, node))?;
        format!("node {} is unreachable; if it is only cut off from the managers,", node.name())
    };
    Some(format!("{cause} its router serves stale routes"))
}

/// Names a router that keeps the host names of a service after its removal.
pub fn removal_warning(state: &State, service: &Service) -> Option<String> {
    service.spec().http().and_then(|_| stale_router_warning(state))
}
