//! Keeps a service from writing to the data of one that it replaces, for example after a database has got another name in the file.
//!
//! Services may share a volume, so neither the scheduler nor the node keeps their tasks apart. Only the stack knows that one of them
//! is meant to end.

use std::sync::Arc;

use skep_proto::v1::{Service, ServiceSpec};
use skep_state::State;

use super::content;
use crate::progress;

/// A service of the stack whose tasks may write to data that another service is about to get.
pub(super) struct FormerWriter {
    pub(super) service: Arc<Service>,
    /// The name of the volume, or the path of the bind mount.
    pub(super) data: String,
}

/// The services of a stack that write to data which `wanted` adds to its service. `is_leaving`: the revision lacks the service.
pub(super) fn former_writers(
    state: &State,
    stack: &str,
    wanted: &ServiceSpec,
    is_leaving: impl Fn(&Service) -> bool,
) -> Vec<FormerWriter> {
    let present = content::service(state, &wanted.annotations().name).unwrap_or_default();
    let is_added = |data: &&str| written(present.spec()).all(|own| own != *data);
    let added: Vec<&str> = written(wanted).filter(is_added).collect();
    if added.is_empty() {
        return Vec::new();
    }
    let leaving = state.services().filter(|service| content::stack_of(service) == Some(stack) && is_leaving(service));
    let writers = leaving.filter_map(|service| {
        let data = written(service.spec()).find(|data| added.contains(data))?;
        may_run(state, service).then(|| FormerWriter { service: Arc::clone(service), data: data.to_owned() })
    });
    writers.collect()
}

/// Whether a service has a task that has not ended, or will get one.
fn may_run(state: &State, service: &Service) -> bool {
    state.tasks_of_service(service.id()).any(|task| !task.observed().is_terminal())
        || (!service.removing && !service.is_job() && progress::of(state, service).wanted > 0)
}

/// The volumes and directories of a node to which the tasks of a service can write.
fn written(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task().container().exclusive_mounts().filter(|mount| !mount.read_only).map(|mount| mount.source.as_str())
}
