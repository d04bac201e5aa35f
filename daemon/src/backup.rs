//! Reads the backup of a swarm, and plans the swarm that is restored from it. Pure, except for the keys of the new
//! manager.

use std::net::IpAddr;
use std::time::Duration;

use skep_api::ApiError;
use skep_manager::backup::Backup;
use skep_manager::ca::{self, Issuer};
use skep_manager::peer::Peer;
use skep_plan::validate;
use skep_proto::v1::{Availability, Node, NodeDescription, NodeSpec, NodeState, NodeStatus, Role};
use skep_state::State;

pub use skep_manager::backup::Header;

/// The objects in a backup, by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// When and with which version the backup was made.
    pub header: Header,
    /// The id of the swarm.
    pub swarm: String,
    /// Its managers need the unlock key after a restart.
    pub autolock: bool,
    /// Host names.
    pub nodes: Vec<String>,
    /// Names of services.
    pub services: Vec<String>,
    /// Names of networks.
    pub networks: Vec<String>,
    /// Names of secrets.
    pub secrets: Vec<String>,
    /// Names of configs.
    pub configs: Vec<String>,
}

/// Checks the response of `POST /swarm/backup` completely, without a daemon.
///
/// # Errors
/// The backup is damaged, or a newer version of Skep made it.
pub fn read(backup: &[u8]) -> Result<Contents, String> {
    let Backup { header, state, .. } = Backup::decode(backup, crate::VERSION).map_err(|error| error.to_string())?;
    let sorted = |names: &mut dyn Iterator<Item = String>| {
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names
    };
    Ok(Contents {
        header,
        swarm: state.cluster().map(|cluster| cluster.id.clone()).unwrap_or_default(),
        autolock: state.cluster().is_some_and(|cluster| !cluster.unlock_key.is_empty()),
        nodes: sorted(&mut state.nodes().map(|node| node.description().hostname.clone())),
        services: sorted(&mut state.services().map(|service| service.name().to_owned())),
        networks: sorted(&mut state.networks().map(|network| network.name().to_owned())),
        secrets: sorted(&mut state.secrets().map(|secret| secret.name().to_owned())),
        configs: sorted(&mut state.configs().map(|config| config.name().to_owned())),
    })
}

/// The first manager of a restored swarm.
#[derive(Debug)]
pub(crate) struct NewManager {
    pub(crate) node_id: String,
    pub(crate) raft_id: u64,
    /// `host:port`.
    pub(crate) address: String,
    pub(crate) description: NodeDescription,
    /// `Active`: that of the former node with the same host name.
    pub(crate) availability: Availability,
}

/// A swarm that is ready to start.
pub(crate) struct Restored {
    pub(crate) backup: Backup,
    pub(crate) issuer: Issuer,
    pub(crate) subject: Peer,
    pub(crate) certificate_lifetime: Duration,
    /// The Raft ids and addresses of the managers in the backup.
    pub(crate) former_managers: Vec<(u64, String)>,
    /// The ids, host names and addresses of all nodes in the backup.
    pub(crate) nodes: Vec<(String, String, IpAddr)>,
}

/// Makes `own` the only manager of the swarm in the backup.
pub(crate) fn plan(backup: Backup, own: NewManager) -> Result<Restored, ApiError> {
    let invalid =
        |error: &dyn std::fmt::Display| ApiError::bad_request(format!("the backup can't be restored here: {error}"));
    let state = &backup.state;
    let cluster = state.cluster().ok_or_else(|| invalid(&"it contains no swarm"))?;
    validate::joining(state, &own.description.networks).map_err(|error| invalid(&error))?;
    let issuer = Issuer::of(&cluster).map_err(|error| invalid(&error))?;
    let former_managers = state.managers().filter_map(|node| node.manager.as_ref());
    let former_managers = former_managers.map(|manager| (manager.raft_id, manager.address.clone())).collect();
    let nodes = state.nodes().filter_map(|node| {
        let description = node.description();
        Some((node.id.clone(), description.hostname.clone(), description.data_path_address.parse().ok()?))
    });
    let nodes = nodes.collect();
    let subject = Peer { node_id: own.node_id.clone(), role: Role::Manager, cluster_id: cluster.id.clone() };
    let node = first_node(state, &own);
    let backup = backup.with_sole_manager(node, own.raft_id, &own.address).map_err(|error| invalid(&error))?;
    let certificate_lifetime = ca::certificate_lifetime(&cluster);
    Ok(Restored { backup, issuer, subject, certificate_lifetime, former_managers, nodes })
}

/// The new manager's node. It gets the labels of a former manager with the same host name, because services may need them.
fn first_node(state: &State, own: &NewManager) -> Node {
    let mut same = state.managers().filter(|node| node.description().hostname == own.description.hostname);
    let former = match (same.next(), same.next()) {
        (Some(node), None) => node.spec().clone(),
        _ => NodeSpec::default(),
    };
    let availability = if own.availability == Availability::Active { former.availability() } else { own.availability };
    let host = own.address.rsplit_once(':').map_or(own.address.as_str(), |(host, _)| host);
    Node {
        id: own.node_id.clone(),
        spec: Some(NodeSpec {
            annotations: Some(former.annotations.unwrap_or_default()),
            role: Role::Manager.into(),
            availability: availability.into(),
        }),
        description: Some(own.description.clone()),
        status: Some(NodeStatus {
            state: NodeState::Ready.into(),
            address: host.trim_matches(['[', ']']).to_owned(),
            ..NodeStatus::default()
        }),
        certificate_role: Role::Manager.into(),
        ..Node::default()
    }
}
