//! Says what new specifications mean for the place of their data, before they are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::labels::{BACKUP_CONTAINER, BackupPlan, Failover, VOLUME_SIZE};
use skep_proto::id::{OwnedNodeId, ServiceId, VolumeId};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Mount, MountType, ServiceSpec, Volume, VolumeKind};
use skep_state::State;

use super::affinity::{self, VolumeAffinity};
use super::binding::{Binding, Consumer, Reach, own_id, reads_node_files};
use super::explain::{self, described};
use super::mounters::{Mounter, Mounters};
use super::reports;
use crate::nodes::node_name;
use crate::volumes::eligibility::require_eligible;
use crate::volumes::pair::{Pair, has_quorum_without, unsupported_reason};

/// The most slots of a service that are checked.
const MAX_SLOTS: u64 = 100;

/// A statement about the data of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The name of the service.
    pub service: String,
    /// One line, without the name of the service: "runs on n2 with its volume db".
    pub text: String,
}

/// What a plan shows about volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Where tasks will run, and which volumes they get.
    pub notes: Vec<Finding>,
    /// Tasks would get empty volumes beside one with data. Each is among the notes, too.
    pub warnings: Vec<Finding>,
    /// A service would leave its data, or write to that of another stack, so the user has to confirm. Each is among the
    /// notes, too.
    pub risks: Vec<Finding>,
    /// Why tasks would wait until the user changes something. Each says what.
    pub refusals: Vec<Finding>,
}

/// Keeps the present constraints in a rollback if the former ones exclude the node to which the service's data has
/// moved since.
pub fn stay_with_data(state: &State, old: &ServiceSpec, spec: &mut ServiceSpec) {
    let present = &old.task().placement().constraints;
    let has_node = |spec: &ServiceSpec| check(state, &[spec]).refusals.is_empty();
    if spec.task().placement().constraints == *present || has_node(spec) {
        return;
    }
    let mut staying = spec.clone();
    staying.task.get_or_insert_default().placement.get_or_insert_default().constraints.clone_from(present);
    if has_node(&staying) {
        *spec = staying;
    }
}

/// What the scheduler would do about volumes if these services were created, or replaced those with their names.
pub fn check(state: &State, specs: &[&ServiceSpec]) -> Findings {
    let mut findings = Findings::default();
    let mounters = Mounters::with(state, specs);
    let has_data = |spec: &ServiceSpec| spec.task().container().exclusive_mounts().next().is_some();
    for spec in specs {
        let consumer = mounters.consumer(spec);
        let slots = match spec.mode {
            Some(Mode::Replicated(replicated)) => replicated.replicas.min(MAX_SLOTS),
            _ => 1,
        };
        let finding = |text| Finding { service: consumer.name().to_owned(), text };
        if slots > 0 {
            findings.notes.extend(notes(state, &mounters, consumer).into_iter().map(finding));
            let warnings: Vec<Finding> = warnings(state, &mounters, consumer).into_iter().map(finding).collect();
            let risks = [departures(state, consumer), losses(state, consumer), twins(state, &mounters, consumer)];
            let risks: Vec<Finding> = risks.into_iter().flatten().map(finding).collect();
            findings.notes.extend(warnings.iter().chain(&risks).cloned());
            findings.risks.extend(risks);
            findings.warnings.extend(warnings);
        }
        let of_backups =
            spec.task().container().mounts.iter().filter_map(|mount| backup_note(state, &mounters, consumer, mount));
        findings.notes.extend(of_backups.map(finding));
        for mount in &spec.task().container().mounts {
            let Some(failover) = mount.wanted_failover() else {
                let had_one =
                    state.volume(VolumeId::new(&mount.source)).is_some_and(|volume| volume.wanted_failover().is_some());
                if had_one && mounters.of(&mount.source).iter().all(|user| user.mount.wanted_failover().is_none()) {
                    let loss = finding(format!(
                        "volume {} will lose its standby copy, which briefly restarts its services",
                        mount.source
                    ));
                    findings.notes.push(loss.clone());
                    findings.warnings.push(loss);
                }
                continue;
            };
            let obstacle = standby_obstacle(state, consumer, mount, failover).map(finding);
            let price = "asks for a standby copy: database writes are slower, and a failover loses the last seconds";
            let note = format!("volume {} {price}; {}", mount.source, stated_size(mount));
            findings.notes.push(obstacle.clone().unwrap_or_else(|| finding(note)));
            findings.warnings.extend(obstacle);
        }
        findings.refusals.extend(changed_options(state, consumer).map(finding));
        if !has_data(spec) && !reads_node_files(spec) {
            continue;
        }
        let refusal = (1..=slots).find_map(|slot| refusal(state, &mounters, consumer, slot));
        findings.refusals.extend(refusal.map(|Hinted { message, hint }| finding(format!("{message}; {hint}"))));
    }
    findings
}

