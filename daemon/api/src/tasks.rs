//! `/tasks`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::header;
use parking_lot::Mutex;
use skep_domain::services::target;
use skep_model::task::Task;
use skep_proto::id::{OwnedId, OwnedNodeId, OwnedServiceId};
use skep_proto::v1::{self, service_spec::Mode};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tonic::Code;

use super::backends::Control;
use super::{ApiError, Swarm, convert, networks};
use crate::convert::network::Networks;
use crate::convert::task::TaskWriter;
use crate::protocol::body::{SortedJson, json_list};
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};

const FILTERS: [&str; 8] = ["id", "name", "service", "node", "desired-state", "label", "runtime", "_up-to-date"];
/// The label with the name of a service's stack.
const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The list of all tasks is read and sent in pages, so its memory does not grow with the cluster. Most clusters need
/// only the first one.
const FIRST_PAGE_SIZE: u32 = 1000;
/// Later pages are smaller, because a list keeps several of them in memory.
const PAGE_SIZE: u32 = 250;
/// The pages that all lists convert at a time, and that one list prepares for its client. More would take the
/// CPUs from Raft.
const PAGE_THREADS: usize = 3;
/// Enough for the JSON of a simple task.
const TASK_BYTES: usize = 1024;

/// Which tasks a client wants.
struct TaskSelection {
    filters: Filters,
    services: Option<BTreeSet<OwnedServiceId>>,
    nodes: Option<BTreeSet<OwnedNodeId>>,
    /// For the tasks of a stack: the services that exist.
    existing: Option<BTreeMap<OwnedServiceId, v1::Service>>,
}

impl TaskSelection {
    fn includes(&self, view: &v1::TaskView) -> bool {
        let Some(task) = &view.task else { return false };
        // `docker stack rm --detach=false` counts ended tasks again in each poll, and never returns once that sum
        // exceeds the length of the list. Without the ended tasks of removed services, it returns when the last task
        // has ended.
        let is_over =
            |existing: &BTreeMap<_, _>| task.observed().is_terminal() && !existing.contains_key(task.service_id());
        self.services.as_ref().is_none_or(|service| service.contains(task.service_id()))
            && self.nodes.as_ref().is_none_or(|node| task.node_id().is_some_and(|id| node.contains(id)))
            && matches_filters(task, view, &self.filters)
            && !self.existing.as_ref().is_some_and(is_over)
    }
}

