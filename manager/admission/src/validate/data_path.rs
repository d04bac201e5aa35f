//! Whether a swarm can switch between the plain and the encrypted data path.

use std::net::SocketAddr;

use skep_common::Hinted;
use skep_common::reach::is_public;
use skep_common::tunnel::is_tunnel_address;
use skep_domain::text::names;
use skep_proto::formats::TUNNEL_ADDRESSES;
use skep_proto::v1::{Cluster, DataPath, Node, NodeState};

use super::error::{Error, invalid};

/// Validates the data path in new settings for a cluster with these nodes. The current one is always valid.
pub fn data_path<'a>(
    cluster: &Cluster,
    nodes: impl IntoIterator<Item = &'a Node>,
    wanted: DataPath,
) -> Result<(), Error> {
    if wanted == cluster.spec().data_path() {
        return Ok(());
    }
    let nodes: Vec<&Node> = nodes.into_iter().collect();
    let refusal = match wanted {
        DataPath::Plain => refuse_plain(&nodes),
        DataPath::Encrypted => refuse_encrypted(cluster, &nodes),
    };
    refusal.map_or(Ok(()), |refusal| Err(invalid("DataPath", refusal)))
}

/// The warnings for a switch to a data path.
pub fn data_path_warnings(nodes: &[Node], wanted: DataPath) -> Vec<String> {
    let nodes: Vec<&Node> = nodes.iter().collect();
    let is_absent = |node: &Node| matches!(node.status().state(), NodeState::Disconnected | NodeState::Down);
    let absent = matching(&nodes, is_absent)
        .map(|absent| format!("these nodes are not connected, and keep the former data path until they are: {absent}"));
    absent.into_iter().chain(public_addresses(&nodes).filter(|_| wanted == DataPath::Plain)).collect()
}

fn public_addresses(nodes: &[&Node]) -> Option<String> {
    let public = matching(nodes, |node| node.description().data_path_address.parse().is_ok_and(is_public))?;
    Some(format!(
        "traffic between nodes is not encrypted, and these nodes have public addresses: {public}. Others on the way \
         can read and inject packets; to prevent that, run: skep swarm update --data-path encrypted"
    ))
}

/// Relays are no reason: they may only be needed because a firewall lacks the port of the tunnel.
fn refuse_plain(nodes: &[&Node]) -> Option<Hinted> {
    let refusal = |cause: String, hint| Some(Hinted::new(format!("can't disable data path encryption: {cause}"), hint));
    if let Some(found) = matching(nodes, Node::is_behind_nat) {
        let hint = "remove these nodes, or let the managers reach their port 7946/tcp";
        return refusal(format!("nodes are behind NAT or a firewall ({found})"), hint);
    }
    let found = matching(nodes, has_manager_in_tunnel)?;
    refusal(format!("managers are reached through the tunnel ({found})"), "demote them first")
}

fn refuse_encrypted(cluster: &Cluster, nodes: &[&Node]) -> Option<Hinted> {
    let refusal = |cause: String, hint| Some(Hinted::new(format!("can't enable data path encryption: {cause}"), hint));
    // A node that has never connected has no version.
    if let Some(found) = matching(nodes, |node| (1..TUNNEL_ADDRESSES).contains(&node.description().wire_version)) {
        return refusal(format!("nodes run an older version of Skep ({found})"), "upgrade or remove them first");
    }
    if cluster.wire_version < TUNNEL_ADDRESSES {
        return refusal("the upgrade of the managers is not complete".to_owned(), "upgrade all of them, and try again");
    }
    let lacks_key = |node: &Node| node.status().state() == NodeState::Ready && node.description().tunnel_key.is_empty();
    let found = matching(nodes, lacks_key)?;
    refusal(format!("nodes don't support encryption ({found})"), "run `skep doctor` on them")
}

fn has_manager_in_tunnel(node: &Node) -> bool {
    let address = node.manager.as_ref().and_then(|manager| manager.address.parse::<SocketAddr>().ok());
    address.is_some_and(|address| is_tunnel_address(address.ip()))
}

/// The names of the nodes for which a condition holds. `None`: there are none.
fn matching(nodes: &[&Node], condition: impl Fn(&Node) -> bool) -> Option<String> {
    let found: Vec<&str> = nodes.iter().filter(|node| condition(node)).map(|node| node.name()).collect();
    (!found.is_empty()).then(|| names(found))
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{ClusterSpec, ManagerInfo, NodeDescription, NodeStatus, Reachability};

    use super::DataPath::{Encrypted, Plain};
    use super::*;

    fn node(change: fn(&mut Node, &mut NodeDescription)) -> Node {
        let mut description = NodeDescription {
            wire_version: TUNNEL_ADDRESSES,
            tunnel_key: vec![1; 32].into(),
            data_path_address: "10.1.1.1".to_owned(),
            ..NodeDescription::default()
        };
        let status = Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() });
        let mut node = Node { id: "n1".to_owned(), status, ..Node::default() };
        change(&mut node, &mut description);
        Node { description: Some(description), ..node }
    }

    fn cluster(data_path: DataPath, wire_version: u32) -> Cluster {
        let spec = Some(ClusterSpec { data_path: data_path.into(), ..ClusterSpec::default() });
        Cluster { spec, wire_version, ..Cluster::default() }
    }

    #[test]
    fn a_switch_that_would_cut_off_a_node_is_refused() {
        let manager = Some(ManagerInfo { address: "240.0.0.3:2377".to_owned(), ..ManagerInfo::default() });
        for (wanted, node, expected) in [
            (Plain, node(|_, _| ()), None),
            (Plain, node(|node, _| node.set_reachability(Reachability::BehindNat)), Some("firewall (n1)")),
            (Plain, node(|node, _| node.relays = [("n2".into(), "n3".into())].into()), None),
            (Plain, Node { manager, ..node(|_, _| ()) }, Some("tunnel (n1)")),
            (Encrypted, node(|_, _| ()), None),
            (Encrypted, Node { expected: true, ..Node::default() }, None),
            (Encrypted, node(|_, description| description.wire_version -= 1), Some("older version of Skep (n1)")),
            (Encrypted, node(|_, description| description.tunnel_key.clear()), Some("encryption (n1)")),
        ] {
            let current = if wanted == Plain { Encrypted } else { Plain };
            let result = data_path(&cluster(current, TUNNEL_ADDRESSES), [&node], wanted);
            let refusal = result.err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), expected.is_some(), "{refusal:?}");
            assert!(refusal.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
            assert_eq!(data_path(&cluster(wanted, TUNNEL_ADDRESSES), [&node], wanted), Ok(()));
        }
        assert!(data_path(&cluster(Plain, TUNNEL_ADDRESSES - 1), [], Encrypted).is_err());
    }

    #[test]
    fn public_addresses_and_absent_nodes_cause_a_warning() {
        assert!(data_path_warnings(&[node(|_, _| ())], Plain).is_empty());
        let public = [node(|_, description| description.data_path_address = "203.0.113.5".to_owned())];
        assert!(data_path_warnings(&public, Plain).concat().contains("addresses: n1."));
        assert!(data_path_warnings(&public, Encrypted).is_empty());
        let down = node(|node, _| node.status.get_or_insert_default().set_state(NodeState::Down));
        assert!(data_path_warnings(&[down], Encrypted).concat().contains("until they are: n1"));
    }
}