/// How much a volume with a standby can hold.
fn stated_size(mount: &Mount) -> String {
    match labelled_bytes(mount) {
        Some(bytes) => format!("{} reserves {} for it", VOLUME_SIZE.name, super::size(bytes)),
        None => format!("it grows with the free disk space, unless {} reserves some", VOLUME_SIZE.name),
    }
}

fn labelled_bytes(mount: &Mount) -> Option<u64> {
    Some(VOLUME_SIZE.read(&mount.volume.as_ref()?.labels)?.0.unsigned_abs())
}

/// Why a mount may not get the standby copy that it asks for.
fn standby_obstacle(state: &State, consumer: Consumer<'_>, mount: &Mount, failover: Failover) -> Option<String> {
    let (name, class) = (&mount.source, consumer.class());
    if !mount.is_of_node() || consumer.binding(mount, 1).is_none_or(|binding| binding.reach != Reach::Cluster) {
        return Some(format!("volume {name} gets no standby copy: that needs a local volume of one replica"));
    }
    if let Err(reason) = require_eligible(consumer) {
        return Some(format!("volume {name} gets no standby copy: {reason}"));
    }
    let nodes: Vec<_> = state.nodes().filter(|node| class.check(node).is_ok()).collect();
    if nodes.len() < 2 {
        return Some(format!("volume {name} gets no standby copy until a second node can run this service"));
    }
    if let Some((node, reason)) = nodes.iter().find_map(|node| Some((node.name(), unsupported_reason(state, node)?))) {
        return Some(format!("volume {name} can't be replicated from or to node {node}, which {reason}"));
    }
    // The nodes of an existing pair have already reserved the space.
    let has_standby = state.volume(VolumeId::new(name)).is_some_and(|volume| Pair::of(state, &volume).is_some());
    if let Some(bytes) = labelled_bytes(mount).filter(|_| !has_standby)
        && nodes
            .iter()
            .filter(|node| super::reports::free_bytes(state, &node.id).is_none_or(|free| bytes <= free))
            .count()
            < 2
    {
        let (label, size) = (VOLUME_SIZE.name, super::size(bytes));
        return Some(format!(
            "volume {name} asks for {size} ({label}), but fewer than two nodes have that much free space"
        ));
    }
    (failover == Failover::Auto && nodes.iter().any(|node| !has_quorum_without(state, &node.id)))
        .then(|| format!("volume {name} needs three reachable managers for an automatic failover"))
}

/// The nodes to which their data ties services with one task, by the names of these services.
pub fn data_nodes(state: &State, specs: &[&ServiceSpec]) -> BTreeMap<String, OwnedNodeId> {
    let mounters = Mounters::with(state, specs);
    let consumers = specs.iter().map(|spec| mounters.consumer(spec)).filter(|consumer| consumer.is_single());
    let tie = |consumer: Consumer<'_>| match VolumeAffinity::of(state, &mounters, consumer, consumer.container(), 1) {
        VolumeAffinity::Node(node, _) => Some((consumer.name().to_owned(), node)),
        _ => None,
    };
    consumers.filter_map(tie).collect()
}

