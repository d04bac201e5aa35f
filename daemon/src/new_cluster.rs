//! The first objects of a new cluster. Pure: the caller generates the ids.

use skep_manager::ca::{self, RootCa};
use skep_proto::formats;
use skep_proto::id::{NetworkId, OwnedNodeId};
use skep_proto::time::duration_ns;
use skep_proto::v1::{
    Action, Annotations, Availability, Cluster, ClusterSpec, Command, JoinTokens, ManagerInfo, Node, NodeDescription,
    NodeSpec, NodeState, NodeStatus, Object, Role, action, object,
};
use skep_state::State;

use skep_admission::validate;
use skep_api::ApiError;
use skep_domain::defaults;

const VXLAN_PORT: u32 = 4789;
/// The address pool from which networks get their subnets, and the prefix length of each subnet.
pub(crate) const DEFAULT_POOL: &str = "10.0.0.0/8";
const SUBNET_SIZE: u32 = 24;
/// Finished tasks that are kept in each slot.
const TASK_HISTORY: u32 = 5;
/// Raft log entries between snapshots.
const SNAPSHOT_INTERVAL: u64 = 10_000;

/// The settings of a new cluster and its first manager.
#[derive(Debug, Clone)]
pub(crate) struct NewCluster {
    pub(crate) cluster_id: String,
    pub(crate) node_id: OwnedNodeId,
    pub(crate) raft_id: u64,
    /// `host:port` of the first manager.
    pub(crate) address: String,
    pub(crate) description: NodeDescription,
    /// 0 means [`VXLAN_PORT`].
    pub(crate) data_path_port: u32,
    /// Empty means [`DEFAULT_POOL`].
    pub(crate) pools: Vec<String>,
    /// 0 means [`SUBNET_SIZE`].
    pub(crate) subnet_size: u32,
    pub(crate) availability: Availability,
    pub(crate) spec: ClusterSpec,
    /// Empty if managers are not locked (autolock).
    pub(crate) unlock_key: Vec<u8>,
    /// `None`: new ones are created.
    pub(crate) tokens: Option<JoinTokens>,
    /// Name and labels of the first node.
    pub(crate) node_annotations: Annotations,
}

/// The cluster, its first node, and the ingress network. Fails if the settings are not valid.
pub(crate) fn first_objects(
    cluster_settings: &NewCluster,
    root: &RootCa,
    ids: &mut dyn FnMut() -> String,
) -> Result<Vec<Action>, ApiError> {
    let (mut objects, state) = cluster_and_node(cluster_settings, root)?;
    let ingress = validate::network(&state, validate::default_ingress(), NetworkId::new(&ids())).map_err(invalid)?;
    objects.push(put(object::Kind::Network(ingress)));
    Ok(objects)
}

fn invalid(error: validate::Error) -> ApiError {
    ApiError::bad_request(error)
}

/// The cluster and its first node, and a state with both, which the validation of further objects needs: the subnets of
/// networks come from the cluster's pools and must not overlap the node's own networks.
pub(crate) fn cluster_and_node(cluster_settings: &NewCluster, root: &RootCa) -> Result<(Vec<Action>, State), ApiError> {
    let stored = root.to_stored();
    let tokens = match &cluster_settings.tokens {
        Some(tokens) => tokens.clone(),
        None => ca::new_tokens(&stored).map_err(ApiError::internal)?,
    };
    let mut spec = cluster_settings.spec.clone();
    spec.annotations.get_or_insert_with(|| Annotations { name: "default".to_owned(), ..Annotations::default() });
    let mut cluster = Cluster {
        id: cluster_settings.cluster_id.clone(),
        spec: None,
        root_ca: Some(stored),
        join_tokens: Some(tokens),
        data_path_port: or(cluster_settings.data_path_port, VXLAN_PORT),
        default_address_pools: if cluster_settings.pools.is_empty() {
            vec![DEFAULT_POOL.to_owned()]
        } else {
            cluster_settings.pools.clone()
        },
        subnet_size: or(cluster_settings.subnet_size, SUBNET_SIZE),
        generation_base: 0,
        restored: false,
        backups: None,
        root_rotation: None,
        ca_version: 0,
        wire_version: formats::WIRE,
        unlock_key: cluster_settings.unlock_key.clone().into(),
        meta: None,
    };
    cluster.spec = Some(validate::cluster(&cluster, with_defaults(spec)).map_err(invalid)?);
    validate::pools(&cluster).map_err(invalid)?;
    let objects = vec![put(object::Kind::Cluster(cluster)), put(object::Kind::Node(first_node(cluster_settings)))];
    let mut state = State::default();
    let _ = state.apply(1, &Command { actions: objects.clone(), ..Command::default() });
    Ok((objects, state))
}

