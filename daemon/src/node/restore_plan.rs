//! Plans the swarm that is restored from a backup: which nodes it admits, and which node the new manager replaces.
//! Pure, except for the new join tokens.
//!
//! A backup does not know what happened after it was made. So the plan never restores a way into the swarm in silence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_admission::validate;
use skep_api::ApiError;
use skep_api::backends::NodeChoices;
use skep_common::Hinted;
use skep_domain::volumes::swarm_backups;
use skep_manager::backup::Backup;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{Availability, Node, NodeDescription, NodeSpec, NodeState, NodeStatus, Role, Volume, VolumeKind};
use skep_state::{FindError, State};

/// The first manager of a restored swarm.
#[derive(Debug)]
pub(crate) struct NewManager {
    pub(crate) node_id: OwnedNodeId,
    pub(crate) raft_id: u64,
    /// `host:port`.
    pub(crate) address: String,
    pub(crate) description: NodeDescription,
    /// `Active`: that of the former node with the same host name.
    pub(crate) availability: Availability,
    /// Names of the volumes on its machine.
    pub(crate) volumes: Vec<String>,
}

/// The nodes of the backup that the user has named, by id.
#[derive(Debug, Default)]
pub(crate) struct Chosen {
    pub(crate) admitted: BTreeSet<String>,
    pub(crate) excluded: BTreeSet<String>,
}

/// The nodes that have answered, by id, each with the nodes that it knows as removed. A node may lie, so its report
/// only makes the restore ask the user.
pub(crate) type Survey = BTreeMap<String, BTreeSet<String>>;

/// The state of the restored swarm, and what its user has to know.
pub(crate) struct RestorePlan {
    pub(crate) backup: Backup,
    pub(crate) warnings: Vec<String>,
}

impl Chosen {
    /// Finds the named nodes in the state of a backup.
    pub(crate) fn find(state: &State, choices: &NodeChoices) -> Result<Self, ApiError> {
        let find = |reference: &String| match state.find_node(reference) {
            Ok(node) => Ok(node.id.clone()),
            Err(FindError::Ambiguous { candidates }) => Err(ApiError::bad_request(Hinted::new(
                format!("{reference} matches several nodes of the backup"),
                format!("give one of these ids: {}", candidates.join(", ")),
            ))),
            Err(_) => Err(ApiError::bad_request(Hinted::new(
                format!("the backup has no node {reference}"),
                format!("give one of these: {}", state.nodes().map(|node| node.name()).collect::<Vec<_>>().join(", ")),
            ))),
        };
        let admitted: BTreeSet<_> = choices.with.iter().map(find).collect::<Result<_, _>>()?;
        let excluded: BTreeSet<_> = choices.without.iter().map(find).collect::<Result<_, _>>()?;
        if let Some(id) = admitted.intersection(&excluded).next() {
            return Err(ApiError::bad_request(format!("node {id} is given with both --with and --without")));
        }
        Ok(Self { admitted, excluded })
    }
}

/// The error for a backup whose state is refused.
pub(crate) fn invalid(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("the backup can't be restored here: {error}"))
}

