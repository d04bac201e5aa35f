//! Joins the answers of the node to the rows of the three lists.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use skep_client::nodes::NodeExt;
use skep_client::services::{ContainerSpecExt, ServiceSpecExt};
use skep_client::tasks::TaskExt;
use skep_client::units::binary_size;
use skep_model::conditions::{Condition, Severity, SubjectKind};
use skep_model::docker::{Node, NodeState, TaskState};
use skep_model::history::NodeHistory;
use skep_model::service::Service;
use skep_model::task::Task;
use skep_model::usage::ContainerUsage;

use crate::logs::LogOrigin;
use crate::observed::{Inventory, NodeRole, Observed, Trends};

/// One of the lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tab {
    /// Services and jobs.
    Services,
    /// Tasks, and the containers that belong to none.
    Tasks,
    /// Nodes.
    Nodes,
}

/// The order of a list. Metrics are sorted from the highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortKey {
    /// CPU time.
    Cpu,
    /// Used memory.
    Memory,
    /// Received and sent bytes together.
    Network,
    /// Sorts by name.
    Name,
}

/// How much attention a state needs. Each has a symbol and a colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mark {
    Good,
    #[default]
    Neutral,
    Warning,
    Bad,
}

impl From<Severity> for Mark {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Notice => Self::Neutral,
            Severity::Warning => Self::Warning,
            Severity::Critical => Self::Bad,
        }
    }
}

/// One object. What is not measured is `None`. Its texts come from other nodes, and may have control characters.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListRow {
    /// Identifies the row from one answer to the next.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) mark: Mark,
    pub(crate) state: String,
    /// A sentence about the object: what is wrong, or else what it is.
    pub(crate) detail: String,
    /// Of a service or node: how many tasks run.
    pub(crate) count: String,
    /// Of a task: the name of its service.
    pub(crate) service: String,
    /// Of a task: the name and the id of its node.
    pub(crate) node: String,
    pub(crate) node_id: String,
    /// Percent of one CPU.
    pub(crate) cpu: Option<f64>,
    /// Bytes.
    pub(crate) memory: Option<f64>,
    /// Received and sent bytes per second.
    pub(crate) network: Option<f64>,
    /// Of a service with a host name: requests per second.
    pub(crate) requests: Option<f64>,
    /// Of those requests: the ones with a status from 500.
    pub(crate) errors: Option<f64>,
    /// Of a node: the used percent of the disk.
    pub(crate) disk: Option<f64>,
    /// Of a node: the CPU and the memory at which its graphs are full.
    pub(crate) capacity: Option<(f32, f32)>,
    pub(crate) trends: Trends,
    pub(crate) log: Option<LogOrigin>,
    /// Of a task that runs: its container, as the API accepts it.
    pub(crate) container: Option<String>,
}

impl ListRow {
    fn add_usage(&mut self, used: &ContainerUsage, observed: &Observed) {
        *self.cpu.get_or_insert(0.0) += used.cpu_percent;
        *self.memory.get_or_insert(0.0) += used.memory as f64;
        *self.network.get_or_insert(0.0) += used.received as f64 + used.sent as f64;
        if let Some(trends) = observed.trends.current().and_then(|trends| trends.get(&used.id)) {
            self.trends.add(trends);
        }
    }

    fn set_state(&mut self, mark: Mark, state: impl ToString) {
        (self.mark, self.state) = (mark, state.to_string());
    }

    fn set_condition(&mut self, condition: &Condition) {
        self.set_state(condition.severity.into(), condition.kind.to_string().replace('-', " "));
        self.detail.clone_from(&condition.message);
    }
}

/// All rows of a list, in no order.
pub(crate) fn of_tab(observed: &Observed, tab: Tab) -> Vec<ListRow> {
    match tab {
        Tab::Services => services(observed),
        Tab::Tasks => tasks(observed),
        Tab::Nodes => nodes(observed),
    }
}

