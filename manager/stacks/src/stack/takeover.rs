//! Keeps a service from writing to the data of one that it replaces, for example after a database has got another name
//! in the file.
//!
//! Services may share a volume, so neither the scheduler nor the node keeps their tasks apart. Only the stack knows
//! that one of them is meant to end, or to give up the volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::services;
use skep_domain::services::canonical::replaces_tasks;
use skep_domain::volumes::written;
use skep_plan::orchestrate::handover::has_writing_task;
use skep_plan::progress;
use skep_proto::v1::{Service, ServiceSpec, StackRevision};
use skep_state::State;

use super::content;

/// A service of the stack whose tasks may write to data that another service is about to get.
pub(super) struct FormerWriter {
    pub(super) service: Arc<Service>,
    /// The name of the volume, or the path of the bind mount.
    pub(super) data: String,
}

/// The services of a stack that write to data which `wanted` adds to its service. `gives_up`: the revision takes that
/// data from the service, or lacks the service.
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
    let members = state.services().filter(|service| services::stack_of(service) == Some(stack));
    let writers = members.filter_map(|service| {
        let data = added.iter().copied().find(|data| may_write(state, service, data) && gives_up(service, data))?;
        Some(FormerWriter { service: Arc::clone(service), data: data.to_owned() })
    });
    writers.collect()
}

/// The data to which a service does not write yet, but will with this specification.
fn added_data<'a>(state: &State, wanted: &'a ServiceSpec) -> Vec<&'a str> {
    let present = content::service(state, &wanted.annotations().name).unwrap_or_default();
    // Another service may have got the data since the last run of a job.
    let starts_again = present.is_job() && replaces_tasks(present.spec(), wanted);
    written(wanted.task().container())
        .filter(|data| writes(wanted, data) && (starts_again || !is_writer(&present, data)))
        .collect()
}

/// Whether the tasks of a service have to stop before its own step.
///
/// One replica is stopped in any case: its update would do the same. Several tasks go on serving through their update,
/// unless that may in turn wait for the data. A job ends by itself, but its schedule would start it again.
pub(super) fn has_to_yield(state: &State, revision: &StackRevision, service: &Service) -> bool {
    if service.is_job() {
        return state.settings(service).schedule.is_some();
    }
    service.spec().replicas() == Some(1) || may_wait_for_data(state, revision, service.name())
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
        open.extend(
            service.depends_on.iter().map(|dependency| dependency.service.as_str()).filter(|other| seen.insert(other)),
        );
    }
    false
}

/// Whether a specification asks for tasks that can write to the data.
pub(super) fn writes(spec: &ServiceSpec, data: &str) -> bool {
    spec.replicas() != Some(0) && written(spec.task().container()).any(|own| own == data)
}

/// Whether a service gets tasks that can write to the data.
pub(super) fn is_writer(service: &Service, data: &str) -> bool {
    !service.is_yielding() && writes(service.spec(), data)
}

/// Whether a service has a task with the data that has not ended, or will get one.
fn may_write(state: &State, service: &Service, data: &str) -> bool {
    let gets_tasks = || match service.is_job() {
        true => {
            state.settings(service).schedule.is_some()
                && (!service.is_yielding() || service.runs().running().next().is_some())
        }
        false => !service.is_yielding() && progress::of(state, service).wanted > 0,
    };
    has_writing_task(state, service, data) || (!service.removing && writes(service.spec(), data) && gets_tasks())
}
