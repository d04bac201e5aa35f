//! Removes objects that nothing refers to.

use skep_proto::id::{Id, NetworkId, NodeId, ServiceId};
use skep_proto::v1::{Meta, ObjectKind, ObjectRef, Refusal, RefusalReason, Task, TaskSpec, TaskState};

use super::{CommandContext, in_use, invalid, not_found, refuse};
use crate::change::{Change, Value};
use crate::tables::{Owner, State};

/// Advice for objects whose address is still in use.
const RETRY_HINT: &str = "try again once that has ended";

/// How long a task needs an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsePeriod {
    /// Until it has ended, as for a network.
    WhileRunning,
    /// As long as its node may start it, as for a secret.
    ToStart,
}

impl State {
    pub(super) fn remove(&mut self, now: CommandContext, reference: &ObjectRef) -> Result<Change, Refusal> {
        let (kind, id) = (reference.kind(), reference.id.as_str());
        let found = match kind {
            ObjectKind::Cluster => return Err(invalid(kind, id, "the cluster itself can't be removed")),
            ObjectKind::Node => self.node(Id::new(id)).map(|node| (node.meta, Value::Node(node))),
            ObjectKind::Service => self.service(Id::new(id)).map(|service| (service.meta, Value::Service(service))),
            ObjectKind::Task => self.task(Id::new(id)).map(|task| (task.meta, Value::Task(task))),
            ObjectKind::Network => self.network(Id::new(id)).map(|network| (network.meta, Value::Network(network))),
            ObjectKind::Secret => self.secret(Id::new(id)).map(|secret| (secret.meta, Value::Secret(secret))),
            ObjectKind::Config => self.config(Id::new(id)).map(|config| (config.meta, Value::Config(config))),
            ObjectKind::Stack
            | ObjectKind::StackRevision
            | ObjectKind::Volume
            | ObjectKind::ImageName
            | ObjectKind::Routing
            | ObjectKind::HostCertificate
            | ObjectKind::AccessToken
            | ObjectKind::StackGrants
            | ObjectKind::AuditEntry
            | ObjectKind::NotificationTarget
            | ObjectKind::StackSource
            | ObjectKind::NodeFacts
            | ObjectKind::ServiceFailures => self.record(kind, id),
        };
        let (meta, old) = found.ok_or_else(|| not_found(kind, id))?;
        let version = meta.map_or(0, |meta: Meta| meta.version);
        if reference.version != 0 && reference.version != version {
            let message = format!("{} {id} has changed meanwhile; read it again and repeat the removal", kind.word());
            return Err(refuse(RefusalReason::StaleVersion, kind, id, message));
        }
        self.check_unused(kind, id)?;
        match kind {
            ObjectKind::Cluster => {}
            ObjectKind::Node => {
                self.remove_node(Id::new(id));
                self.remove_record(ObjectKind::NodeFacts, id);
                self.removed.add(Id::new(id), now.at);
            }
            ObjectKind::Service => self.remove_service(Id::new(id)),
            ObjectKind::Task => self.remove_task(Id::new(id)),
            ObjectKind::Network => self.remove_network(Id::new(id)),
            ObjectKind::Secret => self.remove_secret(Id::new(id)),
            ObjectKind::Config => self.remove_config(Id::new(id)),
            ObjectKind::Stack
            | ObjectKind::StackRevision
            | ObjectKind::Volume
            | ObjectKind::ImageName
            | ObjectKind::Routing
            | ObjectKind::HostCertificate
            | ObjectKind::AccessToken
            | ObjectKind::StackGrants
            | ObjectKind::AuditEntry
            | ObjectKind::NotificationTarget
            | ObjectKind::StackSource
            | ObjectKind::NodeFacts
            | ObjectKind::ServiceFailures => self.remove_record(kind, id),
        }
        Ok(Change { kind, id: id.to_owned(), old: Some(old), new: None })
    }

    fn check_unused(&self, kind: ObjectKind, id: &str) -> Result<(), Refusal> {
        match kind {
            ObjectKind::Cluster
            | ObjectKind::Task
            | ObjectKind::Stack
            | ObjectKind::StackRevision
            | ObjectKind::Volume
            | ObjectKind::ImageName
            | ObjectKind::Routing
            | ObjectKind::HostCertificate
            | ObjectKind::AccessToken
            | ObjectKind::StackGrants
            | ObjectKind::AuditEntry
            | ObjectKind::NotificationTarget
            | ObjectKind::StackSource
            | ObjectKind::NodeFacts
            | ObjectKind::ServiceFailures => Ok(()),
            ObjectKind::Node => match self.tasks_of_node(NodeId::new(id)).next() {
                Some(task) => Err(in_use(kind, id, format!("task {} is still assigned to node {id}", task.id))),
                None => Ok(()),
            },
            ObjectKind::Service => {
                let mut tasks = self.tasks_of_service(ServiceId::new(id));
                match tasks.find(|task| task.desired_state() <= TaskState::Running && !task.observed().is_terminal()) {
                    Some(task) => {
                        Err(in_use(kind, id, format!("task {} of service {id} must be shut down first", task.id)))
                    }
                    None => Ok(()),
                }
            }
            ObjectKind::Network => {
                self.check_no_service(kind, id, UsePeriod::WhileRunning, |spec| {
                    spec.networks.iter().any(|network| network.target == id)
                })?;
                match self.addresses_of(NetworkId::new(id)).find(|(_, owner)| !matches!(owner, Owner::Node(_))) {
                    Some((_, owner)) => {
                        Err(in_use(kind, id, format!("network {id} is in use by {owner}: {RETRY_HINT}")))
                    }
                    None => Ok(()),
                }
            }
            ObjectKind::Secret => self.check_no_service(kind, id, UsePeriod::ToStart, |spec| {
                spec.container
                    .iter()
                    .flat_map(|container| &container.secrets)
                    .any(|reference| reference.secret_id == id)
            }),
            ObjectKind::Config => self.check_no_service(kind, id, UsePeriod::ToStart, |spec| {
                spec.container
                    .iter()
                    .flat_map(|container| &container.configs)
                    .any(|reference| reference.config_id == id)
            }),
        }
    }

    /// Whether a task still needs the objects of its specification that have this period.
    pub fn is_in_use_period(&self, task: &Task, period: UsePeriod) -> bool {
        let is_stopped = task.desired_state() > TaskState::Running;
        let is_last = task.observed() == TaskState::Running
            && self.service(task.service_id()).is_none_or(|service| service.removing);
        !task.observed().is_terminal() && (period == UsePeriod::WhileRunning || !(is_stopped || is_last))
    }

    /// Checks that no service and no task uses an object.
    fn check_no_service(
        &self,
        kind: ObjectKind,
        id: &str,
        period: UsePeriod,
        uses: impl Fn(&TaskSpec) -> bool,
    ) -> Result<(), Refusal> {
        for ((service_id, version), shared) in &self.specs {
            if !uses(&shared.spec) {
                continue;
            }
            let service = self.services.get(service_id);
            let current = service.filter(|service| service.spec_version == *version && !service.removing);
            let running = || {
                let mut tasks = self.tasks_of_service(service_id).filter(|task| task.spec_version == *version);
                tasks.any(|task| self.is_in_use_period(task, period))
            };
            if current.is_some() || running() {
                let name = service.map_or("", |service| service.name());
                let message = format!("{} {id} is in use by service '{name}' ({service_id})", kind.word());
                return Err(in_use(kind, id, message));
            }
        }
        Ok(())
    }
}
