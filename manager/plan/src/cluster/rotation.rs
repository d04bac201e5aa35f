//! Ends a rotation of the cluster's root CA when all nodes have a certificate of the new CA.
//!
//! Until then, all nodes trust the old root. A node that is down delays the end until it comes back or is removed:
//! without a new certificate, it could not connect any more. The managers tell each outdated node to renew its
//! certificate ([`crate::assignment`]), with which it also gets the root certificate that nodes trust now.

use skep_domain::round::dirty::Straggler;
use skep_domain::round::draft::Draft;
use skep_proto::v1::{Cluster, Node};

/// Whether a node needs another certificate, because another CA signs certificates now, or nodes trust another root.
pub fn is_outdated(cluster: &Cluster, node: &Node) -> bool {
    let description = node.description();
    cluster.ca_version > 0
        && (description.certificate_issuer().public_key != cluster.issuer().public_key
            || description.root_ca_pem != cluster.root_ca().certificate_pem)
}

/// Makes the new CA the only one if no node needs the old one. The join tokens change with it.
pub(crate) fn run(draft: &mut Draft<'_>, straggler: &mut Straggler) {
    let Some(cluster) = draft.state.cluster().filter(|cluster| cluster.root_rotation.is_some()) else { return };
    if straggler.exists(&draft.state, draft.state.node_ids(), |node| is_outdated(&cluster, node)) {
        return;
    }
    let mut next = cluster.as_ref().clone();
    if let Some(rotation) = next.root_rotation.take() {
        next.root_ca = rotation.root_ca;
        next.join_tokens = rotation.join_tokens;
        next.ca_version += 1;
        draft.put_cluster(next);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_proto::time::UnixTime;
    use skep_proto::v1::{Action, CertificateIssuer, Command, JoinTokens, NodeDescription, RootCa, RootRotation};
    use skep_state::State;

    use super::*;

    fn root(name: &str) -> RootCa {
        let name = name.to_owned();
        RootCa { certificate_pem: name.clone(), public_key: name.into_bytes().into(), ..RootCa::default() }
    }

    /// A node with a certificate of the CA `issuer` that trusts `trusted`.
    fn node(issuer: &str, trusted: &str) -> Node {
        let certificate_issuer =
            CertificateIssuer { public_key: root(issuer).public_key, ..CertificateIssuer::default() };
        let description = NodeDescription {
            root_ca_pem: trusted.to_owned(),
            certificate_issuer: Some(certificate_issuer),
            ..NodeDescription::default()
        };
        Node { description: Some(description), ..Node::default() }
    }

    fn cluster(next: Option<&str>, ca_version: u64) -> Cluster {
        let tokens = |token: &str| Some(JoinTokens { worker: token.to_owned(), ..JoinTokens::default() });
        let root_rotation = next.map(|next| RootRotation { root_ca: Some(root(next)), join_tokens: tokens("new") });
        let (root_ca, join_tokens) = (Some(root("a")), tokens("old"));
        Cluster { id: "c".to_owned(), root_ca, root_rotation, join_tokens, ca_version, ..Cluster::default() }
    }

    #[test]
    fn a_rotation_ends_when_all_nodes_have_a_new_certificate() {
        let never_connected = Node::default();
        let table = [
            ("no rotation yet", cluster(None, 0), vec![node("", "a"), never_connected.clone()], [false, false], None),
            ("just started", cluster(Some("b"), 1), vec![node("a", "a"), node("a", "a")], [true, true], None),
            ("one node is down", cluster(Some("b"), 1), vec![node("b", "a"), node("a", "a")], [false, true], None),
            ("one is joining", cluster(Some("b"), 1), vec![node("b", "a"), never_connected], [false, true], None),
            ("all are renewed", cluster(Some("b"), 1), vec![node("b", "a"), node("b", "a")], [false, false], Some("b")),
            ("a new target", cluster(Some("c"), 2), vec![node("b", "a"), node("c", "a")], [true, false], None),
            ("cancelled", cluster(None, 3), vec![node("b", "a"), node("a", "a")], [true, false], None),
            ("after the end", cluster(None, 2), vec![node("a", "z"), node("a", "a")], [true, false], None),
        ];
        for (what, cluster, nodes, outdated, ends_with) in table {
            let found: Vec<bool> = nodes.iter().map(|node| is_outdated(&cluster, node)).collect();
            assert_eq!(found, outdated, "{what}");
            let nodes = nodes.into_iter().enumerate();
            let nodes = nodes.map(|(number, node)| Action::put(Node { id: number.to_string(), ..node }));
            let actions = std::iter::once(Action::put(cluster)).chain(nodes).collect();
            let mut state = State::default();
            let _ = state.apply(1, &Command { actions, ..Command::default() });
            let mut draft = Draft::new(&state, UnixTime::EPOCH);
            run(&mut draft, &mut Straggler::default());
            let plan = draft.finish();
            let _ = state.apply(2, &Command { actions: plan.actions.clone(), ..Command::default() });
            let after = state.cluster().unwrap();
            assert_eq!(plan.actions.len(), usize::from(ends_with.is_some()), "{what}");
            if let Some(root) = ends_with {
                assert_eq!(after.root_ca().certificate_pem, root, "{what}");
                assert!(after.root_rotation.is_none() && after.ca_version == 2, "{what}");
                assert_eq!(after.join_tokens.as_ref().unwrap().worker, "new", "{what}");
            }
        }
    }
}
