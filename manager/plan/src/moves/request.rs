//! Starts and cancels moves. Everything that the managers can know is checked before anything changes.

use skep_domain::nodes::{node_name, node_state};
use skep_domain::verification::is_available;
use skep_domain::volumes::catalogue::{self, Place, Storage};
use skep_domain::volumes::eligibility::require_eligible;
use skep_domain::volumes::group::{VolumeGroup, locate};
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::moves::{ActiveMove, MAX_MOVES, absence, active, with_record};
use skep_domain::volumes::pair::{Pair, failover_of, unsupported_reason};
use skep_domain::volumes::{self, Consumer, Mounters};
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{Action, MovePhase, Node, RecoverySource, Service, Standby, Volume, VolumeMove};
use skep_state::State;

use crate::schedule::{NoVacancy, Vacancies};

/// Where the target of a move gets the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveMode {
    /// From the volume's node.
    Copy,
    /// It has the data already. Refused if services may have written something that this data lacks.
    Adopt,
    /// It has the data already, and the user accepts that newer data is left behind.
    ForcedAdopt,
    /// Like [`Self::ForcedAdopt`], but it fails if the volume works again before the switch.
    Recover,
}

/// The actions that start a move with the id `id`, and its record. If the volume is on its way to that node or has
/// moved there, there are no actions, and the record is that of this move.
///
/// # Errors
/// The move would fail, or leave a service without a node.
pub fn start(
    state: &State,
    name: &str,
    target: &Node,
    mode: MoveMode,
    id: &str,
    now: UnixTime,
) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    let adopt = mode != MoveMode::Copy;
    let is_recovery = mode == MoveMode::Recover && volumes::has_catalogue(state);
    let record = VolumeMove { adopt, is_recovery, ..new_record(id, target, now) };
    if let Some(running) = running_move(state, name) {
        let earlier = running.record;
        match (adopt, earlier.phase(), earlier.adopt) {
            _ if (&earlier.target_node_id, earlier.adopt) == (&target.id, adopt) => {
                return Ok((Vec::new(), earlier.clone()));
            }
            (true, MovePhase::Switched, true) => {}
            // No task has run on the target, and the source's copy is still frozen.
            (true, MovePhase::Switched, false) if earlier.source_node_id == target.id => {
                let (volumes, source_node_id) = (earlier.volumes.clone(), earlier.target_node_id.clone());
                let record = VolumeMove { phase: MovePhase::Done.into(), volumes, source_node_id, ..record };
                return Ok((put(running.volumes.iter().map(|volume| volume.as_ref()), &record), record));
            }
            _ => return Err(moving(state, name, earlier)),
        }
    }
    require_usable(state, target)?;
    if is_evacuating_volumes(state, target) {
        return Err(MoveError::TargetAway { node: target.name().to_owned(), absence: "is being drained" });
    }
    let mounters = Mounters::new(state);
    if mode == MoveMode::Adopt {
        require_no_loss(state, name, target)?;
    }
    if adopt {
        return adoption(state, &mounters, name, record);
    }
    let volume = locate(state, name)?;
    if volume.node_id == target.id {
        // A client that was interrupted repeats its request.
        let is_present = !volumes::is_absent(state, &volume);
        let done = volume.last_move.filter(|last| last.phase() == MovePhase::Done && is_present);
        let same = MoveError::SameNode { volume: volume.id, node: target.name().to_owned() };
        return done.map(|done| (Vec::new(), done)).ok_or(same);
    }
    let group = VolumeGroup::of(state, &mounters, volume)?;
    let record = for_group(state, &group, record)?;
    require_place(state, group.slots(), &target.id)?;
    if let Some(volume) = group.volumes.values().find(|volume| has_other_data(state, target, volume)) {
        return Err(MoveError::Occupied { volume: volume.id.clone(), node: target.name().to_owned() });
    }
    Ok((put(group.volumes.values(), &record), record))
}

/// Whether volumes are leaving a node that is drained afterwards.
pub(super) fn is_evacuating_volumes(state: &State, node: &Node) -> bool {
    active(state)
        .values()
        .any(|running| running.record.source_node_id == node.id && !running.record.drain_id.is_empty())
}

/// Whether a node reports files under the name of a volume. The source of its last move may do so until it has retired
/// them.
fn has_other_data(state: &State, node: &Node, volume: &Volume) -> bool {
    let has_left = |last: &VolumeMove| last.phase() == MovePhase::Done && !last.adopt && last.source_node_id == node.id;
    volumes::copy_on(state, &node.id, &volume.id).is_some_and(|copy| copy.size_bytes > Some(0))
        && !volume.last_move.as_ref().is_some_and(has_left)
}

