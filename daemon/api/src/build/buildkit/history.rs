//! The latest builds of BuildKit clients, for `docker buildx history`. They are kept in memory.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bollard_buildkit_proto::google::rpc;
use bollard_buildkit_proto::moby::buildkit::v1::{
    BuildHistoryEvent, BuildHistoryEventType, BuildHistoryRecord, BuildHistoryRequest, StatusResponse,
};
use futures::StreamExt;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;
use tonic::Status;

use super::progress::now;
use crate::backends::BoxStream;

/// Number of builds that are kept, the same as in BuildKit.
const MAX_RECORDS: usize = 50;
/// Number of events that are buffered for a client. One that falls further behind is disconnected.
const CLIENT_BUFFER: usize = 256;

/// The latest builds, oldest first.
pub(super) struct BuildHistory {
    records: VecDeque<BuildHistoryRecord>,
    /// The progress messages of ended builds, by the id of the build.
    messages: HashMap<String, Arc<[StatusResponse]>>,
    changes: broadcast::Sender<BuildHistoryEvent>,
}

impl Default for BuildHistory {
    fn default() -> Self {
        Self { records: VecDeque::new(), messages: HashMap::new(), changes: broadcast::channel(CLIENT_BUFFER).0 }
    }
}

fn event(kind: BuildHistoryEventType, record: BuildHistoryRecord) -> BuildHistoryEvent {
    BuildHistoryEvent { r#type: kind.into(), record: Some(record) }
}

/// The event that shows the present state of a build.
fn shown(record: &BuildHistoryRecord) -> BuildHistoryEvent {
    let has_ended = record.completed_at.is_some();
    event(if has_ended { BuildHistoryEventType::Complete } else { BuildHistoryEventType::Started }, record.clone())
}

impl BuildHistory {
    pub(super) fn add(&mut self, record: BuildHistoryRecord) {
        if self.records.len() == MAX_RECORDS
            && let Some(oldest) = self.records.pop_front()
        {
            self.messages.remove(&oldest.r#ref);
        }
        self.records.retain(|known| known.r#ref != record.r#ref);
        // Fails if no client follows the history.
        let _ = self.changes.send(shown(&record));
        self.records.push_back(record);
    }

    fn change(&mut self, id: &str, change: impl FnOnce(&mut BuildHistoryRecord)) {
        // The record may have been removed.
        if let Some(record) = self.records.iter_mut().find(|record| record.r#ref == id) {
            change(record);
            let _ = self.changes.send(shown(record));
        }
    }

    /// Notes the result of a build.
    pub(super) fn finish(
        &mut self,
        id: &str,
        error: Option<Status>,
        exporter_response: HashMap<String, String>,
        messages: Vec<StatusResponse>,
    ) {
        let error = error.map(|status| rpc::Status {
            code: status.code().into(),
            message: status.message().to_owned(),
            ..rpc::Status::default()
        });
        let steps = Steps::count(&messages);
        // The client may have removed the build from the history.
        if self.records.iter().any(|record| record.r#ref == id) {
            self.messages.insert(id.to_owned(), messages.into());
        }
        self.change(id, |record| {
            (record.completed_at, record.error, record.exporter_response) = (Some(now()), error, exporter_response);
            record.num_total_steps = steps.total;
            record.num_completed_steps = steps.completed;
            record.num_cached_steps = steps.cached;
        });
    }

    /// Notes the options of a build that its client sends to the gateway.
    pub(super) fn describe(&mut self, id: &str, frontend: &str, attributes: &HashMap<String, String>) {
        self.change(id, |record| {
            frontend.clone_into(&mut record.frontend);
            record.frontend_attrs.clone_from(attributes);
        });
    }

    /// Streams the requested builds and then, unless `early_exit` is set, their changes.
    pub(super) fn read(&self, request: &BuildHistoryRequest) -> BoxStream<Result<BuildHistoryEvent, Status>> {
        let (wanted, active_only) = (request.r#ref.clone(), request.active_only);
        let fits = move |event: &BuildHistoryEvent| {
            let record = event.record.as_ref();
            record.is_some_and(|record| {
                (wanted.is_empty() || record.r#ref == wanted) && !(active_only && record.completed_at.is_some())
            })
        };
        let past: Vec<_> = self.records.iter().map(shown).filter(&fits).map(Ok).collect();
        let past = futures::stream::iter(past);
        if request.early_exit {
            return Box::pin(past);
        }
        let changes = BroadcastStream::new(self.changes.subscribe());
        let changes = changes.take_while(|event| std::future::ready(event.is_ok()));
        Box::pin(past.chain(changes.filter_map(move |event| std::future::ready(event.ok().filter(&fits).map(Ok)))))
    }

    /// The progress messages of a build that has ended.
    pub(super) fn messages(&self, id: &str) -> Option<Arc<[StatusResponse]>> {
        self.messages.get(id).cloned()
    }

    /// Removes a build.
    pub(super) fn remove(&mut self, id: &str) -> Result<(), Status> {
        let at = self.records.iter().position(|record| record.r#ref == id);
        let record = at.and_then(|at| self.records.remove(at));
        let record = record.ok_or_else(|| Status::not_found(format!("no such build: {id}")))?;
        self.messages.remove(id);
        let _ = self.changes.send(event(BuildHistoryEventType::Deleted, record));
        Ok(())
    }
}

/// How many steps a build had.
#[derive(Debug, Default, PartialEq, Eq)]
struct Steps {
    total: i32,
    completed: i32,
    cached: i32,
}

impl Steps {
    fn count(messages: &[StatusResponse]) -> Self {
        // The last message about a step has its result.
        let steps: BTreeMap<_, _> =
            messages.iter().flat_map(|message| &message.vertexes).map(|vertex| (&vertex.digest, vertex)).collect();
        steps.values().fold(Self::default(), |count, step| Self {
            total: count.total + 1,
            completed: count.completed + i32::from(step.completed.is_some() && step.error.is_empty()),
            cached: count.cached + i32::from(step.cached),
        })
    }
}

#[cfg(test)]
mod tests {
    use bollard_buildkit_proto::moby::buildkit::v1::Vertex;

    use super::*;

    #[test]
    fn the_last_message_about_a_step_counts() {
        let message = |digest: &str, ended: bool, cached, error: &str| {
            let completed = ended.then(now);
            let vertex = Vertex { digest: digest.into(), completed, cached, error: error.into(), ..Vertex::default() };
            StatusResponse { vertexes: vec![vertex], ..StatusResponse::default() }
        };
        let messages = [
            message("a", false, false, ""),
            message("b", false, false, ""),
            message("a", true, true, ""),
            message("b", true, false, ""),
            message("c", true, false, "exit code 1"),
            message("d", false, false, ""),
        ];
        assert_eq!(Steps::count(&messages), Steps { total: 4, completed: 2, cached: 1 });
    }
}
