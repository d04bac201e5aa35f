//! What only managers report: consensus, planner, and the state of the whole swarm.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::services::counts::count_tasks;
use skep_domain::text::kind_name;
use skep_proto::time::UnixTime;
use skep_proto::v1::{CertificateSource, HealthReport, NodeState, Severity};
use skep_state::State;

use super::families::Families;

/// What a manager knows.
#[derive(Debug, Clone, Default)]
pub struct ManagerMetrics {
    /// Its copy of the swarm's state.
    pub state: Arc<State>,
    /// The log index of that copy.
    pub applied_index: u64,
    /// The Raft term.
    pub term: u64,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// Whether it leads.
    pub is_leader: bool,
    /// The managers with a vote.
    pub voters: usize,
    /// The plans that it has computed as the leader.
    pub plans: u64,
    /// The time for these plans.
    pub planning: Duration,
    /// The actions in these plans.
    pub planned_actions: u64,
    /// The conditions of the swarm. `None`: they could not be derived.
    pub health: Option<HealthReport>,
}

pub(super) fn add(families: &mut Families, manager: &ManagerMetrics, now: UnixTime) {
    for (name, help, value) in [
        ("swarm_manager_leader", "1 if this manager leads", manager.is_leader.into()),
        ("skep_raft_has_leader", "1 if this manager knows a leader", manager.has_leader.into()),
        ("skep_raft_term", "The term, which rises with each election", manager.term as f64),
        ("skep_raft_applied_index", "The log index of this manager's state", manager.applied_index as f64),
        ("skep_raft_voters", "Managers with a vote", manager.voters as f64),
    ] {
        families.gauge(name, help).add(&[], value);
    }
    for (name, help, value) in [
        ("skep_planner_plans", "Plans that this manager has computed", manager.plans as f64),
        ("skep_planner_seconds", "Time for these plans", manager.planning.as_secs_f64()),
        ("skep_planner_actions", "Actions in these plans", manager.planned_actions as f64),
    ] {
        families.counter(name, help).add(&[], value);
    }
    objects(families, &manager.state);
    certificates_and_backups(families, &manager.state, now);
    if let Some(report) = &manager.health {
        conditions(families, report);
    }
}

/// The lower-case name of a value of an enum: `ready` for `NODE_STATE_READY`.
fn last_word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or_default().to_lowercase()
}

fn objects(families: &mut Families, state: &State) {
    let nodes = families.gauge("swarm_manager_nodes", "Nodes by state");
    for known in [NodeState::Unknown, NodeState::Down, NodeState::Ready, NodeState::Disconnected] {
        let count = state.nodes().filter(|node| node.status().state() == known).count();
        nodes.add(&[("state", &last_word(known.as_str_name()))], count as f64);
    }
    for service in state.services().filter(|service| !service.removing && !service.is_hidden()) {
        let labels = [("service", service.name()), ("stack", service.spec().annotations().stack().unwrap_or_default())];
        let tasks = count_tasks(state, service);
        families
            .gauge("skep_service_running_tasks", "Tasks that run and should run")
            .add(&labels, tasks.running as f64);
        families.gauge("skep_service_desired_tasks", "Tasks that should run").add(&labels, tasks.desired as f64);
    }
}

fn certificates_and_backups(families: &mut Families, state: &State, now: UnixTime) {
    let seconds = |ns| UnixTime::from_ns(ns).as_secs() as f64;
    let mut routes = skep_domain::routing::report::list(state, now);
    routes.retain(|route| route.source() != CertificateSource::None);
    routes.dedup_by(|a, b| a.host == b.host);
    for route in &routes {
        let help = "When the certificate of a host name expires; 0 while there is none";
        let labels = [("host", route.host.as_str()), ("source", &last_word(route.source().as_str_name()))];
        families.gauge("skep_certificate_expiry_timestamp_seconds", help).add(&labels, seconds(route.expires_ns));
    }
    for volume in skep_domain::volumes::list(state) {
        let Some(facts) = &volume.facts else { continue };
        let labels = [("node_id", volume.node_id.as_str()), ("node_name", &volume.hostname), ("volume", &volume.name)];
        if let Some(standby) = &volume.standby {
            let age = match standby.content_ns {
                _ if standby.is_current => 0.0,
                0 => f64::INFINITY,
                content_ns => seconds((now.as_ns() - content_ns).max(0)),
            };
            let help = "The age of a standby copy; 0 up to five seconds, and infinite without a complete one";
            families.gauge("skep_volume_standby_age_seconds", help).add(&labels, age);
        }
        if let Some(size) = facts.size_bytes {
            families.gauge("skep_volume_size_bytes", "The size of a volume, to a tenth").add(&labels, size as f64);
        }
        if volume.has_backup_plan || facts.backup_ns != 0 || facts.backup_failed {
            let help = "When the last good backup began; 0 if there was none";
            families.gauge("skep_backup_last_success_timestamp_seconds", help).add(&labels, seconds(facts.backup_ns));
            families
                .gauge("skep_backup_failed", "1 if the last backup has failed")
                .add(&labels, facts.backup_failed.into());
        }
    }
}

fn conditions(families: &mut Families, report: &HealthReport) {
    let is_healthy = report.conditions.iter().all(|condition| condition.severity() == Severity::Notice);
    families.gauge("skep_healthy", "1 if nothing is wrong or unknown").add(&[], is_healthy.into());
    for condition in &report.conditions {
        let subject = condition.subject.clone().unwrap_or_default();
        let labels = [
            ("kind", &*kind_name(condition.kind())),
            ("name", &subject.name),
            ("object", &last_word(subject.kind().as_str_name())),
            ("severity", &last_word(condition.severity().as_str_name())),
            ("stack", &subject.stack),
        ];
        families.gauge("skep_condition", "The conditions that `skep status` shows").add(&labels, 1.0);
    }
}