/// A task that exists during the whole request is listed once. With several pages, later ones show a later state.
pub(crate) async fn list(swarm: Swarm, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("desired-state", &["running", "shutdown", "accepted", "ready", "remove"])?;
    let control = swarm.control().await?;
    let services = services(&swarm, control.as_ref(), &filters).await?;
    let nodes = chosen_nodes(&swarm, &filters).await?;
    // `docker service update` asks for up-to-date tasks only, to watch the progress.
    let watched = if filters.flag("_up-to-date")? == Some(true) { Some(services_by_id(&swarm).await?) } else { None };
    // Most requests are for one service or node; then the manager sends only its tasks.
    let request = v1::ListTasksRequest {
        service_id: single(services.as_ref()),
        node_id: single(nodes.as_ref()),
        limit: if watched.is_some() { 0 } else { FIRST_PAGE_SIZE },
        ..v1::ListTasksRequest::default()
    };
    let page = control.list_tasks(swarm.call(request.clone())).await?.into_inner();
    let networks = networks::by_id(&swarm).await?;
    let is_of_stack = filters.get("label").iter().any(|label| label.starts_with(STACK_LABEL));
    let existing = if is_of_stack { Some(services_by_id(&swarm).await?) } else { None };
    let selection = TaskSelection { filters, services, nodes, existing };
    if let Some(services) = &watched {
        let chosen = up_to_date(&swarm, &page.tasks, &selection, services, &networks).await?;
        return json_list(chosen.iter().map(|view| SortedJson(convert::task::task_out(view, &networks))));
    }
    let manager = Arc::downgrade(&control);
    let list = TaskList { swarm, manager, request, selection, networks: networks.into(), writers: Mutex::default() };
    let (next_id, mut has_task) = (page.next_id.clone(), false);
    let mut without_first_comma =
        move |text: Bytes| match text.starts_with(b",") && !std::mem::replace(&mut has_task, true) {
            true => text.slice(1..),
            false => text,
        };
    let first = Bytes::from([b"[", &*without_first_comma(list.text(page)?)].concat());
    let body = match next_id.is_empty() {
        true => Body::from(first),
        false => {
            let rest = Arc::new(list).pages(next_id).map_ok(without_first_comma);
            // After an error, the connection ends without the last chunk, and the JSON is incomplete.
            let rest = rest.map_err(|error| std::io::Error::other(error.to_string()));
            Body::from_stream(stream::iter([Ok(first)]).chain(rest))
        }
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// A JSON array that is being written.
struct TaskList {
    swarm: Swarm,
    /// The manager that answered the first page. After a demotion and a promotion, the node has a new manager with an
    /// empty state.
    manager: Weak<Control>,
    request: v1::ListTasksRequest,
    selection: TaskSelection,
    networks: Arc<Networks>,
    /// The idle writers. They keep the specifications that they have converted.
    writers: Mutex<Vec<TaskWriter>>,
}

impl TaskList {
    /// The texts of the pages, beginning at `from_id`. The thread that has read a page converts it, while another one
    /// reads the next.
    fn pages(self: Arc<Self>, from_id: String) -> impl Stream<Item = Result<Bytes, ApiError>> {
        let started = stream::unfold(from_id, move |from_id| {
            let (list, runtime, (sender, next_id)) = (Arc::clone(&self), Handle::current(), oneshot::channel());
            async move {
                let page = (!from_id.is_empty()).then(|| list.page(from_id, sender))?;
                let text = tokio::task::spawn_blocking(move || runtime.block_on(page));
                // A page that fails sends no id, so the stream ends after its error.
                Some((text, next_id.await.unwrap_or_default()))
            }
        });
        started.buffered(PAGE_THREADS).map(|text| text.map_err(ApiError::internal)?)
    }

    async fn page(self: Arc<Self>, from_id: String, next_id: oneshot::Sender<String>) -> Result<Bytes, ApiError> {
        static THREADS: Semaphore = Semaphore::const_new(PAGE_THREADS);
        let (control, _thread) = (self.swarm.control().await?, THREADS.acquire().await);
        if !self.manager.ptr_eq(&Arc::downgrade(&control)) {
            return Err(ApiError::unavailable("this node's manager has restarted during the list; try again"));
        }
        let request = v1::ListTasksRequest { from_id, limit: PAGE_SIZE, ..self.request.clone() };
        let page = control.list_tasks(self.swarm.call(request)).await?.into_inner();
        // Ignored: the client may have disconnected.
        let _ = next_id.send(page.next_id.clone());
        self.text(page)
    }

    /// Each wanted task follows a comma. The last page closes the array.
    fn text(&self, page: v1::ListTasksResponse) -> Result<Bytes, ApiError> {
        let mut writer = self.writers.lock().pop().unwrap_or_else(|| TaskWriter::new(Arc::clone(&self.networks)));
        let mut text = Vec::with_capacity(page.tasks.len() * TASK_BYTES);
        for view in page.tasks {
            let is_wanted = self.selection.includes(&view);
            let Some(task) = view.task else { continue };
            // A page has each specification once, with its first task. The client may not want that task.
            if let Some(spec) = &view.spec {
                writer.add_spec(&task, spec).map_err(ApiError::internal)?;
            }
            if is_wanted {
                text.push(b',');
                writer.write(task, &mut text).map_err(ApiError::internal)?;
            }
        }
        text.extend(page.next_id.is_empty().then_some(b']'));
        self.writers.lock().push(writer);
        Ok(text.into())
    }
}

/// The tasks with the current specifications of their services, as clients expect them who watch an update.
async fn up_to_date(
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

/// The id for a request of the tasks of one object. Empty, which selects all tasks, unless exactly one is chosen.
fn single<T>(chosen: Option<&BTreeSet<OwnedId<T>>>) -> String {
    chosen.filter(|ids| ids.len() == 1).and_then(BTreeSet::first).map(ToString::to_string).unwrap_or_default()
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

fn matches_filters(task: &v1::Task, view: &v1::TaskView, filters: &Filters) -> bool {
    filters.prefix("id", &task.id)
        && filters.prefix("name", &task.name)
        && filters.exact("desired-state", task.desired_state().word())
        && filters.exact("runtime", "container")
        && filters.labels("label", &view.service_labels)
}

/// The ids of the services in the filter `service`. An unknown name is an error, as clients expect.
async fn services(
    swarm: &Swarm,
    control: &Control,
    filters: &Filters,
) -> Result<Option<BTreeSet<OwnedServiceId>>, ApiError> {
    if !filters.has("service") {
        return Ok(None);
    }
    let mut ids = BTreeSet::new();
    for reference in filters.get("service") {
        if let Some(permit) = swarm.caller.permit().filter(|_| !skep_proto::id::is_id(reference)) {
            permit.resolve(v1::ObjectKind::Service, reference, skep_admission::access::Right::View)?;
        }
        let found = control.get_service(swarm.call(v1::GetRequest { reference: reference.clone() })).await;
        match found {
            Ok(service) => ids.insert(service.into_inner().id.into()),
            // A removed service whose tasks are still stopping can be selected by its id.
            Err(status) if status.code() == Code::NotFound && skep_proto::id::is_id(reference) => {
                ids.insert(reference.as_str().into())
            }
            Err(status) => return Err(status.into()),
        };
    }
    Ok(Some(ids))
}

async fn chosen_nodes(swarm: &Swarm, filters: &Filters) -> Result<Option<BTreeSet<OwnedNodeId>>, ApiError> {
    if !filters.has("node") {
        return Ok(None);
    }
    let mut ids = BTreeSet::new();
    for reference in filters.get("node") {
        ids.insert(swarm.get_node(reference.clone()).await?.id.into());
    }
    Ok(Some(ids))
}

/// All services, except those that are being removed.
async fn services_by_id(swarm: &Swarm) -> Result<BTreeMap<OwnedServiceId, v1::Service>, ApiError> {
    Ok(swarm
        .list_services()
        .await?
        .into_iter()
        .filter_map(|view| view.service)
        .map(|service| (service.id().to_owned(), service))
        .collect())
}

pub(crate) async fn inspect(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<Task>, ApiError> {
    let view = swarm.get_task(reference).await?;
    Ok(SortedJson(convert::task::task_out(&view, &networks::by_id(&swarm).await?)))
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
