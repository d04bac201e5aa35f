//! What the engine needs from the managers for attachable networks of the swarm. The agent implements it.

use std::pin::Pin;

use skep_proto::id::ServiceId;
use skep_proto::v1::{LocalContainer, SwarmAttachment};

use crate::error::Result;

/// The managers, which attach users' containers to networks of the swarm.
pub trait SwarmNetworks: Send + Sync + std::fmt::Debug {
    /// Waits until this node has a session with a manager.
    fn session(&self) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Attaches a container to a network. Returns the network's id. [`crate::Error::Unavailable`]: no manager has
    /// answered.
    fn join<'a>(
        &'a self,
        container: &LocalContainer,
        attachment: &SwarmAttachment,
    ) -> Pin<Box<dyn Future<Output = Result<String>> + Send + 'a>>;

    /// Detaches a container. A failure is not reported: the call is repeated when a manager next assigns the attachment
    /// to this node.
    fn leave(&self, service_id: &ServiceId) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}