/// Makes `own` the only manager of the swarm in the backup.
pub(crate) fn plan(
    backup: Backup,
    own: &NewManager,
    chosen: &Chosen,
    survey: &Survey,
) -> Result<RestorePlan, ApiError> {
    let state = backup.state.clone();
    validate::joining(&state, &own.description.networks).map_err(invalid)?;
    let namesakes: Vec<&Arc<Node>> =
        state.nodes().filter(|node| node.description().hostname == own.description.hostname).collect();
    // A node that answers runs on another machine.
    let is_predecessor = |node: &&Arc<Node>| !survey.contains_key(&node.id) && is_same_machine(&state, node, own);
    let predecessors: Vec<&Arc<Node>> = namesakes.iter().copied().filter(is_predecessor).collect();
    let is_kept = |node: &&Arc<Node>| {
        !chosen.excluded.contains(&node.id) && predecessors.iter().all(|predecessor| predecessor.id != node.id)
    };
    let kept: Vec<&Arc<Node>> = state.nodes().filter(is_kept).collect();
    require_choices(&state, &kept, chosen, survey)?;

    let model = predecessors.iter().max_by_key(|node| node.meta().created_ns).copied().or_else(|| {
        let mut managers = namesakes.iter().copied().filter(|node| node.manager.is_some());
        managers.next().filter(|_| managers.next().is_none())
    });
    let node = first_node(own, model.map(|node| node.spec().clone()).unwrap_or_default());
    let mut backup = backup.with_sole_manager(node, own.raft_id, &own.address).map_err(invalid)?;
    backup.renew_join_tokens().map_err(invalid)?;
    for node in &predecessors {
        backup.move_volumes(node.id(), &own.node_id).map_err(invalid)?;
    }
    for node in state.nodes().filter(|node| !is_kept(node)) {
        backup.remove_node(node.id()).map_err(invalid)?;
    }
    backup.take_floating_ip(&own.node_id, |id| survey.contains_key(id)).map_err(invalid)?;
    debug_assert_eq!(backup.state.node_count(), kept.len() + 1, "the kept nodes and the new manager remain");
    Ok(RestorePlan { backup, warnings: warnings(&state, own, &predecessors, &kept, survey) })
}

/// The ids of the volumes that a restored state needs, and that no node which has answered can have.
pub(crate) fn lost_volumes(state: &State, own: &NewManager, survey: &Survey) -> Vec<String> {
    let needed = state.volumes().filter(|volume| swarm_backups::is_needed_after_restore(state, volume));
    // The volume of a global service keeps the id of the node that the new manager replaces.
    let is_own = |volume: &Volume| {
        volume.node_id == own.node_id.as_str()
            || volume.hostname == own.description.hostname
                && state.node(volume.node_id()).is_none()
                && own.has_volume(volume.name())
    };
    let lost = needed.filter(|volume| match is_own(volume) {
        true => volume.has_data && volume.kind() != VolumeKind::Directory && !own.has_volume(volume.name()),
        false => !survey.contains_key(&volume.node_id),
    });
    lost.map(|volume| volume.id.clone()).collect()
}

/// Whether a node with the new manager's host name ran on the new manager's machine. A host name alone does not show
/// that: the tasks of another machine would start with empty volumes.
fn is_same_machine(state: &State, node: &Node, own: &NewManager) -> bool {
    let volumes = volumes_of(state, node);
    match volumes.is_empty() {
        true => node.description().data_path_address == own.description.data_path_address,
        false => volumes.iter().any(|volume| own.has_volume(volume)),
    }
}

/// The volumes that services have on a node.
fn volumes_of<'a>(state: &'a State, node: &Node) -> BTreeSet<&'a str> {
    let stored = state.volumes_of_node(node.id()).filter(|volume| volume.kind() != VolumeKind::Directory);
    // Each machine has those of global services.
    let stored = stored.filter(|volume| !skep_domain::volumes::is_of_global(volume));
    let mut volumes: BTreeSet<&str> = stored.map(|volume| volume.name()).collect();
    for service in state.services() {
        let keys = service.volume_nodes.iter().filter(|(_, node_id)| **node_id == node.id);
        let names = keys.filter_map(|(key, _)| Some(key.split_once('/')?.1));
        let container = service.spec().task().container();
        volumes.extend(names.filter(|name| container.volumes_of_node().any(|mount| mount.source == *name)));
    }
    volumes
}

impl NewManager {
    /// Whether this machine has a volume. The placeholders in `name` match any text.
    fn has_volume(&self, name: &str) -> bool {
        let Some(((start, _), (_, end))) = name.split_once("{{").zip(name.rsplit_once("}}")) else {
            return self.volumes.iter().any(|volume| volume == name);
        };
        self.volumes.iter().any(|volume| volume.starts_with(start) && volume.ends_with(end))
    }
}