fn notes(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    if consumer.is_single()
        && let VolumeAffinity::Node(node, source) =
            VolumeAffinity::of(state, mounters, consumer, consumer.container(), 1)
    {
        notes.push(format!("runs on {} with its {}", node_name(state, node.as_str()), described(&source)));
    }
    let companions = mounters.companions(state, consumer, 1);
    notes.extend(companions.iter().map(|other| {
        format!("shares {} with {}, on one node", described(&other.binding.source), other.consumer.name())
    }));
    for mount in consumer.container().exclusive_mounts() {
        let Some(binding) = consumer.binding(mount, 1) else { continue };
        let name = &binding.source;
        let kind = consumer.volume(state, &binding, 1).map(|volume| volume.kind());
        match binding.reach {
            Reach::Cluster if binding.by_slot => {
                notes.push(format!("{} is a separate volume for each replica", mount.source))
            }
            Reach::Cluster if kind == Some(VolumeKind::Copy) => {
                let Hinted { message, hint } =
                    explain::ambiguous(state, name, &affinity::holders(state, mounters, name));
                notes.push(format!("keeps its own copy: {message}; {hint}"));
            }
            Reach::Cluster => {
                let others = mounters.followers(name).into_iter().map(|other| other.consumer.name().to_owned());
                let others = explain::names(others.filter(|other| other != consumer.name()));
                if !others.is_empty() {
                    notes.push(format!("shares volume {name} with {others}, on one node"));
                }
            }
            Reach::Directory if kind.is_none() => {
                notes.push(format!("will be pinned to one node, preferably this one, because it writes to {name}"));
                let others = mounters.writers(consumer, name).into_iter().map(|other| other.consumer.name().to_owned());
                let others = explain::names(others.collect::<BTreeSet<_>>().into_iter());
                if !others.is_empty() {
                    notes.push(format!("shares directory {name} with {others} only if one node can run them all"));
                }
            }
            Reach::Directory => {}
            Reach::Slot if companions.iter().any(|other| other.binding.source == *name) => {}
            Reach::Slot | Reach::Node => {
                notes.push(format!("{name} is a separate volume on each node, with its own data"))
            }
        }
    }
    notes
}

/// The mount with the same source in the specification that the service has now.
fn present_mount(state: &State, consumer: Consumer<'_>, mount: &Mount) -> Option<Mount> {
    let service = state.service(ServiceId::new(consumer.id))?;
    service.spec().task().container().mounts.iter().find(|present| present.source == mount.source).cloned()
}

/// Says that the scheduled backups of a volume end, or that its backups can't work.
fn backup_note(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>, mount: &Mount) -> Option<String> {
    let plan_of = |mount: &Mount| BackupPlan::parse_any(&mount.volume.as_ref()?.labels).ok();
    let is_scheduled = |mount: &Mount| plan_of(mount).is_some_and(|plan| plan.schedule.is_some());
    let name = &mount.source;
    let users = mounters.followers(name);
    let ends = !users.is_empty() && !users.iter().any(|user| is_scheduled(user.mount));
    if ends && present_mount(state, consumer, mount).is_some_and(|present| is_scheduled(&present)) {
        return Some(format!("scheduled backups of volume {name} will stop"));
    }
    plan_of(mount).filter(|plan| plan.container.is_empty() && plan.has_commands())?;
    let others = users.iter().map(|user| user.consumer);
    let other = others
        .filter(|other| !other.spec.is_job() && !consumer.spec.is_job())
        .find(|other| other.name() != consumer.name())?;
    Some(format!(
        "backups of volume {name} fail while {} uses it too; name the service for their commands in {BACKUP_CONTAINER}",
        other.name()
    ))
}

/// Finds an existing volume that would get other driver options. Its node would refuse the new task after the old one
/// has stopped.
fn changed_options(state: &State, consumer: Consumer<'_>) -> Option<String> {
    let options = |mount: &Mount| {
        Some(mount.volume.as_ref()?.driver.as_ref()?.options.clone()).filter(|options| !options.is_empty())
    };
    let service = state.service(ServiceId::new(consumer.id))?;
    // Only a task that runs shows which options the volume has.
    let running =
        state.tasks_of_service(service.id()).find(|task| task.is_ready()).and_then(|task| state.spec_of(task))?;
    let differs = |new: &&Mount| {
        let mut present =
            running.container().mounts.iter().filter(|old| !old.source.is_empty() && old.source == new.source);
        present.any(|old| options(old).zip(options(new)).is_some_and(|(old, new)| old != new))
    };
    let name = &consumer.container().mounts.iter().find(differs)?.source;
    Some(format!("volume {name} exists with other driver options, and these can't be changed; give it another name"))
}