pub(crate) fn sort(rows: &mut [ListRow], key: SortKey) {
    let metric = |row: &ListRow| match key {
        SortKey::Cpu => row.cpu.unwrap_or(-1.0),
        SortKey::Memory => row.memory.unwrap_or(-1.0),
        SortKey::Network => row.network.unwrap_or(-1.0),
        SortKey::Name => 0.0,
    };
    // `web.2` comes before `web.10`.
    rows.sort_by_cached_key(|row| {
        let stem = row.name.trim_end_matches(|character: char| character.is_ascii_digit());
        (stem.to_owned(), row.name[stem.len()..].parse::<u64>().ok(), row.id.clone())
    });
    // What has failed has no metrics, and would be below the screen.
    let is_first = |row: &ListRow| key != SortKey::Name && row.mark == Mark::Bad;
    rows.sort_by(|a, b| is_first(b).cmp(&is_first(a)).then(metric(b).total_cmp(&metric(a))));
}

/// The first among the worst conditions of each object, by its id.
fn worst_conditions(observed: &Observed, kind: SubjectKind) -> HashMap<&str, &Condition> {
    let all = observed.health.value.iter().flat_map(|report| &report.conditions);
    let mut conditions: Vec<_> = all.filter(|condition| condition.object.kind == kind).collect();
    conditions.sort_by_key(|condition| Reverse(condition.severity));
    conditions.into_iter().rev().map(|condition| (condition.object.id.as_str(), condition)).collect()
}

/// The containers by the value of `key`.
fn grouped<'a>(
    observed: &'a Observed,
    key: impl Fn(&'a ContainerUsage) -> Option<&'a str>,
) -> BTreeMap<&'a str, Vec<&'a ContainerUsage>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for used in &observed.usage.value.containers {
        if let Some(key) = key(used) {
            groups.entry(key).or_default().push(used);
        }
    }
    groups
}

fn services(observed: &Observed) -> Vec<ListRow> {
    let containers = grouped(observed, |used| used.service.as_deref());
    let mut rows: Vec<ListRow> = if observed.role.value == NodeRole::Manager {
        let conditions = worst_conditions(observed, SubjectKind::Service);
        let report = observed.health.current().and_then(Option::as_deref);
        let is_complete = report.is_some_and(|report| report.current && report.omitted == 0);
        let row = |service: &Service| service_row(service, conditions.get(service.id.as_str()).copied(), is_complete);
        observed.inventory.value.services.iter().map(row).collect()
    } else {
        containers.iter().map(|(name, containers)| local_row(name, containers.len())).collect()
    };
    let history = observed.history.current().into_iter().flat_map(|history| &history.services);
    let history: HashMap<_, _> = history.map(|past| (past.name.as_str(), past)).collect();
    for row in &mut rows {
        containers.get(row.name.as_str()).into_iter().flatten().for_each(|used| row.add_usage(used, observed));
        if let Some(past) = history.get(row.name.as_str()) {
            row.trends = Trends::of_history(&past.cpu, &past.memory, &past.received, &past.sent);
            let has_requests = past.requests.values().any(|requests| requests > 0.0);
            row.requests = past.requests.current().filter(|_| has_requests).map(f64::from);
            row.errors = row.requests.map(|_| past.errors.current().unwrap_or(0.0).into());
        }
    }
    rows
}

/// `is_complete`: an object without a condition is healthy.
fn service_row(service: &Service, condition: Option<&Condition>, is_complete: bool) -> ListRow {
    let status = service.service_status.clone().unwrap_or_default();
    let [running, desired] = [status.running_tasks, status.desired_tasks].map(Option::unwrap_or_default);
    let is_job = service.spec.mode().is_job();
    let mut row = ListRow {
        id: service.id.clone(),
        name: service.spec.name().to_owned(),
        detail: format!("image {}", service.spec.image_name()),
        count: if is_job { running.to_string() } else { format!("{running}/{desired}") },
        log: Some(LogOrigin::Service(service.id.clone())),
        ..ListRow::default()
    };
    match condition {
        Some(condition) => row.set_condition(condition),
        None if !is_complete => row.set_state(Mark::Neutral, "unknown"),
        None if is_job => row.set_state(Mark::Neutral, "job"),
        None if desired == 0 => row.set_state(Mark::Neutral, "stopped"),
        None => row.set_state(Mark::Good, "healthy"),
    }
    row
}

