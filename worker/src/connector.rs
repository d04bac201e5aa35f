//! The interface through which a worker connects to other nodes. The daemon implements it.

use std::time::SystemTime;

use futures::future::BoxFuture;
use skep_proto::id::NodeId;
use skep_proto::v1::NodeDescription;
use tonic::Status;
use tonic::transport::Channel;

/// Opens channels to managers with the daemon's identity.
pub trait Connector: Send + Sync + 'static {
    /// A channel to the manager at `host:port`, with mutual TLS. Connects on first use.
    fn channel(&self, address: &str) -> Result<Channel, Box<dyn std::error::Error + Send + Sync>>;
    /// Where this node connects for the manager at `address`. Differs for its own manager behind NAT.
    fn route(&self, address: &str) -> String;
    /// A channel to the node `node_id`, which can be a worker or a manager.
    fn node(&self, address: &str, node_id: &NodeId) -> Result<Channel, Box<dyn std::error::Error + Send + Sync>>;
    /// Whether a call failed because the manager does not accept this node's certificate: it may have been removed.
    fn is_unknown_to_manager(&self, status: &Status) -> bool;
    /// Adds the node's root certificate, the issuer of its own certificate and the subnets of its machine to the
    /// description for managers.
    fn describe(&self, description: &mut NodeDescription);
    /// When the node's certificate expires, if it should have been renewed by now.
    fn overdue_certificate(&self) -> Option<SystemTime>;
    /// Whether the node's certificate has expired, so that it can't call any manager.
    fn has_expired(&self) -> bool;
    /// Returns when the root certificate, the issuer or the subnets differ from those in `sent`.
    fn description_changed<'a>(&'a self, sent: &'a NodeDescription) -> BoxFuture<'a, ()>;
}
