//! Proves that a manager has the state of its cluster: a signature of the manager's ids with the cluster's root key,
//! which only the replicated state contains. The root certificate is enough to check the proof.

use rcgen::SigningKey as _;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
    VerificationAlgorithm,
};
use skep_proto::id::NodeId;
use skep_proto::v1::AnnounceLeaderRequest;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::root::{Error, RootCa};

/// The signed text: its purpose, so that the signature is invalid for other purposes, and the manager's ids.
fn statement(node_id: &NodeId, raft_id: u64) -> Vec<u8> {
    [b"skep raft member\0".as_slice(), &raft_id.to_be_bytes(), node_id.as_str().as_bytes()].concat()
}

/// The signed text of an announcement. Workers see the proof, so it must not be enough to announce anything else.
fn announcement(node_id: &NodeId, leader: &AnnounceLeaderRequest) -> Vec<u8> {
    let AnnounceLeaderRequest { address, raft_id, generation_base, restored, proof: _, signature: _ } = leader;
    format!("skep announcement\0{node_id}\0{raft_id}\0{generation_base}\0{restored}\0{address}").into_bytes()
}

impl RootCa {
    /// Signs that node `node_id` has the Raft id `raft_id`.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub(crate) fn prove_member(&self, node_id: &NodeId, raft_id: u64) -> Result<Vec<u8>, Error> {
        self.key()?.sign(&statement(node_id, raft_id)).map_err(|error| Error::Sign(error.to_string()))
    }

    /// Adds the proof and the signature to an announcement of node `node_id`.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub(crate) fn sign_announcement(
        &self,
        node_id: &NodeId,
        mut leader: AnnounceLeaderRequest,
    ) -> Result<AnnounceLeaderRequest, Error> {
        leader.proof = self.prove_member(node_id, leader.raft_id)?.into();
        let signature =
            self.key()?.sign(&announcement(node_id, &leader)).map_err(|error| Error::Sign(error.to_string()))?;
        Ok(AnnounceLeaderRequest { signature: signature.into(), ..leader })
    }
}

/// The public key of a cluster's root, and the algorithm of its signatures.
pub(crate) struct RootKey(Vec<u8>, &'static dyn VerificationAlgorithm);

impl RootKey {
    /// # Errors
    /// [`Error::Certificate`].
    pub(crate) fn of(certificate_der: &[u8]) -> Result<Self, Error> {
        let (_, certificate) =
            X509Certificate::from_der(certificate_der).map_err(|error| Error::Certificate(error.to_string()))?;
        let key = certificate.public_key();
        // Only a root CA that a user supplied can have another key type than ECDSA P-256.
        let algorithm: &'static dyn VerificationAlgorithm = match key.parsed() {
            Ok(PublicKey::RSA(_)) => &RSA_PKCS1_2048_8192_SHA256,
            Ok(PublicKey::EC(point)) if point.key_size() == 384 => &ECDSA_P384_SHA384_ASN1,
            Ok(PublicKey::EC(_)) => &ECDSA_P256_SHA256_ASN1,
            _ => &ED25519,
        };
        Ok(Self(key.subject_public_key.data.to_vec(), algorithm))
    }

    /// Whether `proof` is a result of [`RootCa::prove_member`] for these ids.
    pub(crate) fn accepts(&self, node_id: &NodeId, raft_id: u64, proof: &[u8]) -> bool {
        self.has_signed(&statement(node_id, raft_id), proof)
    }

    /// Whether `leader` is a result of [`RootCa::sign_announcement`] for this node.
    pub(crate) fn accepts_announcement(&self, node_id: &NodeId, leader: &AnnounceLeaderRequest) -> bool {
        self.has_signed(&announcement(node_id, leader), &leader.signature)
    }

    fn has_signed(&self, text: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(self.1, &self.0).verify(text, signature).is_ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::SystemTime;

    use super::*;
    use crate::ca::certificates;

    #[test]
    fn a_proof_is_valid_for_one_manager_of_one_cluster() {
        let [root, other] = [(); 2].map(|()| RootCa::create(SystemTime::now()).unwrap());
        let key = |root: &RootCa| RootKey::of(&certificates(root.certificate_pem()).unwrap()[0]).unwrap();
        let proof = root.prove_member(NodeId::new("a"), 7).unwrap();
        assert!(key(&root).accepts(NodeId::new("a"), 7, &proof));
        assert!(!key(&root).accepts(NodeId::new("a"), 8, &proof) && !key(&root).accepts(NodeId::new("b"), 7, &proof));
        assert!(!key(&root).accepts(NodeId::new("a"), 7, b"") && !key(&other).accepts(NodeId::new("a"), 7, &proof));
        assert!(RootKey::of(b"").is_err());
    }

    #[test]
    fn a_proof_that_a_worker_has_seen_announces_no_other_swarm() {
        let (root, node_id) = (RootCa::create(SystemTime::now()).unwrap(), NodeId::new("a"));
        let key = RootKey::of(&certificates(root.certificate_pem()).unwrap()[0]).unwrap();
        let own = AnnounceLeaderRequest { address: "a:1".into(), raft_id: 7, generation_base: 1, ..Default::default() };
        let seen = root.sign_announcement(node_id, own).unwrap();
        assert!(key.accepts_announcement(node_id, &seen));
        assert!(!key.accepts_announcement(NodeId::new("b"), &seen));
        let forged = AnnounceLeaderRequest { generation_base: u64::MAX, restored: true, ..seen.clone() };
        for forged in [forged.clone(), AnnounceLeaderRequest { signature: Default::default(), ..forged }] {
            assert!(!key.accepts_announcement(node_id, &forged));
        }
    }
}