/// A service or node of which only the running containers are known.
fn local_row(name: &str, containers: usize) -> ListRow {
    let (id, name, count) = (name.to_owned(), name.to_owned(), containers.to_string());
    ListRow { id, name, count, mark: Mark::Good, state: "running".to_owned(), ..ListRow::default() }
}

fn tasks(observed: &Observed) -> Vec<ListRow> {
    let inventory = &observed.inventory.value;
    let services: HashMap<_, _> =
        inventory.services.iter().map(|service| (service.id.as_str(), service.spec.name())).collect();
    let nodes: HashMap<_, _> = inventory.nodes.iter().map(|node| (node.id(), node.hostname())).collect();
    let mut containers: HashMap<_, _> =
        observed.usage.value.containers.iter().map(|container| (container.id.as_str(), container)).collect();
    let mut by_age: Vec<_> = inventory.tasks.iter().collect();
    by_age.sort_by_key(|task| &task.created_at);
    let newest: BTreeMap<_, _> = by_age.iter().map(|task| ((&task.service_id, task.slot()), &task.id)).collect();
    let absent: Vec<_> = absent_nodes(inventory).map(NodeExt::id).collect();
    let mut rows = Vec::new();
    for task in by_age {
        let used = container_id(task).and_then(|id| containers.remove(id));
        let is_newest = newest.get(&(&task.service_id, task.slot())) == Some(&&task.id);
        let is_retired = matches!(task.desired_state, TaskState::SHUTDOWN | TaskState::REMOVE);
        if used.is_some() || (is_newest && (!is_retired || task_mark(task) == Mark::Bad)) {
            let service = services.get(task.service_id.as_str()).copied().unwrap_or(&task.service_id);
            let mut row = task_row(task, service, nodes.get(task.node_id.as_str()).copied().unwrap_or_default());
            if matches!(row.mark, Mark::Good | Mark::Warning) && absent.contains(&task.node_id.as_str()) {
                row.set_state(Mark::Warning, "unknown");
            }
            used.into_iter().for_each(|used| row.add_usage(used, observed));
            rows.push(row);
        }
    }
    let node_ids: HashMap<_, _> = nodes.iter().map(|(id, name)| (*name, *id)).collect();
    for used in containers.into_values() {
        let mut row = container_row(used);
        row.node_id = node_ids.get(row.node.as_str()).copied().unwrap_or(&row.node).to_owned();
        row.add_usage(used, observed);
        rows.push(row);
    }
    rows
}

/// The nodes that do not answer. Their tasks have the state that was last reported.
pub(crate) fn absent_nodes(inventory: &Inventory) -> impl Iterator<Item = &Node> {
    inventory.nodes.iter().filter(|node| matches!(node.state(), NodeState::DOWN | NodeState::DISCONNECTED))
}

fn container_id(task: &Task) -> Option<&str> {
    task.status.container_status.as_ref()?.container_id.as_deref()
}

fn task_mark(task: &Task) -> Mark {
    use TaskState as S;
    match task.status.state {
        S::RUNNING => Mark::Good,
        S::FAILED | S::REJECTED | S::ORPHANED => Mark::Bad,
        S::COMPLETE | S::SHUTDOWN | S::REMOVE => Mark::Neutral,
        S::NEW | S::ALLOCATED | S::PENDING | S::ASSIGNED | S::ACCEPTED | S::PREPARING | S::READY | S::STARTING => {
            Mark::Warning
        }
    }
}

/// `web.1`; for a global service `web.n2`.
pub(crate) fn task_name(task: &Task, service: &str, node: &str) -> String {
    if task.slot == 0 && !node.is_empty() { format!("{service}.{node}") } else { task.slot_name(service) }
}

fn task_row(task: &Task, service: &str, node: &str) -> ListRow {
    let error = &task.status.err;
    let has_process = matches!(task.status.state, TaskState::STARTING | TaskState::RUNNING);
    ListRow {
        id: task.id.clone(),
        name: task_name(task, service, node),
        mark: task_mark(task),
        state: task.status.state.to_string(),
        detail: if error.is_empty() { format!("image {}", task.spec.image_name()) } else { error.clone() },
        service: service.to_owned(),
        node: node.to_owned(),
        node_id: task.node_id.clone(),
        log: Some(LogOrigin::Task(task.id.clone())),
        container: container_id(task).filter(|_| has_process).map(str::to_owned),
        ..ListRow::default()
    }
}