/// For a service that begins to run several tasks: the volumes whose data only the tasks on one node will see.
fn warnings(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>) -> Vec<String> {
    let was_single = state.service(ServiceId::new(consumer.id)).is_none_or(|old| Consumer::of(&old).is_single());
    let companions = mounters.companions(state, consumer, 1);
    let mut bindings = consumer.bindings(consumer.container(), 1);
    let had_all_slots = |binding: &Binding| {
        matches!(consumer.spec.mode, Some(Mode::Replicated(replicated))
            if (2..=replicated.replicas).all(|slot| consumer.volume(state, binding, slot).is_some()))
    };
    bindings.retain(|binding| {
        was_single
            && !had_all_slots(binding)
            && matches!(binding.reach, Reach::Slot | Reach::Node)
            && !companions.iter().any(|other| other.binding.source == binding.source)
    });
    let volumes = bindings.iter().filter_map(|binding| state.volume(VolumeId::new(&binding.source)));
    let warnings = volumes.filter(|volume| volume.has_data).map(|volume| {
        let (name, node) = (&volume.id, &volume.hostname);
        format!(
            "tasks on nodes other than {node} do not see the data of volume {name}, and start with an empty volume; if all tasks can safely \
             share its files, add the constraint node.hostname=={node}"
        )
    });
    let directories = consumer.container().exclusive_mounts().filter(|_| was_single);
    warnings.chain(directories.filter_map(|mount| divided_directory(state, mounters, consumer, mount))).collect()
}

/// Says that the replicas of a service do not all see a directory that it has used with one replica, or that another
/// one writes to.
fn divided_directory(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>, mount: &Mount) -> Option<String> {
    if mount.r#type() != MountType::Bind || consumer.is_single() || consumer.spec.is_global() {
        return None;
    }
    let (path, class) = (&mount.source, consumer.class());
    let own = state.volume(VolumeId::new(&own_id(consumer.name(), path))).map(|own| format!("on {}", own.hostname));
    let place = own.or_else(|| Some(format!("of {}", mounters.writers(consumer, path).first()?.consumer.name())))?;
    state.nodes().filter(|node| class.check(node).is_ok()).nth(1)?;
    Some(format!(
        "each node has its own directory {path}, so tasks on other nodes do not see the data {place}; if all tasks can safely \
         share its files, constrain them to that node"
    ))
}

/// The data that a service gives up for a volume or directory that the cluster does not know. The usual cause is a
/// deployment from another copy of the project, in which `./data` is another path.
fn departures(state: &State, consumer: Consumer<'_>) -> Vec<String> {
    let bindings = consumer.bindings(consumer.container(), 1);
    let departure = |mount: &Mount| {
        let new = consumer.binding(mount, 1).filter(|new| matches!(new.reach, Reach::Cluster | Reach::Directory))?;
        if exists(state, consumer, mount) {
            return None;
        }
        let is_left = |old: &Arc<Volume>| old.has_data && !bindings.iter().any(|kept| kept.source == old.name());
        let old = predecessor(state, consumer, mount).filter(is_left)?;
        let (target, node) = (&mount.target, &old.hostname);
        Some(format!(
            "will no longer see its data at {target}, because it mounts {} there; the data stays in {} on {node}",
            described(&new.source),
            described(&old.id)
        ))
    };
    consumer.container().exclusive_mounts().filter_map(departure).collect()
}

/// Whether the cluster knows the volume or directory of a mount.
fn exists(state: &State, consumer: Consumer<'_>, mount: &Mount) -> bool {
    consumer.binding(mount, 1).is_some_and(|binding| {
        consumer.volume(state, &binding, 1).is_some() || !reports::copies(state, &binding.source).is_empty()
    })
}

