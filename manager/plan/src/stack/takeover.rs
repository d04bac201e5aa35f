//! Keeps a service from writing to the data of one that it replaces, for example after a database has got another name in the file.
//!
//! Services may share a volume, so neither the scheduler nor the node keeps their tasks apart. Only the stack knows that one of them
//! is meant to end, or to give up the volume.

use std::sync::Arc;

use skep_proto::v1::{ContainerSpec, Service, ServiceSpec, service_spec::Mode};
use skep_state::State;

use super::content;
use crate::nodes::is_lost;
use crate::progress;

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
    let present = content::service(state, &wanted.annotations().name).unwrap_or_default();
    let is_added = |data: &&str| writes(wanted, data) && !writes(present.spec(), data);
    let added: Vec<&str> = written(wanted.task().container()).filter(is_added).collect();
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

/// Whether a specification asks for tasks that can write to the data.
pub(super) fn writes(spec: &ServiceSpec, data: &str) -> bool {
    replicas(spec) != Some(0) && written(spec.task().container()).any(|own| own == data)
}

/// `None`: the service is global, or a job.
pub(super) fn replicas(spec: &ServiceSpec) -> Option<u64> {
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
