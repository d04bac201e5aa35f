//! The objects that a command changed, for events and for clients that wait for changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::v1::{
    AccessToken, AuditEntry, Availability, Cluster, ClusterEvent, Config, EventAction, HostCertificate, ImageName,
    Network, Node, NodeFacts, NodeState, NotificationTarget, ObjectKind, Routing, Secret, Service, ServiceFailures,
    Stack, StackGrants, StackRevision, StackSource, Task, UpdateState, Volume, service_spec,
};

/// An object of any kind, shared with the tables.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "one variant a kind")]
pub enum Value {
    Cluster(Arc<Cluster>),
    Node(Arc<Node>),
    Service(Arc<Service>),
    Task(Arc<Task>),
    Network(Arc<Network>),
    Secret(Arc<Secret>),
    Config(Arc<Config>),
    Stack(Arc<Stack>),
    StackRevision(Arc<StackRevision>),
    Volume(Arc<Volume>),
    ImageName(Arc<ImageName>),
    Routing(Arc<Routing>),
    HostCertificate(Arc<HostCertificate>),
    AccessToken(Arc<AccessToken>),
    StackGrants(Arc<StackGrants>),
    AuditEntry(Arc<AuditEntry>),
    NotificationTarget(Arc<NotificationTarget>),
    StackSource(Arc<StackSource>),
    NodeFacts(Arc<NodeFacts>),
    ServiceFailures(Arc<ServiceFailures>),
}

impl Value {
    /// The stack of an object that has events. It decides who sees them, also after the removal of the object.
    fn stack(&self) -> Option<&str> {
        match self {
            Self::Service(service) => service.spec().annotations().stack(),
            Self::Network(network) => network.spec().annotations().stack(),
            Self::Secret(secret) => secret.spec().annotations().stack(),
            Self::Config(config) => config.spec().annotations().stack(),
            _ => None,
        }
    }

    /// Whether the object is being removed. Clients no longer see it, while its last tasks end.
    fn is_removing(&self) -> bool {
        match self {
            Self::Service(service) => service.removing,
            Self::Network(network) => network.removing,
            _ => false,
        }
    }
}

/// An object before and after a command.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The kind of the object.
    pub kind: ObjectKind,
    /// The id of the object.
    pub id: String,
    /// `None`: the command created the object.
    pub old: Option<Value>,
    /// `None`: the command removed the object.
    pub new: Option<Value>,
}

impl Change {
    /// The event for clients. Tasks, records and the cluster have none. The caller sets `at_ns` and `index`.
    pub fn event(&self) -> Option<ClusterEvent> {
        let visible = |value: &Option<Value>| value.as_ref().is_some_and(|value| !value.is_removing());
        let action = match (visible(&self.old), visible(&self.new)) {
            (false, true) => EventAction::Create,
            (true, true) => EventAction::Update,
            (true, false) => EventAction::Remove,
            (false, false) => return None,
        };
        if let (Some(Value::Network(old)), Some(Value::Network(new))) = (&self.old, &self.new)
            && action == EventAction::Update
            && without_allocation(old) == without_allocation(new)
        {
            return None;
        }
        // Clients do not see the former placements.
        if let (Some(Value::Service(old)), Some(Value::Service(new))) = (&self.old, &self.new)
            && action == EventAction::Update
            && old.former_placements != new.former_placements
            && (&old.spec, &old.update_status) == (&new.spec, &new.update_status)
        {
            return None;
        }
        let shown = self.new.as_ref().or(self.old.as_ref())?;
        let name = match shown {
            Value::Cluster(_)
            | Value::Task(_)
            | Value::Stack(_)
            | Value::StackRevision(_)
            | Value::Volume(_)
            | Value::ImageName(_)
            | Value::Routing(_)
            | Value::HostCertificate(_)
            | Value::AccessToken(_)
            | Value::StackGrants(_)
            | Value::AuditEntry(_)
            | Value::NotificationTarget(_)
            | Value::StackSource(_)
            | Value::NodeFacts(_)
            | Value::ServiceFailures(_) => return None,
            Value::Node(node) => node.description().hostname.as_str(),
            Value::Service(service) if service.is_hidden() => return None,
            Value::Service(service) => service.name(),
            Value::Network(network) => network.name(),
            Value::Secret(secret) => secret.name(),
            Value::Config(config) => config.name(),
        };
        let mut attributes = match (&self.old, &self.new) {
            (Some(Value::Node(old)), Some(Value::Node(new))) => differences(node_properties(old), node_properties(new)),
            (Some(Value::Service(old)), Some(Value::Service(new))) => {
                differences(service_properties(old), service_properties(new))
            }
            _ => BTreeMap::new(),
        };
        attributes.extend(shown.stack().map(|stack| (skep_proto::STACK_LABEL.to_owned(), stack.to_owned())));
        Some(ClusterEvent {
            at_ns: 0,
            index: 0,
            kind: self.kind.into(),
            action: action.into(),
            id: self.id.clone(),
            name: name.to_owned(),
            attributes,
        })
    }
}

/// The network without the allocator's position. Each new task moves it, which clients do not see.
pub(crate) fn without_allocation(network: &Network) -> Network {
    Network { meta: None, last_address: String::new(), ..network.clone() }
}

/// The attributes `NAME.old` and `NAME.new` for each changed property.
fn differences<const N: usize>(old: [(&str, String); N], new: [(&str, String); N]) -> BTreeMap<String, String> {
    old.into_iter()
        .zip(new)
        // As in Docker, a property that is cleared has no attributes.
        .filter(|((_, old), (_, new))| old != new && !new.is_empty())
        .flat_map(|((name, a), (_, b))| [(format!("{name}.old"), a), (format!("{name}.new"), b)])
        .filter(|(_, value)| !value.is_empty())
        .collect()
}

fn node_properties(node: &Node) -> [(&'static str, String); 3] {
    let state = match node.status().state() {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    };
    let availability = match node.spec().availability() {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    };
    [("state", state.into()), ("availability", availability.into()), ("role", node.spec().role().word().into())]
}

fn service_properties(service: &Service) -> [(&'static str, String); 3] {
    let replicas = match service.spec().mode {
        Some(service_spec::Mode::Replicated(r)) => r.replicas.to_string(),
        _ => String::new(),
    };
    let image = service.spec().task().container().image.as_str();
    let update = match service.update_status().state() {
        UpdateState::Unknown => "",
        UpdateState::Updating => "updating",
        UpdateState::Paused | UpdateState::Blocked => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rollback_started",
        UpdateState::RollbackPaused | UpdateState::RollbackBlocked => "rollback_paused",
        UpdateState::RollbackCompleted => "rollback_completed",
    };
    [("replicas", replicas), ("image", image.into()), ("updatestate", update.into())]
}