fn container_row(used: &ContainerUsage) -> ListRow {
    let container = used.node.as_ref().map_or_else(|| used.id.clone(), |node| format!("{node}/{}", used.id));
    // The name of a task's container ends with the id of the task.
    let slot = used.name.rsplit_once('.').filter(|_| used.service.is_some()).map(|(slot, _)| slot);
    ListRow {
        id: used.id.clone(),
        name: slot.unwrap_or(&used.name).to_owned(),
        mark: Mark::Good,
        state: TaskState::RUNNING.to_string(),
        detail: format!("image {}", used.image.split('@').next().unwrap_or_default()),
        service: used.service.clone().unwrap_or_default(),
        node: used.node.clone().unwrap_or_default(),
        log: Some(LogOrigin::Container(container.clone())),
        container: Some(container),
        ..ListRow::default()
    }
}

fn nodes(observed: &Observed) -> Vec<ListRow> {
    let history = observed.history.current();
    let measured = |mut row: ListRow, containers: &[&ContainerUsage], past: Option<&NodeHistory>| {
        row.count = containers.len().to_string();
        match past {
            Some(past) => set_machine(&mut row, past),
            None if history.is_none() => containers.iter().for_each(|used| row.add_usage(used, observed)),
            None => {}
        }
        row
    };
    let mut machines = history.into_iter().flat_map(|history| &history.nodes);
    if observed.role.value != NodeRole::Manager {
        let (past, containers) = (machines.next(), Vec::from_iter(&observed.usage.value.containers));
        let row = ListRow { id: String::new(), ..local_row(past.map_or("this node", |past| &past.name), 0) };
        return vec![measured(row, &containers, past)];
    }
    let machines: HashMap<_, _> = machines.map(|past| (past.id.as_str(), past)).collect();
    let containers = grouped(observed, |used| used.node.as_deref());
    let conditions = worst_conditions(observed, SubjectKind::Node);
    let row = |node: &Node| {
        let own = containers.get(node.id()).or_else(|| containers.get(node.hostname()));
        let row = node_row(node, conditions.get(node.id()).copied());
        measured(row, own.map_or(&[], Vec::as_slice), machines.get(node.id()).copied())
    };
    observed.inventory.value.nodes.iter().map(row).collect()
}

fn node_row(node: &Node, condition: Option<&Condition>) -> ListRow {
    let role = if node.is_leader() { "leader".to_owned() } else { node.role().to_string() };
    let resources = node.description.as_ref().and_then(|description| description.resources.clone()).unwrap_or_default();
    let cpus = resources.nano_cpus.unwrap_or(0) as f64 / 1e9;
    let memory = binary_size(resources.memory_bytes.unwrap_or(0) as f64);
    let mut row = ListRow {
        id: node.id().to_owned(),
        name: if node.hostname().is_empty() { node.id() } else { node.hostname() }.to_owned(),
        detail: format!("{role} at {}; CPUs: {cpus}; memory for tasks: {memory}", node.address()),
        ..ListRow::default()
    };
    match (condition, node.state()) {
        (Some(condition), _) => row.set_condition(condition),
        (None, state @ NodeState::READY) => row.set_state(Mark::Good, state),
        (None, state @ NodeState::DOWN) => row.set_state(Mark::Bad, state),
        (None, state @ (NodeState::UNKNOWN | NodeState::DISCONNECTED)) => row.set_state(Mark::Warning, state),
    }
    row
}

/// Sets the metrics of the whole machine.
fn set_machine(row: &mut ListRow, past: &NodeHistory) {
    row.trends = Trends::of_history(&past.cpu, &past.memory, &past.received, &past.sent);
    row.cpu = row.trends.cpu.current().map(f64::from);
    row.memory = row.trends.memory.current().map(f64::from);
    row.network = row.trends.network.current().map(f64::from);
    let disk = past.disk.current().filter(|_| past.disk_total > 0.0);
    row.disk = disk.map(|used| f64::from(used / past.disk_total * 100.0));
    row.capacity = Some((past.cpus * 100.0, past.memory_total));
}
