//! The certificate authority of a cluster: issues certificates to nodes with a valid join token.
//!
//! [`root`] contains the root certificate, [`token`] the join tokens, [`certificate`] requests and parses node
//! certificates, `proof` proves that a manager has the cluster's state, and `rotation` replaces the root CA. These
//! modules are pure except for random numbers. [`service`] is the gRPC service; it accesses the replicated state
//! through [`NodeRegistry`]. The daemon handles TLS.
//!
//! Invariant: the root's private key is stored only in the replicated cluster object.

mod base36;
pub mod certificate;
mod issuer;
pub(crate) mod proof;
pub mod root;
pub(crate) mod rotation;
mod service;
#[cfg(test)]
mod tests;
pub mod token;

use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use skep_proto::id::NodeId;
use skep_proto::v1::certificate_authority_server::CertificateAuthorityServer;
use skep_proto::v1::{self, Role};

pub use crate::reason::Reason;
pub use issuer::Issuer;
pub(crate) use issuer::certificates;
pub use root::{BACKDATE, DEFAULT_LIFETIME, RootCa};
pub use service::{CaService, NewNode, NodeRegistry};
pub use token::JoinToken;

/// Size limit of messages to the CA. Requests have less than 1 KiB.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;

/// The gRPC service of the CA.
pub fn service(registry: Arc<dyn NodeRegistry>) -> CertificateAuthorityServer<CaService> {
    CertificateAuthorityServer::new(CaService::new(registry)).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Whether `proof` shows that the manager with these ids has the state of the cluster with one of these root
/// certificates.
pub fn has_state(authorities: &[CertificateDer<'_>], node_id: &NodeId, raft_id: u64, proof: &[u8]) -> bool {
    let mut keys = authorities.iter().filter_map(|certificate| proof::RootKey::of(certificate).ok());
    keys.any(|root| root.accepts(node_id, raft_id, proof))
}

/// Whether an announcement of node `node_id` was signed with the key of one of these CAs.
pub fn is_signed(authorities: &[CertificateDer<'_>], node_id: &NodeId, leader: &v1::AnnounceLeaderRequest) -> bool {
    let mut keys = authorities.iter().filter_map(|certificate| proof::RootKey::of(certificate).ok());
    keys.any(|root| root.accepts_announcement(node_id, leader))
}

/// Creates a join token for a role. The token that it replaces in the cluster object is then invalid.
///
/// # Errors
/// The root CA is invalid, or the system returns no random numbers.
pub fn new_token(root: &v1::RootCa, role: Role) -> Result<String, token::Error> {
    Ok(JoinToken::generate(&RootCa::load(root)?, role)?.to_string())
}

/// Creates the join tokens of a new cluster.
///
/// # Errors
/// The errors of [`new_token`].
pub fn new_tokens(root: &v1::RootCa) -> Result<v1::JoinTokens, token::Error> {
    Ok(v1::JoinTokens { worker: new_token(root, Role::Worker)?, manager: new_token(root, Role::Manager)? })
}
