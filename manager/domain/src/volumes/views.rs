//! What clients learn about volumes, and what they may remove.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_proto::id::{OwnedNodeId, ServiceId, VolumeId};
use skep_proto::v1::{Action, Task, Volume, VolumeFacts, VolumeKind, VolumeState, VolumeView};
use skep_state::State;

use super::backups::last_backup_ns;
use super::binding::{Reach, is_of_slot};
use super::catalogue::{self, Place, Storage};
use super::explain::{self, Holders};
use super::mounters::{Mounter, Mounters};
use super::reports::{self, copy_on, is_absent, read_report};
use super::{VolumeAffinity, affinity, state_of, users};
use crate::nodes::node_name;
use crate::volumes::swarm_backups;

/// A volume about which the user has to decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeProblem {
    /// The name that commands take.
    pub volume: String,
    /// [`VolumeState::Missing`] or [`VolumeState::Ambiguous`].
    pub state: VolumeState,
    /// The node of a missing volume. It may have been removed.
    pub node_id: Option<OwnedNodeId>,
    /// The names of the services that mount it.
    pub services: Vec<String>,
    /// What is wrong, and the command that helps.
    pub text: Hinted,
}

/// Why the cluster does not forget a volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemovalError {
    /// The cluster has no object with this name.
    #[error("get {0}: no such volume")]
    Unknown(String),
    /// It is in use, or has data that only its node can remove.
    #[error("{0}")]
    Refused(Hinted),
}

/// The volumes of all nodes, those that are missing, and the directories to which services are tied. Sorted by name.
pub fn list(state: &State) -> Vec<VolumeView> {
    let mounters = Mounters::new(state);
    let ambiguous: Vec<String> = ambiguous_names(state, &mounters).into_iter().map(|(name, _)| name).collect();
    let mut views = Vec::new();
    for node in state.nodes() {
        let present = read_report(state, &node.id, |report| report.present.clone()).unwrap_or_default();
        for (name, mut facts) in present {
            let mut view = match state.volume(VolumeId::new(&name)) {
                Some(volume) if volume.node_id == node.id => {
                    let of_swarm = swarm_backups::result_of(state, &volume);
                    facts.backup_ns = facts.backup_ns.max(last_backup_ns(state, &volume));
                    facts.backup_failed |= !of_swarm.error.is_empty() && is_in_swarm_backups(state, &volume);
                    view_of(state, &volume)
                }
                other => {
                    let mut users = mounters.of(&name);
                    // The other services use the volume of its own node.
                    let runs_here = |user: &Mounter<'_>| {
                        let mut tasks = state
                            .tasks_of_node(node.id())
                            .filter(|task| !user.binding.by_slot || task.slot == user.slot);
                        tasks.any(|task| task.service_id == user.consumer.id && task.occupies_node())
                    };
                    users.retain(|user| user.consumer.exists() && (other.is_none() || runs_here(user)));
                    let state = match other {
                        Some(_) if users.is_empty() => VolumeState::Copy,
                        None if ambiguous.contains(&name) => VolumeState::Ambiguous,
                        Some(_) | None => VolumeState::Local,
                    };
                    let services = users.iter().map(|user| user.consumer.name().to_owned()).collect();
                    let (node_id, hostname) = (node.id.clone(), node.name().to_owned());
                    VolumeView { name, node_id, hostname, state: state.into(), services, ..VolumeView::default() }
                }
            };
            view.has_backup_plan |= BackupPlan::has_target(&facts.backup_labels);
            view.facts = Some(VolumeFacts { data_version: None, own_backup: None, ..facts });
            views.push(view);
        }
        let retained = read_report(state, &node.id, |report| report.retained.clone()).unwrap_or_default();
        views.extend(retained.into_iter().map(|(name, changed_ns)| VolumeView {
            name,
            node_id: node.id.clone(),
            hostname: node.name().to_owned(),
            state: VolumeState::Retained.into(),
            facts: Some(VolumeFacts { changed_ns, ..VolumeFacts::default() }),
            ..VolumeView::default()
        }));
    }
    let is_unlisted = |volume: &Volume| match volume.kind() {
        VolumeKind::Slot => volume.moving.is_some() || super::is_unavailable(state, volume),
        _ => state.node(volume.node_id()).is_none() || copy_on(state, &volume.node_id, volume.name()).is_none(),
    };
    let unlisted: Vec<&Arc<Volume>> = state.volumes().filter(|volume| is_unlisted(volume)).collect();
    let named = state.volumes().filter(|volume| volume.kind() == VolumeKind::Named);
    mark_copies(state, named.chain(unlisted.iter().copied()), &mut views);
    views.extend(unlisted.into_iter().map(|volume| view_of(state, volume)));
    views.sort_by(|a, b| (&a.name, &a.hostname).cmp(&(&b.name, &b.hostname)));
    views
}