/// The data that a service no longer mounts, or exchanges for other data that exists. A line or an override file was
/// usually forgotten, or a rollback returns to an older volume.
fn losses(state: &State, consumer: Consumer<'_>) -> Vec<String> {
    let Some(service) = state.service(ServiceId::new(consumer.id)) else { return Vec::new() };
    let (old, mounts) = (Consumer::of(&service), &consumer.container().mounts);
    let loss = |former: &Mount| {
        // A source that has to exist may be a file with settings, which can travel with the stack instead.
        let is_data = former.is_of_node() || former.create_source;
        let volume = old.volume(state, &old.binding(former, 1)?, 1).filter(|volume| is_data && volume.has_data)?;
        let cause = match mounts.iter().find(|new| new.target == former.target && !new.source.is_empty()) {
            None if mounts.iter().all(|new| new.source != former.source) => {
                "it mounts no persistent storage there".to_owned()
            }
            Some(new)
                if new.source != former.source
                    && (old.container().mounts.iter().any(|other| other.source == new.source)
                        || exists(state, consumer, new)) =>
            {
                format!("it mounts {} there", described(&new.source))
            }
            _ => return None,
        };
        let (target, node) = (&former.target, &volume.hostname);
        Some(format!(
            "will no longer see its data at {target}, because {cause}; the data stays in {} on {node}",
            described(&volume.id)
        ))
    };
    old.container().exclusive_mounts().filter_map(loss).collect()
}

/// The directories that a service would begin to share with its namesake in another stack. The usual cause is a
/// deployment of the same file under another name, which runs two databases on one directory.
fn twins(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>) -> Vec<String> {
    fn name_in_file(consumer: Consumer<'_>) -> Option<&str> {
        consumer.name().strip_prefix(consumer.stack()?)
    }
    let Some(own_name) = name_in_file(consumer) else { return Vec::new() };
    let service = state.service(ServiceId::new(consumer.id));
    let is_new = |mount: &&Mount| {
        let mut former = service.iter().flat_map(|service| service.spec().task().container().exclusive_mounts());
        mount.r#type() == MountType::Bind && former.all(|former| former.source != mount.source)
    };
    let shared = |other: Mounter<'_>| {
        let (name, stack) = (other.consumer.name(), other.consumer.stack()?);
        let is_twin =
            name != consumer.name() && name_in_file(other.consumer) == Some(own_name) && !other.consumer.is_idle();
        let directory = other.consumer.volume(state, &other.binding, other.slot).filter(|_| is_twin)?;
        let node = state.node(directory.node_id()).filter(|node| consumer.class().check(node).is_ok())?;
        Some(format!("may write to {} on {} while {name} of stack {stack} does", described(&directory.id), node.name()))
    };
    let mounts = consumer.container().exclusive_mounts().filter(is_new);
    mounts.flat_map(|mount| mounters.of(&mount.source)).filter_map(shared).collect()
}

/// What a service has had in the place of a mount. For one that was removed: its directory with the same last name.
fn predecessor(state: &State, consumer: Consumer<'_>, mount: &Mount) -> Option<Arc<Volume>> {
    let Some(service) = state.service(ServiceId::new(consumer.id)) else {
        let is_alike = |volume: &&Arc<Volume>| {
            volume.kind() == VolumeKind::Directory
                && volume.service() == Some(consumer.name())
                && Path::new(volume.name()).file_name() == Path::new(&mount.source).file_name()
        };
        return state.volumes().find(is_alike).cloned();
    };
    let old = Consumer::of(&service);
    let former = old.container().exclusive_mounts().find(|former| former.target == mount.target)?;
    old.volume(state, &old.binding(former, 1)?, 1)
}

fn refusal(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>, slot: u64) -> Option<Hinted> {
    match VolumeAffinity::of(state, mounters, consumer, consumer.container(), slot) {
        VolumeAffinity::Anywhere | VolumeAffinity::First(_) | VolumeAffinity::Moving(_) => None,
        VolumeAffinity::Blocked(obstacle) => Some(obstacle),
        VolumeAffinity::Node(node, source) => {
            let node = state.node(&node).filter(|node| consumer.class().check(node).is_err())?;
            let message =
                format!("{} is on node {}, which the service's constraints exclude", described(&source), node.name());
            Some(Hinted::new(message, format!("let the service run there, or {}", explain::way_out(&source))))
        }
    }
}
