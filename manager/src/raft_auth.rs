//! Authentication of Raft calls: checks that the caller has the Raft id that it claims.
//!
//! A manager's certificate is not enough: it stays valid after the manager has left the group, and a manager whose log
//! is behind does not know the current members. So each call contains a proof that the caller has the cluster's state
//! ([`crate::ca::proof`]), bound to the caller's node id and Raft id. Stolen files of an `identity` directory are not
//! enough to make this proof. A stolen disk of a manager is: it contains the root key, and requires a new cluster.
//! Whether the caller is still a member is decided in [`raft`].

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::BoxFuture;
use http::HeaderValue;
use parking_lot::Mutex;
use skep_proto::id::{NodeId, OwnedNodeId};
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use crate::ca::proof::RootKey;
use crate::ca::{RootCa, certificates};
use crate::dialer::Dialer;
use crate::peer;
use crate::raft;
use crate::store::Store;

/// The number of valid proofs in the cache. Clusters have fewer managers.
const MAX_CACHED_PROOFS: usize = 64;

/// Opens connections to other managers, and provides the proof that Raft calls contain.
pub(crate) struct ProvingDialer {
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) store: Arc<Store>,
    pub(crate) node_id: OwnedNodeId,
    pub(crate) raft_id: u64,
    /// The last proof, and the root certificate for which it was made.
    pub(crate) proof: Mutex<Option<(String, HeaderValue)>>,
}

impl raft::Dialer for ProvingDialer {
    fn channel(&self, address: &str) -> io::Result<Channel> {
        self.dialer.channel(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<tokio::net::TcpStream>> {
        self.dialer.connect(address)
    }

    fn proof(&self) -> Option<HeaderValue> {
        let cluster = self.store.view().state.cluster()?;
        let root = cluster.root_ca.as_ref()?;
        let mut last = self.proof.lock();
        if let Some((_, proof)) = last.as_ref().filter(|(made_for, _)| *made_for == root.certificate_pem) {
            return Some(proof.clone());
        }
        let proof = RootCa::load(root).ok()?.prove_member(&self.node_id, self.raft_id).ok()?;
        let proof = HeaderValue::from_str(&BASE64_STANDARD.encode(proof)).ok()?;
        *last = Some((root.certificate_pem.clone(), proof.clone()));
        Some(proof)
    }
}

/// The proof in a received call.
#[derive(Clone)]
struct Proof(HeaderValue);

/// Copies the proof from the metadata of a call to its extensions, where [`MemberAuthorizer`] reads it.
pub(crate) fn keep_proof(mut request: Request<()>) -> Request<()> {
    let proof = request.metadata().get(raft::PROOF).and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok());
    if let Some(proof) = proof {
        request.extensions_mut().insert(Proof(proof));
    }
    request
}

/// Checks the proofs with the cluster's root certificates.
///
/// During and after a rotation of the root CA, managers with different states sign with different keys. A manager
/// accepts each key in its state, including the former one, because the caller's state may be older. It also accepts
/// the keys of the CAs in its own certificate chain ([`Dialer::authorities`]), because its own state may be older
/// or empty.
pub(crate) struct MemberAuthorizer {
    store: Arc<Store>,
    dialer: Arc<dyn Dialer>,
    accepted: Mutex<Accepted>,
}

/// A cache, because checking a signature costs more than handling a heartbeat.
#[derive(Default)]
struct Accepted {
    /// The version of the CA for which the proofs were checked.
    ca_version: u64,
    /// Node id -> its Raft id and valid proof.
    proofs: BTreeMap<OwnedNodeId, (u64, HeaderValue)>,
}

impl MemberAuthorizer {
    pub(crate) fn new(store: Arc<Store>, dialer: Arc<dyn Dialer>) -> Self {
        Self { store, dialer, accepted: Mutex::default() }
    }