/// Refuses an adoption after which services may lack something that they have written.
fn require_no_loss(state: &State, name: &str, target: &Node) -> Result<(), MoveError> {
    let (volume, node) = (name.to_owned(), target.name().to_owned());
    if standby_on(state, name, &target.id).is_some() {
        return Err(MoveError::OnlyStandby { volume, node });
    }
    if let Some(at_ns) = volumes::retained_on(state, &target.id, name) {
        let time = volumes::utc(at_ns);
        return Err(match volumes::copy_on(state, &target.id, name) {
            Some(_) => MoveError::TwoCopies { volume, node, time },
            None => MoveError::Outdated { volume, node, time },
        });
    }
    if volumes::copy_on(state, &target.id, name).is_some_and(|copy| copy.size_bytes == Some(0))
        && let Some((retaining_node, _)) = volumes::retaining_nodes(state, name).next()
    {
        return Err(MoveError::Empty { volume, retaining_node: retaining_node.name().to_owned(), node });
    }
    let stored = state.volume(VolumeId::new(name)).filter(|stored| volumes::mismatch(state, stored).is_none());
    let stored =
        stored.filter(|stored| stored.node_id != target.id && stored.has_data && !volumes::is_absent(state, stored));
    let has_copy =
        volumes::copy_on(state, &target.id, name).is_some() || renamed_copy(state, name, &target.id).is_some();
    match stored.and_then(|stored| state.node(stored.node_id())) {
        None => Ok(()),
        Some(_) if !has_copy => Err(MoveError::NoCopy { volume, node }),
        Some(primary) => Err(MoveError::HasPrimary { volume, primary: primary.name().to_owned(), node }),
    }
}

/// The other name under which a node has its newest copy of a volume. `None` also if it has data under the name itself.
fn renamed_copy(state: &State, name: &str, node_id: &str) -> Option<RecoverySource> {
    let volume = state.volume(VolumeId::new(name)).filter(|_| volumes::has_catalogue(state))?;
    if volumes::copy_on(state, node_id, name).is_some() || volumes::retained_on(state, node_id, name).is_some() {
        return None;
    }
    catalogue::of(state, &volume).into_iter().find_map(|copy| match copy.place {
        Place::Node(id, Storage::Volume(renamed)) if id.as_str() == node_id => {
            Some(RecoverySource { copy: Some(Source::Volume(renamed)) })
        }
        Place::Node(..) | Place::Repository { .. } => None,
    })
}

pub(crate) fn new_record(id: &str, target: &Node, now: UnixTime) -> VolumeMove {
    VolumeMove {
        id: id.to_owned(),
        target_node_id: target.id.clone(),
        pass: 1,
        started_ns: now.as_ns(),
        checked_ns: now.as_ns(),
        ..VolumeMove::default()
    }
}

/// Adds the volumes and their node to a new record, if they can leave that node.
pub(crate) fn for_group(state: &State, group: &VolumeGroup, mut record: VolumeMove) -> Result<VolumeMove, MoveError> {
    for (name, volume) in &group.volumes {
        if let Some(other) = &volume.moving {
            return Err(moving(state, name, other));
        }
        let source = state.node(volume.node_id());
        if let Some(absence) = absence(source.as_ref().map(|node| node_state(node))) {
            let node = source.map_or_else(|| volume.hostname.clone(), |node| node.name().to_owned());
            return Err(MoveError::SourceAway { volume: name.clone(), node, absence });
        }
        source.iter().try_for_each(|source| require_usable(state, source))?;
        if volumes::is_absent(state, volume) {
            return Err(MoveError::NoCopy { volume: name.clone(), node: node_name(state, &volume.node_id) });
        }
        require_newest(state, volume)?;
        require_no_job(state, volume)?;
        record.source_node_id.clone_from(&volume.node_id);
        record.volumes.push(name.clone());
    }
    Ok(with_storage(state, group, record))
}

/// Adds to a record where its target stores the volumes, and whether it has their standby copy to begin with.
pub(super) fn with_storage(state: &State, group: &VolumeGroup, record: VolumeMove) -> VolumeMove {
    let to_subvolume = needs_subvolume(state, group, &record.target_node_id);
    let standby = current_standby(state, group).filter(|standby| standby.node_id == record.target_node_id);
    VolumeMove { to_subvolume, standby_id: standby.map(|standby| standby.id.clone()).unwrap_or_default(), ..record }
}