/// Marks the rows that are only further copies of these volumes.
fn mark_copies<'a>(state: &State, volumes: impl Iterator<Item = &'a Arc<Volume>>, views: &mut [VolumeView]) {
    // By node, name, and whether the copy is retained.
    let mut owners = BTreeMap::new();
    for volume in volumes {
        for copy in catalogue::of(state, volume).into_iter().filter(|copy| copy.is_verified()) {
            let key = match copy.place {
                Place::Node(node, Storage::Volume(name)) => (node.to_string(), name, false),
                Place::Node(node, Storage::Retained) => (node.to_string(), volume.name().to_owned(), true),
                Place::Node(..) | Place::Repository { .. } => continue,
            };
            owners.entry(key).or_insert(&volume.id);
        }
    }
    for view in views.iter_mut().filter(|view| view.copies.is_empty()) {
        let key = (view.node_id.clone(), view.name.clone(), view.state() == VolumeState::Retained);
        view.copy_of = owners.get(&key).map(|id| (*id).clone()).unwrap_or_default();
    }
}

fn is_in_swarm_backups(state: &State, volume: &Volume) -> bool {
    swarm_backups::enabled(state).is_some() && swarm_backups::covers(state, volume)
}

fn view_of(state: &State, volume: &Volume) -> VolumeView {
    VolumeView {
        name: volume.id.clone(),
        node_id: volume.node_id.clone(),
        hostname: volume.hostname.clone(),
        state: state_of(state, volume).into(),
        services: volume.services.clone(),
        stack: volume.stack.clone(),
        standby: crate::volumes::pair::view(state, volume),
        facts: None,
        has_backup_plan: is_in_swarm_backups(state, volume),
        needs_recovery: super::needs_recovery(state, volume),
        copies: catalogue::of(state, volume).iter().map(|copy| copy.view(state, volume)).collect(),
        copy_of: String::new(),
    }
}

/// The volumes that are missing, and the names that services expect to be one volume while several nodes have one.
pub fn problems(state: &State) -> Vec<VolumeProblem> {
    let mounters = Mounters::new(state);
    let is_missing = |volume: &Volume| state_of(state, volume) == VolumeState::Missing;
    let missing = state.volumes().filter(|volume| is_missing(volume)).map(|volume| VolumeProblem {
        volume: volume.id.clone(),
        state: VolumeState::Missing,
        node_id: Some(volume.node_id().to_owned()),
        services: if is_surplus(state, volume) { Vec::new() } else { volume.services.clone() },
        text: explain::missing(state, volume, &affinity::holders(state, &mounters, volume.name())),
    });
    let ambiguous = ambiguous_names(state, &mounters).into_iter().map(|(name, holders)| VolumeProblem {
        state: VolumeState::Ambiguous,
        node_id: None,
        services: mounters.followers(&name).iter().map(|user| user.consumer.name().to_owned()).collect(),
        text: explain::ambiguous(state, &name, &holders),
        volume: name,
    });
    missing.chain(ambiguous).collect()
}