    fn is_proven(&self, node_id: &NodeId, raft_id: u64, proof: &HeaderValue) -> bool {
        let cluster = self.store.view().state.cluster().unwrap_or_default();
        let mut accepted = self.accepted.lock();
        if accepted.ca_version != cluster.ca_version || accepted.proofs.len() >= MAX_CACHED_PROOFS {
            *accepted = Accepted { ca_version: cluster.ca_version, ..Accepted::default() };
        }
        if accepted.proofs.get(node_id).is_some_and(|(known_id, known)| *known_id == raft_id && known == proof) {
            return true;
        }
        let Ok(signature) = BASE64_STANDARD.decode(proof) else { return false };
        let root = cluster.root_ca();
        let known = [&root.certificate_pem, &root.former_pem, &cluster.issuer().certificate_pem];
        let known = known.into_iter().flat_map(|pem| certificates(pem).unwrap_or_default());
        let mut keys = known.chain(self.dialer.authorities()).filter_map(|certificate| RootKey::of(&certificate).ok());
        let is_valid = keys.any(|key| key.accepts(node_id, raft_id, &signature));
        if is_valid {
            accepted.proofs.insert(node_id.to_owned(), (raft_id, proof.clone()));
        }
        is_valid
    }
}

impl raft::Authorizer for MemberAuthorizer {
    fn authorize(&self, caller: &Extensions, id: u64) -> Result<(), Status> {
        let peer = peer::manager_of(caller)?;
        let state = self.store.view().state;
        let owner = state.managers().find(|node| node.raft_id() == Some(id));
        if owner.is_some_and(|owner| peer.node_id != owner.id()) {
            let text = format!("the Raft id {id:x} belongs to another manager than node {}", peer.node_id);
            return Err(Status::permission_denied(text));
        }
        match caller.get::<Proof>() {
            Some(Proof(proof)) if self.is_proven(&peer.node_id, id, proof) => Ok(()),
            // Not `permission_denied`, which tells the caller that it was removed. It may only have no state yet.
            _ => Err(Status::unauthenticated(format!(
                "node {} failed to authenticate as the manager with Raft id {id:x}",
                peer.node_id
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::SystemTime;

    use prost::Message as _;
    use skep_proto::v1::{Action, Cluster, Command, ManagerInfo, Node, Role, RootRotation};
    use tonic::Code;

    use rustls_pki_types::CertificateDer;

    use super::*;
    use crate::peer::Peer;
    use crate::raft::{Authorizer as _, StateMachine as _};

    /// A node whose identity names these roots.
    struct Knows(Vec<String>);

    impl raft::Dialer for Knows {
        fn channel(&self, _: &str) -> io::Result<Channel> {
            Err(io::ErrorKind::NotConnected.into())
        }
    }

    impl Dialer for Knows {
        fn authorities(&self) -> Vec<CertificateDer<'static>> {
            self.0.iter().flat_map(|pem| certificates(pem).unwrap()).collect()
        }
    }

    #[test]
    fn managers_accept_the_proofs_of_all_keys_that_they_know() {
        let roots: [RootCa; 5] = std::array::from_fn(|_| RootCa::create(SystemTime::now()).unwrap());
        let pem = |index: usize| roots[index].certificate_pem().to_owned();
        let stored = |index: usize, former_pem| skep_proto::v1::RootCa { former_pem, ..roots[index].to_stored() };
        let rotation = RootRotation { root_ca: Some(stored(2, pem(1))), join_tokens: None };
        let cluster = Cluster {
            id: "c".into(),
            root_ca: Some(stored(1, pem(0))),
            root_rotation: Some(rotation),
            ..Cluster::default()
        };
        let store = Arc::new(Store::default());
        let command = Command { actions: vec![Action::put(cluster)], ..Command::default() };
        store.apply(1, &command.encode_to_vec()).unwrap();
        let authorizer = MemberAuthorizer::new(store, Arc::new(Knows(vec![pem(3)])));
        let accepted = roots.iter().map(|root| {
            let proof = BASE64_STANDARD.encode(root.prove_member(NodeId::new("a"), 1).unwrap());
            authorizer.is_proven(NodeId::new("a"), 1, &proof.parse().unwrap())
        });
        // The former, current and next CA, the CA of the node's own certificate, and an unknown CA.
        assert_eq!(accepted.collect::<Vec<_>>(), [true, true, true, true, false]);
    }

    #[test]
    fn raft_calls_need_a_proof_for_the_callers_node_id_and_raft_id() {
        let [root, other] = [(); 2].map(|()| RootCa::create(SystemTime::now()).unwrap());
        let store = Arc::new(Store::default());
        let node = |id: &str, raft_id: u64| {
            let manager = ManagerInfo { raft_id, ..ManagerInfo::default() };
            let manager = (raft_id != 0).then_some(manager);
            Action::put(Node { id: id.into(), manager, ..Node::default() })
        };
        let command =
            Command { actions: vec![node("a", 1), node("b", 2), node("old", 3), node("w", 0)], ..Command::default() };
        store.apply(1, &command.encode_to_vec()).unwrap();
        let authorizer = MemberAuthorizer::new(store, Arc::new(Knows(vec![root.certificate_pem().to_owned()])));
        let ask = |node_id: &str, role: Role, id: u64, proof: Option<(&RootCa, &str, u64)>| {
            let mut request = Request::new(());
            if let Some((root, node_id, id)) = proof {
                let proof = BASE64_STANDARD.encode(root.prove_member(NodeId::new(node_id), id).unwrap());
                request.metadata_mut().insert(raft::PROOF, proof.parse().unwrap());
            }
            let mut request = keep_proof(request);
            request.extensions_mut().insert(Peer { node_id: node_id.into(), role, cluster_id: "c".into() });
            authorizer.authorize(request.extensions(), id).map_err(|status| status.code())
        };
        const DENIED: Result<(), Code> = Err(Code::PermissionDenied);
        const UNPROVEN: Result<(), Code> = Err(Code::Unauthenticated);
        let own = |node, id| Some((&root, node, id));
        let table = [
            ("a", Role::Manager, 1, own("a", 1), Ok(())),
            ("a", Role::Manager, 1, None, UNPROVEN),
            ("a", Role::Manager, 1, Some((&other, "a", 1)), UNPROVEN),
            ("a", Role::Manager, 2, own("a", 2), DENIED),
            ("a", Role::Worker, 1, own("a", 1), DENIED),
            // The caller has joined with a new Raft id or was promoted, and this manager has not applied that yet.
            ("a", Role::Manager, 9, own("a", 9), Ok(())),
            ("w", Role::Manager, 9, own("w", 9), Ok(())),
            ("new", Role::Manager, 9, own("new", 9), Ok(())),
            ("new", Role::Manager, 9, own("a", 9), UNPROVEN),
            ("new", Role::Manager, 9, own("new", 8), UNPROVEN),
            ("new", Role::Manager, 9, None, UNPROVEN),
            // A node that reports that it makes no proofs.
            ("old", Role::Manager, 3, None, UNPROVEN),
            ("old", Role::Manager, 9, None, UNPROVEN),
            ("old", Role::Manager, 3, Some((&other, "old", 3)), UNPROVEN),
        ];
        for (row, (node_id, role, id, proof, expected)) in table.into_iter().enumerate() {
            assert_eq!(ask(node_id, role, id, proof), expected, "row {row}: {node_id} as {id}");
        }
        assert_eq!(authorizer.authorize(&Extensions::new(), 1).map_err(|status| status.code()), UNPROVEN);
    }
}
