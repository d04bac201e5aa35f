//! Keeps a service from writing to the data of one that it replaces, for example after a database has got another name in the file.
//!
//! Services may share a volume, so neither the scheduler nor the node keeps their tasks apart. Only the stack knows that one of them
//! is meant to end, or to give up the volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::v1::{ContainerSpec, Replicated, Service, ServiceSpec, StackRevision, service_spec::Mode};
use skep_state::State;

use super::apply::{Goal, runs_once};
use super::content;
use crate::nodes::is_lost;
use crate::progress;

/// A constraint that no node satisfies. It stops the tasks of a global service, which can't be scaled.
const NO_NODE: &str = "node.id==stopped-until-its-volume-is-handed-over";

/// A service of the stack whose tasks may write to data that another service is about to get.
pub(super) struct FormerWriter {
    pub(super) service: Arc<Service>,
    /// The name of the volume, or the path of the bind mount.
    pub(super) data: String,
}

/// The services of a stack that write to data which `wanted` adds to its service. `gives_up`: the revision takes that data from the
/// service, or lacks the service.
pub(super) fn former_writers(
    state: &State,
    stack: &str,
    wanted: &ServiceSpec,
    gives_up: impl Fn(&Service, &str) -> bool,
) -> Vec<FormerWriter> {
    let added = added_data(state, wanted);
    if added.is_empty() {
        return Vec::new();
    }
    let members = state.services().filter(|service| content::stack_of(service) == Some(stack));
    let writers = members.filter_map(|service| {
        let data = added.iter().copied().find(|data| may_write(state, service, data) && gives_up(service, data))?;
        Some(FormerWriter { service: Arc::clone(service), data: data.to_owned() })
    });
    writers.collect()
}

/// The data to which a service does not write yet, but will with this specification.
fn added_data<'a>(state: &State, wanted: &'a ServiceSpec) -> Vec<&'a str> {
    let present = content::service(state, &wanted.annotations().name).unwrap_or_default();
    written(wanted.task().container()).filter(|data| writes(wanted, data) && !writes(present.spec(), data)).collect()
}

/// Stops the tasks of a service until its own step, if waiting for that step would not do. Returns whether it has changed `spec`.
///
/// One replica is stopped in any case: its update would do the same. Several tasks go on serving through their update, unless that
/// may in turn wait for the data. A job ends by itself.
pub(super) fn suspend(state: &State, revision: &StackRevision, spec: &mut ServiceSpec) -> bool {
    if spec.is_job() || (replicas(spec) != Some(1) && !may_wait_for_data(state, revision, &spec.annotations().name)) {
        return false;
    }
    if spec.is_global() {
        spec.task.get_or_insert_default().placement.get_or_insert_default().constraints = vec![NO_NODE.to_owned()];
    } else {
        spec.mode = Some(Mode::Replicated(Replicated { replicas: 0 }));
    }
    true
}

/// Whether a service of the revision, or one that it depends on, gets data to which another service still writes.
fn may_wait_for_data(state: &State, revision: &StackRevision, name: &str) -> bool {
    let (mut open, mut seen) = (vec![name], BTreeSet::from([name]));
    while let Some(next) = open.pop() {
        let Some(service) = revision.services.iter().find(|service| service.name() == next) else { continue };
        let has_writer = |data: &&str| state.services().any(|other| may_write(state, other, data));
        if added_data(state, service.spec()).iter().any(has_writer) {
            return true;
        }
        open.extend(service.depends_on.iter().map(|it| it.service.as_str()).filter(|other| seen.insert(other)));
    }
    false
}

/// For a job that the stack does not have yet: a job that the revision lacks, and that still runs. It is usually the same migration
/// under its former name.
pub(super) fn former_job(state: &State, goal: Goal<'_>, wanted: &ServiceSpec) -> Option<Arc<Service>> {
    if goal.is_rollback || !runs_once(wanted) || content::service(state, &wanted.annotations().name).is_some() {
        return None;
    }
    let is_former = |job: &&Arc<Service>| {
        content::stack_of(job) == Some(goal.stack)
            && runs_once(job.spec())
            && goal.spec_of(job.name()).is_none()
            && state.tasks_of_service(job.id()).any(|task| task.occupies_node() && !is_lost(state, task))
    };
    state.services().find(is_former).cloned()
}

/// Whether a specification asks for tasks that can write to the data.
pub(super) fn writes(spec: &ServiceSpec, data: &str) -> bool {
    let is_suspended = replicas(spec) == Some(0) || spec.task().placement().constraints == [NO_NODE];
    !is_suspended && written(spec.task().container()).any(|own| own == data)
}

/// `None`: the service is global, or a job.
fn replicas(spec: &ServiceSpec) -> Option<u64> {
    if let Some(Mode::Replicated(replicated)) = spec.mode { Some(replicated.replicas) } else { None }
}

/// Whether a service has a task with the data that has not ended, or will get one. As for the removal of a service, nothing waits
/// for a node that is down.
fn may_write(state: &State, service: &Service, data: &str) -> bool {
    let running =
        state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal() && !is_lost(state, task));
    running.filter_map(|task| state.spec_of(task)).any(|spec| written(spec.container()).any(|own| own == data))
        || (!service.removing
            && !service.is_job()
            && writes(service.spec(), data)
            && progress::of(state, service).wanted > 0)
}

/// The volumes and directories of a node to which a container can write.
fn written(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    container.exclusive_mounts().filter(|mount| !mount.read_only).map(|mount| mount.source.as_str())
}