/// Whether a node is to store a group where it can take snapshots.
pub(super) fn needs_subvolume(state: &State, group: &VolumeGroup, node_id: &str) -> bool {
    failover_of(group.volumes.values()).is_some()
        && group.require_single_users().is_ok()
        && group.slots().iter().all(|(service, _)| require_eligible(Consumer::of(service)).is_ok())
        && state.node(NodeId::new(node_id)).is_some_and(|node| unsupported_reason(state, &node).is_none())
}

/// The standby to which a group can move without a whole copy.
pub(super) fn current_standby<'a>(state: &'a State, group: &VolumeGroup) -> Option<&'a Standby> {
    let pair = Pair::of(state, group.volumes.values().next()?)?;
    (pair.is_current() && group.volumes.keys().eq(&pair.names())).then_some(pair.standby)
}

/// The standby of a volume, if it is this node and has a copy to adopt.
fn standby_on<'a>(state: &'a State, name: &str, node_id: &str) -> Option<Pair<'a>> {
    let volume = state.volume(VolumeId::new(name))?;
    Pair::adoptable(state, &volume).filter(|pair| pair.standby.node_id == node_id)
}

/// An adoption is about one volume, because the user chooses the copy of each. A standby copy is adopted as a whole.
fn adoption(
    state: &State,
    mounters: &Mounters<'_>,
    name: &str,
    record: VolumeMove,
) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    if let Some(pair) = standby_on(state, name, &record.target_node_id) {
        let record = pair.promotion(record);
        obstacle(state, mounters, &record).map_or(Ok(()), Err)?;
        return Ok((put(pair.volumes, &record), record));
    }
    let mut record = VolumeMove { volumes: vec![name.to_owned()], ..record };
    let volume = if state.volume(VolumeId::new(name)).is_some() {
        // The target is asked whether it has a copy: it may be one that it keeps from before a move.
        let volume = locate(state, name)?;
        record.source_node_id.clone_from(&volume.node_id);
        Volume { recovery: renamed_copy(state, name, &record.target_node_id), ..volume }
    } else {
        let target_id = &record.target_node_id;
        match (volumes::copy_on(state, target_id, name), volumes::retained_on(state, target_id, name)) {
            (Some(copy), _) if copy.shared => return Err(MoveError::Shared(name.to_owned())),
            (None, None) => {
                return Err(MoveError::NoCopy { volume: name.to_owned(), node: node_name(state, target_id) });
            }
            _ => record.set_phase(MovePhase::Switched),
        }
        Volume { id: name.to_owned(), ..Volume::default() }
    };
    obstacle(state, mounters, &record).map_or(Ok(()), Err)?;
    Ok((put([&volume], &record), record))
}

/// Why the users of a move's volumes could not run on its target.
pub(crate) fn obstacle(state: &State, mounters: &Mounters<'_>, record: &VolumeMove) -> Option<MoveError> {
    let group = VolumeGroup::exactly(state, mounters, &record.volumes);
    if record.adopt {
        // A service that is down has nothing to lose. Its constraints may still name the node that was lost.
        let mut tasks = group.slots().into_iter().flat_map(|(service, slot)| state.tasks_of_slot(service.id(), slot));
        let stops_task = tasks.any(|task| is_available(state, task) && task.node_id != record.target_node_id);
        return require_place(state, group.slots(), &record.target_node_id).err().filter(|_| stops_task);
    }
    let check = || {
        for volume in group.volumes.values() {
            require_newest(state, volume)?;
            require_no_job(state, volume)?;
            let tied = VolumeGroup::of(state, mounters, volume.clone())?;
            if let Some(added) = tied.volumes.into_keys().find(|name| !record.volumes.contains(name)) {
                return Err(MoveError::Grown(added));
            }
        }
        require_place(state, with_unscheduled_replicas(state, group.slots()), &record.target_node_id)
    };
    check().err()
}

/// Refuses to copy other or older data: on the target, it would count as the volume.
fn require_newest(state: &State, volume: &Volume) -> Result<(), MoveError> {
    match volumes::mismatch(state, volume) {
        Some(_) => Err(MoveError::Mismatch { volume: volume.id.clone(), node: node_name(state, &volume.node_id) }),
        None => Ok(()),
    }
}