/// Fails if a node was removed after the backup, and the user has not said whether it may return.
fn require_choices(state: &State, kept: &[&Arc<Node>], chosen: &Chosen, survey: &Survey) -> Result<(), ApiError> {
    let undecided = kept.iter().filter(|node| !chosen.admitted.contains(&node.id));
    let (removed, witnesses): (Vec<String>, BTreeSet<String>) = undecided
        .filter_map(|node| {
            let (witness, _) = survey.iter().find(|(_, removed)| removed.contains(&node.id))?;
            Some((name(state, node), name(state, state.node(NodeId::new(witness))?.as_ref())))
        })
        .unzip();
    if removed.is_empty() {
        return Ok(());
    }
    let flags = |flag: &str| removed.iter().map(|node| format!("{flag} {node}")).collect::<Vec<_>>().join(" ");
    Err(ApiError::conflict(Hinted::new(
        format!(
            "the backup contains nodes that were removed later, according to {}: {}",
            Vec::from_iter(witnesses).join(", "),
            removed.join(", ")
        ),
        format!("add \"{}\" to keep them out, or \"{}\" to admit them again", flags("--without"), flags("--with")),
    )))
}

/// The host name of a node, or its id if the name does not select it.
fn name(state: &State, node: &Node) -> String {
    let hostname = &node.description().hostname;
    let is_unique = state.find_node(hostname).is_ok_and(|found| found.id == node.id);
    if is_unique { hostname.clone() } else { node.id.clone() }
}

fn warnings(
    state: &State,
    own: &NewManager,
    predecessors: &[&Arc<Node>],
    kept: &[&Arc<Node>],
    survey: &Survey,
) -> Vec<String> {
    let hostname = &own.description.hostname;
    let mut warnings = vec![
        "The join tokens are new, because those of the backup may have been rotated since. Secrets, the unlock key and the CA are \
         those of the backup: if you replaced one after the backup, replace it again."
            .to_owned(),
    ];
    let (namesakes, others): (Vec<&Arc<Node>>, Vec<&Arc<Node>>) =
        kept.iter().copied().partition(|node| node.description().hostname == *hostname);
    let silent = others.iter().filter(|node| !survey.contains_key(&node.id));
    let silent: Vec<String> = silent.map(|node| name(state, node)).collect();
    if !silent.is_empty() {
        warnings.push(format!(
            "These nodes did not answer, and can connect again: {}. If one was removed after the backup, run \"skep node rm --force\" \
             for it now.",
            silent.join(", ")
        ));
    }
    for node in namesakes {
        let volumes = Vec::from_iter(volumes_of(state, node)).join(", ");
        let tasks = if volumes.is_empty() { volumes } else { format!(" Tasks wait for its volumes: {volumes}.") };
        warnings.push(format!(
            "Node {id} is also named {hostname}, but it is another machine.{tasks} If it is lost, run \"skep node rm --force {id}\".",
            id = node.id
        ));
    }
    let missing = predecessors.iter().flat_map(|node| volumes_of(state, node)).filter(|name| !own.has_volume(name));
    warnings.extend(
        missing.map(|name| format!("Volume {name} is missing on this node, so its task waits; see \"skep status\".")),
    );
    warnings
}

/// The new manager's node. It gets the labels of `former`, because services may need them.
fn first_node(own: &NewManager, former: NodeSpec) -> Node {
    let availability = if own.availability == Availability::Active { former.availability() } else { own.availability };
    let host = own.address.rsplit_once(':').map_or(own.address.as_str(), |(host, _)| host);
    Node {
        id: own.node_id.to_string(),
        spec: Some(NodeSpec {
            annotations: Some(former.annotations.unwrap_or_default()),
            role: Role::Manager.into(),
            availability: availability.into(),
            ..former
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