/// Whether a volume is that of a slot which has no task, because its service was scaled down.
fn is_surplus(state: &State, volume: &Volume) -> bool {
    let service = volume.service().filter(|_| volume.kind() == VolumeKind::Slot);
    service.and_then(|name| state.service_named(name)).is_some_and(|service| {
        let mut tasks = state.tasks_of_service(service.id()).filter(|task| task.in_service());
        !tasks.any(|task| is_of_slot(volume, service.name(), task))
    })
}

/// The data that tasks have left in anonymous volumes: the name of one volume for each service and node.
pub fn left_behind(state: &State) -> Vec<(String, Hinted)> {
    let mut found = Vec::new();
    for node in state.nodes() {
        let mut by_service: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, service) in read_report(state, &node.id, |report| report.left.clone()).unwrap_or_default() {
            if state.service_named(&service).is_some_and(|service| !service.spec().is_job()) {
                by_service.entry(service).or_default().push(name);
            }
        }
        let node = node.name();
        for (service, names) in by_service {
            let message =
                format!("old tasks of {service} left data in anonymous volumes on {node}, which new tasks don't mount");
            let all: Vec<String> = names.iter().take(explain::MAX_NAMES).map(|name| format!("{node}/{name}")).collect();
            let hint = format!(
                "mount a named volume or a tmpfs instead, copy what you need, and run: skep volume rm {}",
                all.join(" ")
            );
            found.extend(names.into_iter().next().map(|name| (name, Hinted::new(message, hint))));
        }
    }
    found
}

/// Finds data that was on another node before the volume was created. That node could not report it in time.
fn overlooked(state: &State, mounters: &Mounters<'_>, volume: &Volume) -> Option<Hinted> {
    let name = &volume.id;
    let own =
        copy_on(state, &volume.node_id, name).filter(|_| volume.moving.is_none() && volume.last_move.is_none())?;
    let (node, _) = reports::copies(state, name).into_iter().find(|(node, copy)| {
        (1..own.created_ns).contains(&copy.created_ns)
            && copy.size_bytes > Some(0)
            && state.volumes_of_node(node.id()).all(|other| other.name() != name)
    })?;
    let users = mounters.of_volume(volume);
    (!users.is_empty() && users.iter().all(|user| user.binding.reach == Reach::Cluster)).then(|| {
        Hinted::new(
            format!(
                "volume {name} was created on {}, although {} already had a volume with this name",
                volume.hostname,
                node.name()
            ),
            format!("choose the data to use: skep volume move --adopt --force {name} NODE"),
        )
    })
}

/// The volumes that a service with one replica shares with a service whose replicas have other volumes with that name,
/// those that hide earlier data, and the directories whose readers run on another node.
pub fn divided(state: &State) -> Vec<(&Arc<Volume>, Hinted)> {
    let mounters = Mounters::new(state);
    let problem = |volume: &Volume| {
        let users = mounters.of_volume(volume);
        let follower = users.iter().find(|user| user.binding.reach == Reach::Cluster && !user.consumer.is_idle())?;
        let replicated = users.iter().filter(|user| user.binding.reach == Reach::Slot);
        let mut tasks = replicated.flat_map(|user| state.tasks_of_service(ServiceId::new(user.consumer.id)));
        let task = tasks.find(|task| task.is_ready() && task.node_id != volume.node_id)?;
        let (name, node) = (&volume.id, node_name(state, task.node_id()?.as_str()));
        let (service, follower) = (state.service(task.service_id())?, follower.consumer.name());
        let service = service.name();
        Some(Hinted::new(
            format!(
                "volume {name} is not shared: {service} uses a copy on {node}, and {follower} a different one on {}",
                volume.hostname
            ),
            format!("save what you need from {node}, scale {service} to 0, and run: skep volume rm {node}/{name}"),
        ))
    };
    let shared = state.volumes().filter(|volume| volume.kind() == VolumeKind::Named && volume.services.len() > 1);
    let directories = state.volumes().filter(|volume| volume.kind() == VolumeKind::Directory);
    let with_stray_readers = directories.flat_map(|directory| {
        stray_readers(state, &mounters, directory).into_iter().map(move |problem| (directory, problem))
    });
    let hiding = state.volumes().filter_map(|volume| Some((volume, overlooked(state, &mounters, volume)?)));
    shared.filter_map(|volume| Some((volume, problem(volume)?))).chain(hiding).chain(with_stray_readers).collect()
}

