//! Services that clients do not see, each with one task: the attachment of a user's container to a network of the
//! swarm, and the one-off task of `skep service run`.

use skep_common::container::IDLE_PROGRAM;

use crate::id::NodeId;
use crate::v1::{ContainerSpec, OneOff, Placement, Service, ServiceSpec};

/// Prefix of the constraint with the node of an attachment.
const ON_NODE: &str = "node.id == ";

impl Placement {
    /// The placement of an attachment on this node.
    pub fn of_attachment(node_id: &NodeId) -> Self {
        Self { constraints: vec![format!("{ON_NODE}{node_id}")], ..Self::default() }
    }
}

impl ContainerSpec {
    /// Whether the container runs nothing itself, as that of a one-off task.
    pub fn is_idle(&self) -> bool {
        self.command == [IDLE_PROGRAM]
    }
}

impl ServiceSpec {
    /// The id of the attached container, if the service represents an attachment. Clients do not see such services.
    pub fn attached_container(&self) -> Option<&str> {
        Some(self.task().attached_container_id.as_str()).filter(|id| !id.is_empty())
    }

    /// The service that this one is a copy of, if it holds a one-off task.
    pub fn one_off(&self) -> Option<&OneOff> {
        self.task().one_off.as_ref()
    }

    /// The id of the node of the attached container.
    pub fn attached_node(&self) -> Option<&NodeId> {
        self.attached_container()?;
        match self.task().placement().constraints.as_slice() {
            [constraint] => constraint.strip_prefix(ON_NODE).map(NodeId::new),
            _ => None,
        }
    }
}

impl Service {
    /// See [`ServiceSpec::attached_container`].
    pub fn attached_container(&self) -> Option<&str> {
        self.spec().attached_container()
    }

    /// See [`ServiceSpec::one_off`].
    pub fn one_off(&self) -> Option<&OneOff> {
        self.spec().one_off()
    }

    /// Whether no user has created the service. It is in no list, status or stack then.
    pub fn is_hidden(&self) -> bool {
        self.attached_container().is_some() || self.one_off().is_some()
    }

    /// See [`ServiceSpec::attached_node`].
    pub fn attached_node(&self) -> Option<&NodeId> {
        self.spec().attached_node()
    }
}