/// Fills in the defaults, so that `info` and `inspect` show them.
pub(crate) fn with_defaults(mut spec: ClusterSpec) -> ClusterSpec {
    spec.task_history_limit.get_or_insert(TASK_HISTORY);
    spec.heartbeat_ns = or(spec.heartbeat_ns, duration_ns(defaults::HEARTBEAT));
    spec.certificate_expiry_ns = or(spec.certificate_expiry_ns, duration_ns(ca::DEFAULT_LIFETIME));
    spec.snapshot_interval = or(spec.snapshot_interval, SNAPSHOT_INTERVAL);
    spec
}

/// `given`, or `default` if `given` is 0 or empty.
fn or<T: Default + PartialEq>(given: T, default: T) -> T {
    if given == T::default() { default } else { given }
}

fn first_node(cluster_settings: &NewCluster) -> Node {
    let host = cluster_settings.address.rsplit_once(':').map_or(cluster_settings.address.as_str(), |(host, _)| host);
    Node {
        id: cluster_settings.node_id.to_string(),
        spec: Some(NodeSpec {
            annotations: Some(cluster_settings.node_annotations.clone()),
            role: Role::Manager.into(),
            availability: cluster_settings.availability.into(),
            ..NodeSpec::default()
        }),
        description: Some(cluster_settings.description.clone()),
        status: Some(NodeStatus {
            state: NodeState::Ready.into(),
            address: host.trim_matches(['[', ']']).to_owned(),
            ..NodeStatus::default()
        }),
        manager: Some(ManagerInfo {
            raft_id: cluster_settings.raft_id,
            address: cluster_settings.address.clone(),
            ..ManagerInfo::default()
        }),
        certificate_role: Role::Manager.into(),
        ..Node::default()
    }
}

pub(crate) fn put(kind: object::Kind) -> Action {
    Action { kind: Some(action::Kind::Put(Object { kind: Some(kind) })) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_ingress_subnet_does_not_overlap_the_networks_of_the_first_node() {
        let root = RootCa::create(std::time::SystemTime::now()).unwrap();
        let subnet = |pools: &[&str]| {
            let description = NodeDescription {
                data_path_address: "192.168.77.1".to_owned(),
                gateway_subnet: "10.5.0.0/16".to_owned(),
                ..NodeDescription::default()
            };
            let cluster_settings = NewCluster {
                cluster_id: "c".to_owned(),
                node_id: "n".into(),
                raft_id: 1,
                address: "192.168.77.1:2377".to_owned(),
                description,
                data_path_port: 0,
                pools: pools.iter().map(|pool| (*pool).to_owned()).collect(),
                subnet_size: 0,
                availability: Availability::Active,
                unlock_key: Vec::new(),
                tokens: None,
                node_annotations: Annotations::default(),
                spec: ClusterSpec::default(),
            };
            let objects =
                first_objects(&cluster_settings, &root, &mut skep_proto::id::new).map_err(|error| error.to_string())?;
            let network = objects.into_iter().find_map(|action| match action.kind {
                Some(action::Kind::Put(Object { kind: Some(object::Kind::Network(network)) })) => Some(network.subnet),
                _ => None,
            });
            network.ok_or_else(|| "no network".to_owned())
        };
        assert_eq!(subnet(&[]).as_deref(), Ok("10.0.0.0/24"));
        assert_eq!(subnet(&["192.168.77.0/24", "10.9.0.0/16"]).as_deref(), Ok("10.9.0.0/24"));
        assert_eq!(subnet(&["192.168.76.0/22"]).as_deref(), Ok("192.168.76.0/24"));
        assert_eq!(subnet(&["10.4.255.0/24", "10.5.0.0/16"]).as_deref(), Ok("10.4.255.0/24"));
        for pool in ["192.168.77.0/24", "10.5.0.0/16"] {
            let refused = subnet(&[pool]).unwrap_err();
            assert!(refused.contains("no subnet is left"), "{refused}");
        }
    }
}