/// Describes each service with a task that reads a directory on another node than its writer, and whose successor
/// would run beside the writer.
fn stray_readers(state: &State, mounters: &Mounters<'_>, directory: &Volume) -> Vec<Hinted> {
    let Some(writer) = mounters.of_volume(directory).first().map(|user| user.consumer) else { return Vec::new() };
    let path = directory.name();
    let is_stray = |task: &&Arc<Task>| {
        let affinity = || VolumeAffinity::of_task(state, mounters, task, &mut Default::default());
        task.is_ready()
            && task.node_id != directory.node_id
            && matches!(affinity(), VolumeAffinity::Node(id, _) if id == directory.node_id())
    };
    let problems = mounters.readers(writer, path).into_iter().filter_map(|reader| {
        let task = state.tasks_of_service(ServiceId::new(reader.id)).find(is_stray)?;
        let (reader, writer, node) = (reader.name(), writer.name(), node_name(state, task.node_id()?.as_str()));
        Some(Hinted::new(
            format!("{reader} reads directory {path} on {node}, but {writer} writes to it on {}", directory.hostname),
            format!("skep service update --force {reader}"),
        ))
    });
    problems.collect()
}

fn ambiguous_names(state: &State, mounters: &Mounters<'_>) -> Vec<(String, Holders)> {
    // A service that was scaled down from several replicas returns to the volume of its first slot.
    let needs_choice = |user: &Mounter<'_>| {
        let volume = user.consumer.volume(state, &user.binding, user.slot);
        user.consumer.exists() && volume.is_none_or(|volume| volume.kind() == VolumeKind::Copy)
    };
    let names = mounters.sources().into_iter().filter(|name| mounters.followers(name).iter().any(needs_choice));
    let open = names.map(|name| (name.clone(), affinity::holders(state, mounters, &name)));
    open.filter(|(_, holders)| holders.len() > 1 && !affinity::is_shared(holders)).collect()
}

/// The action that ends a volume whose node has nothing to remove: it is missing, was never created, or is a directory.
/// The next task starts on any node.
///
/// # Errors
/// The volume is unknown, in use, or has data on its node.
pub fn removal(state: &State, name: &str) -> Result<Action, RemovalError> {
    let volume = state.volume(VolumeId::new(name)).ok_or_else(|| RemovalError::Unknown(name.to_owned()))?;
    let refuse = |message: String, hint: String| Err(RemovalError::Refused(Hinted::new(message, hint)));
    if volume.moving.is_some() {
        return refuse(format!("volume {name} is being moved"), "wait for the move to finish".to_owned());
    }
    let (mut tasks, node) = (users(state, &volume), &volume.hostname);
    tasks.retain(|task| !task.is_prepared());
    if !tasks.is_empty() {
        let tasks = explain::names(tasks.iter().map(|task| task.name.clone()));
        let hint = "remove their services, or scale them to 0. A node that is lost has to be removed first".to_owned();
        return refuse(format!("remove {name}: volume is in use on node {node} by {tasks}"), hint);
    }
    let is_data = matches!(volume.kind(), VolumeKind::Named | VolumeKind::Copy);
    if is_data && state.node(volume.node_id()).is_some() && !is_absent(state, &volume) {
        let hint = format!("remove it there: skep volume rm {node}/{}", volume.name());
        return refuse(format!("volume {name} is on node {node}"), hint);
    }
    Ok(Action::remove(volume.id(), volume.meta().version))
}
