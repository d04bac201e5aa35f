//! The connections that a manager needs from the daemon, in addition to those of Raft.

use std::io;
use std::time::SystemTime;

use futures::future::BoxFuture;
use rustls_pki_types::CertificateDer;
use skep_proto::id::NodeId;
use tonic::transport::Channel;

/// The port at which every node serves other nodes.
pub(crate) const NODE_PORT: u16 = 7946;

/// What a node shows to a caller without a certificate, whatever the clocks say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClock {
    /// The time of its machine. `None`: the node has not answered the request for it.
    pub time: Option<SystemTime>,
    /// When its certificate expires.
    pub certificate_expiry: SystemTime,
}

/// Opens connections to other nodes, with the identity of this one.
pub trait Dialer: skep_raft::Dialer {
    /// A channel to the node `node_id`, which may be a worker.
    ///
    /// # Errors
    /// The address is invalid, or this dialer connects only to managers.
    fn node_channel(&self, _address: &str, _node_id: &NodeId) -> io::Result<Channel> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The clock of the node `node_id` at `address`, also if a certificate has expired. `None`: the node does not
    /// answer.
    fn read_clock(&self, _address: &str, _node_id: &NodeId) -> BoxFuture<'static, Option<NodeClock>> {
        Box::pin(std::future::ready(None))
    }

    /// The certificates of the CAs in this node's identity: the root that it trusts, and those that have signed its
    /// certificate.
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        Vec::new()
    }
}
