//! Errors of a node's identity.

use std::path::PathBuf;

use skep_manager::ca::{certificate, root};
use skep_proto::id::OwnedNodeId;

/// Why an identity can't be created, read, written or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file of the identity can't be read or written.
    #[error("{path} can't be {doing}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// `read`, `written` or `removed`.
        doing: &'static str,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// A part is not valid PEM.
    #[error("the {what} can't be read: {reason}")]
    Pem {
        /// Which part.
        what: &'static str,
        /// The error of the parser.
        reason: String,
    },
    /// The certificate or the private key is not valid.
    #[error(transparent)]
    Certificate(#[from] certificate::Error),
    /// The root key can't sign.
    #[error(transparent)]
    Root(#[from] root::Error),
    /// The parts do not belong together.
    #[error("the node certificate can't be used: {reason}")]
    Mismatch {
        /// Which parts.
        reason: &'static str,
    },
    /// The TLS library refuses the certificate or key.
    #[error("the node certificate can't be used for TLS: {0}")]
    Tls(String),
    /// The certificate has expired.
    #[error(
        "the certificate of node {node_id} expired at {until} and this machine's clock says {now}: set the clock if it is \
         wrong; otherwise run `skep swarm leave --force`, and then the command that `skep swarm join-token` prints on a manager"
    )]
    Expired {
        /// Id of the node.
        node_id: OwnedNodeId,
        /// Last moment of its validity.
        until: String,
        /// This machine's clock.
        now: String,
    },
    /// The certificate is not valid yet: the clock was set back.
    #[error(
        "the certificate of node {node_id} is valid from {from} and this machine's clock says {now}: set the clock"
    )]
    NotYetValid {
        /// Id of the node.
        node_id: OwnedNodeId,
        /// First moment of its validity.
        from: String,
        /// This machine's clock.
        now: String,
    },
    /// The new certificate belongs to another node or cluster.
    #[error(
        "the certificate of node {node_id} can't be replaced by one for node {new_node_id} of cluster {new_cluster_id}"
    )]
    OtherNode {
        /// The id of this node.
        node_id: OwnedNodeId,
        /// The node id in the new certificate.
        new_node_id: OwnedNodeId,
        /// The cluster id in the new certificate.
        new_cluster_id: String,
    },
}
