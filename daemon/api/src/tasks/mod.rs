//! `/tasks`.

mod due_result;
mod up_to_date;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::header;
use parking_lot::Mutex;
use skep_model::task::Task;
use skep_proto::id::{OwnedId, OwnedNodeId, OwnedServiceId};
use skep_proto::v1;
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
    // Most requests are for one service or node; then the manager sends only its tasks.
    let request = v1::ListTasksRequest {
        service_id: single(services.as_ref()),
        node_id: single(nodes.as_ref()),
        ..v1::ListTasksRequest::default()
    };
    let is_of_stack = filters.get("label").iter().any(|label| label.starts_with(STACK_LABEL));
    let existing = if is_of_stack { Some(services_by_id(&swarm).await?) } else { None };
    let selection = TaskSelection { filters, services, nodes, existing };
    if selection.filters.flag("_up-to-date")? == Some(true) {
        let networks = networks::by_id(&swarm).await?;
        let chosen = up_to_date::list(&swarm, &request, &selection, &networks).await?;
        return json_list(chosen.iter().map(|view| SortedJson(convert::task::task_out(view, &networks))));
    }
    let request = v1::ListTasksRequest { limit: FIRST_PAGE_SIZE, ..request };
    let page = control.list_tasks(swarm.call(request.clone())).await?.into_inner();
    let networks = networks::by_id(&swarm).await?;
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
            return Err(ApiError::unavailable("this manager restarted while it was listing the tasks; try again"));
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

/// The id for a request of the tasks of one object. Empty, which selects all tasks, unless exactly one is chosen.
fn single<T>(chosen: Option<&BTreeSet<OwnedId<T>>>) -> String {
    chosen.filter(|ids| ids.len() == 1).and_then(BTreeSet::first).map(ToString::to_string).unwrap_or_default()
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
