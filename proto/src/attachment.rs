//! Attachments of users' containers to networks of the swarm. A service with one task on the container's node
//! represents each of them.

use crate::id::NodeId;
use crate::v1::{Placement, Service, ServiceSpec};

/// Prefix of the constraint with the node of an attachment.
const ON_NODE: &str = "node.id == ";

impl Placement {
    /// The placement of an attachment on this node.
    pub fn of_attachment(node_id: &NodeId) -> Self {
        Self { constraints: vec![format!("{ON_NODE}{node_id}")], ..Self::default() }
    }
}

impl ServiceSpec {
    /// The id of the attached container, if the service represents an attachment. Clients do not see such services.
    pub fn attached_container(&self) -> Option<&str> {
        Some(self.task().attached_container_id.as_str()).filter(|id| !id.is_empty())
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

    /// See [`ServiceSpec::attached_node`].
    pub fn attached_node(&self) -> Option<&NodeId> {
        self.spec().attached_node()
    }
}