/// Refuses to interrupt a job such as a migration. One with a schedule does not count, because it might always be
/// running.
pub(super) fn require_no_job(state: &State, volume: &Volume) -> Result<(), MoveError> {
    let running = volumes::users(state, volume).into_iter().filter(|task| task.job && task.in_service());
    let mut jobs = running.filter_map(|task| state.service(task.service_id()));
    jobs.find(|job| state.settings(job).schedule.is_none())
        .map_or(Ok(()), |job| Err(MoveError::JobRuns(job.name().to_owned())))
}

/// Checks that the tasks of these slots can run on a node.
fn require_place(state: &State, slots: Vec<(&Service, u64)>, target_id: &str) -> Result<(), MoveError> {
    require_vacancy(state, Vacancies::of(state, &slots), slots, target_id)
}

/// A replica that has never had a node has no volume yet. But it follows the others, and would take the room of a task
/// that the move has stopped.
fn with_unscheduled_replicas<'a>(state: &State, mut slots: Vec<(&'a Service, u64)>) -> Vec<(&'a Service, u64)> {
    for task in state.pending_tasks().filter(|task| task.is_blocked() && !task.is_prepared()) {
        let of_service = || slots.iter().filter(|(service, _)| service.id == task.service_id);
        let is_known = of_service().any(|(_, slot)| *slot == task.slot);
        if let Some(&(service, _)) = of_service().next().filter(|_| !is_known) {
            slots.push((service, task.slot));
        }
    }
    slots
}

/// Like [`require_place`], if the node of the volumes were lost now. Its other volumes would need room too.
pub(crate) fn require_place_after_loss(state: &State, group: &VolumeGroup, pair: &Pair<'_>) -> Result<(), MoveError> {
    let vacancies = Vacancies::after_loss(state, &group.slots(), NodeId::new(pair.primary_id()));
    require_vacancy(state, vacancies, group.slots(), &pair.standby.node_id)
}

fn require_vacancy(
    state: &State,
    mut vacancies: Vacancies<'_>,
    mut slots: Vec<(&Service, u64)>,
    target_id: &str,
) -> Result<(), MoveError> {
    let runs_there =
        |id, slot| state.tasks_of_slot(id, slot).any(|task| task.node_id == target_id && task.occupies_node());
    slots.retain(|(service, slot)| !runs_there(service.id(), *slot));
    match vacancies.take(&slots, |node| node.id == target_id) {
        Ok(_) => Ok(()),
        Err(NoVacancy { service, reason }) => {
            Err(MoveError::NoPlace { service, node: node_name(state, target_id), reason })
        }
    }
}

/// Checks that a node can take part in another move.
pub(super) fn require_usable(state: &State, node: &Node) -> Result<(), MoveError> {
    let name = || node.name().to_owned();
    let takes_part = |record: &&VolumeMove| [&record.source_node_id, &record.target_node_id].contains(&&node.id);
    match absence(Some(node_state(node))) {
        Some(absence) => Err(MoveError::TargetAway { node: name(), absence }),
        None if active(state).values().map(|running| running.record).filter(takes_part).count() >= MAX_MOVES => {
            Err(MoveError::TooManyMoves(name()))
        }
        None => Ok(()),
    }
}

/// The actions that end the move of a volume before its switch, and its last record.
///
/// # Errors
/// The volume does not move, or has switched.
pub fn cancel(state: &State, name: &str) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    let ActiveMove { record, volumes } =
        running_move(state, name).ok_or_else(|| MoveError::NotMoving(name.to_owned()))?;
    if record.phase() == MovePhase::Switched {
        let node = node_name(state, &record.target_node_id);
        return Err(MoveError::TooLate { volume: name.to_owned(), node });
    }
    let record = VolumeMove { phase: MovePhase::Cancelled.into(), ..record.clone() };
    Ok((put(volumes.iter().map(|volume| volume.as_ref()), &record), record))
}

pub(super) fn running_move<'a>(state: &'a State, name: &str) -> Option<ActiveMove<'a>> {
    active(state).into_values().find(|running| running.volumes.iter().any(|volume| volume.id == name))
}

fn moving(state: &State, name: &str, record: &VolumeMove) -> MoveError {
    MoveError::Moving { volume: name.to_owned(), node: node_name(state, &record.target_node_id) }
}

pub(super) fn put<'a>(volumes: impl IntoIterator<Item = &'a Volume>, record: &VolumeMove) -> Vec<Action> {
    volumes.into_iter().map(|volume| Action::put(with_record(volume, record))).collect()
}
