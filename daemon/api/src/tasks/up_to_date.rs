//! The task list with the filter `_up-to-date`, which the `docker` command polls while it waits for a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::services::target;
use skep_proto::id::{OwnedNodeId, OwnedServiceId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{self, service_spec::Mode};
use tokio::time::{Instant, sleep};

use super::{TaskSelection, due_result, services_by_id};
use crate::convert::network::Networks;
use crate::protocol::clock;
use crate::{ApiError, Swarm};

/// How often a delayed list is read again. The `docker` command polls at this interval, so the load stays the same.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The tasks with the current specifications of their services. The list of one service is delayed while the result of
/// its rollout is due: see [`due_result`].
pub(super) async fn list(
    swarm: &Swarm,
    request: &v1::ListTasksRequest,
    selection: &TaskSelection,
    networks: &Networks,
) -> Result<Vec<v1::TaskView>, ApiError> {
    let deadline = Instant::now() + due_result::MAX_WAIT;
    loop {
        let services = services_by_id(swarm).await?;
        let views = swarm.list_tasks(request.clone()).await?;
        let chosen = choose(swarm, &views, selection, &services, networks).await?;
        let is_due = services.get(ServiceId::new(&request.service_id)).is_some_and(|service| {
            let tasks = chosen.iter().filter_map(|view| view.task.as_ref());
            due_result::is_due(service, tasks, UnixTime::from_ns(clock::now_ns()))
        });
        if !is_due || Instant::now() >= deadline || swarm.ending.is_cancelled() {
            return Ok(chosen);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The up-to-date tasks among `views`, as clients expect them who watch an update.
async fn choose(
    swarm: &Swarm,
    views: &[v1::TaskView],
    selection: &TaskSelection,
    services: &BTreeMap<OwnedServiceId, v1::Service>,
    networks: &Networks,
) -> Result<Vec<v1::TaskView>, ApiError> {
    let ingress = networks.values().find(|network| network.spec().ingress).map(|network| network.id());
    let is_current = |view: &v1::TaskView| {
        let Some(task) = &view.task else { return false };
        services
            .get(task.service_id())
            .is_some_and(|service| target::is_current(service, task, view.spec.as_deref(), ingress))
    };
    let mut chosen: Vec<v1::TaskView> =
        views.iter().filter(|view| selection.includes(view) && is_current(view)).cloned().collect();
    inherit_errors(&mut chosen);
    // Clients that watch a job expect slots that start at 0.
    for task in chosen.iter_mut().filter_map(|view| view.task.as_mut()).filter(|task| task.job) {
        task.slot = task.slot.saturating_sub(1);
    }
    let global = |service: &&v1::Service| matches!(service.spec().mode, Some(Mode::Global(_)));
    let global: BTreeSet<_> = services.values().filter(global).map(v1::Service::id).collect();
    let awaited = |view: &&v1::TaskView| view.task.as_ref().is_some_and(|task| global.contains(task.service_id()));
    if views.iter().any(|view| awaited(&view)) {
        let nodes = swarm.list_nodes().await?;
        let ready = |node: &v1::Node| node.status.as_ref().is_some_and(|status| status.state() == v1::NodeState::Ready);
        let ready = nodes.into_iter().filter(ready).map(|node| node.id.into()).collect();
        let to_come = successors(views.iter().filter(awaited), &chosen, &ready);
        chosen.extend(to_come);
    }
    Ok(chosen)
}

/// Gives tasks that wait for their restart the last error of their slot. Clients read the error from the task that
/// should run. In Docker, that is the failed task until the restart delay ends.
fn inherit_errors(views: &mut [v1::TaskView]) {
    let slot = |task: &v1::Task| {
        let node = if task.slot == 0 { task.node_id.clone() } else { String::new() };
        (task.service_id.clone(), task.slot, node)
    };
    let mut errors: BTreeMap<_, (i64, String)> = BTreeMap::new();
    for task in views.iter().filter_map(|view| view.task.as_ref()).filter(|task| !task.status().error.is_empty()) {
        let error = (task.status().at_ns, task.status().error.clone());
        let latest = errors.entry(slot(task)).or_default();
        *latest = error.max(std::mem::take(latest));
    }
    for task in views.iter_mut().filter_map(|view| view.task.as_mut()) {
        let waits = task.in_service() && !task.is_prepared() && task.observed() < v1::TaskState::Running;
        let error = errors.get(&slot(task)).filter(|_| waits && task.status().error.is_empty());
        if let (Some((_, error)), Some(status)) = (error, &mut task.status) {
            status.error.clone_from(error);
        }
    }
}

/// For tasks of global services that an update has not replaced yet, returns their future replacements. These are
/// created only when it is their turn, but clients need the total number of nodes that the update affects.
fn successors<'a>(
    all: impl Iterator<Item = &'a v1::TaskView>,
    current: &[v1::TaskView],
    ready: &BTreeSet<OwnedNodeId>,
) -> Vec<v1::TaskView> {
    let place = |task: &v1::Task| (task.service_id.clone(), task.node_id.clone());
    let mut served: BTreeSet<_> = current.iter().filter_map(|view| view.task.as_ref()).map(place).collect();
    let mut to_come = Vec::new();
    for view in all {
        let Some(task) = &view.task else { continue };
        if !task.observed().is_terminal()
            && task.node_id().is_some_and(|id| ready.contains(id))
            && served.insert(place(task))
        {
            let status = v1::TaskStatus { state: v1::TaskState::New.into(), ..v1::TaskStatus::default() };
            let desired_state = v1::TaskState::Running.into();
            let task = v1::Task { status: Some(status), desired_state, ..task.clone() };
            to_come.push(v1::TaskView { task: Some(task), ..view.clone() });
        }
    }
    to_come
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_waits_for_its_restart_shows_the_last_error_of_its_slot() {
        use v1::TaskState::{Pending, Rejected, Running, Shutdown};
        let view = |slot, state: v1::TaskState, desired: v1::TaskState, at_ns, error: &str| {
            let status = v1::TaskStatus { state: state.into(), at_ns, error: error.into(), ..Default::default() };
            let desired_state = desired.into();
            let task = v1::Task { slot, desired_state, status: Some(status), ..Default::default() };
            v1::TaskView { task: Some(task), ..Default::default() }
        };
        let mut views = [
            view(1, Pending, Running, 3, ""),
            view(1, Rejected, Shutdown, 2, "no such image"),
            view(1, Rejected, Shutdown, 1, "older"),
            view(2, Running, Running, 3, ""),
            view(2, Rejected, Shutdown, 2, "no such image"),
            view(3, Pending, Running, 3, "no suitable node"),
            view(3, Rejected, Shutdown, 2, "no such image"),
        ];
        inherit_errors(&mut views);
        let errors: Vec<_> =
            views.iter().filter_map(|view| view.task.as_ref()).map(|task| task.status().error.as_str()).collect();
        let expected =
            ["no such image", "no such image", "older", "", "no such image", "no suitable node", "no such image"];
        assert_eq!(errors, expected);
    }

    #[test]
    fn an_update_of_a_global_service_affects_every_ready_node() {
        let view = |node: &str, state: v1::TaskState| {
            let status = v1::TaskStatus { state: state.into(), ..v1::TaskStatus::default() };
            let (service_id, node_id) = ("s".to_owned(), node.to_owned());
            let task = v1::Task { service_id, node_id, status: Some(status), ..v1::Task::default() };
            v1::TaskView { task: Some(task), ..v1::TaskView::default() }
        };
        use v1::TaskState::{Failed, Running, Shutdown};
        let old =
            [view("a", Shutdown), view("b", Running), view("c", Running), view("d", Failed), view("away", Running)];
        let ready = ["a", "b", "c", "d"].map(OwnedNodeId::from).into();
        let to_come = successors(old.iter(), &[view("a", Running), view("b", Running)], &ready);
        let nodes: Vec<_> = to_come.iter().filter_map(|view| view.task.as_ref()).collect();
        assert_eq!(nodes.iter().map(|task| task.node_id.as_str()).collect::<Vec<_>>(), ["c"]);
        assert_eq!(nodes[0].observed(), v1::TaskState::New);
    }
}
