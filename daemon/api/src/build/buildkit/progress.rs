//! Reports the progress of a build in BuildKit's messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bollard_buildkit_proto::google::protobuf::Timestamp;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex, VertexLog};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use skep_build::{Event, Output, PlannedStep, Progress};
use skep_image::Digest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Maximum bytes of output that are buffered for a slow client. Further output is dropped.
const MAX_UNREAD: usize = 64 << 20;
/// Maximum bytes of output that are kept of each build for `docker buildx history logs`. Later output is left out.
const MAX_KEPT: usize = 256 << 10;

/// Sends progress messages to the client of a build.
pub(super) struct ProgressSender {
    build: String,
    messages: Mutex<Option<mpsc::UnboundedSender<StatusResponse>>>,
    /// The receiving end, until a client takes it.
    reader: Mutex<Option<mpsc::UnboundedReceiver<StatusResponse>>>,
    unread: Arc<AtomicUsize>,
    kept: Mutex<StoredMessages>,
}

/// The messages that the history of builds keeps.
#[derive(Default)]
struct StoredMessages {
    messages: Vec<StatusResponse>,
    /// Bytes of output in the messages.
    bytes: usize,
}

impl ProgressSender {
    pub(super) fn new(build: &str) -> Self {
        // Limited by `MAX_UNREAD`; messages without output are few for each step.
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            build: build.to_owned(),
            messages: Mutex::new(Some(sender)),
            reader: Mutex::new(Some(receiver)),
            unread: Arc::default(),
            kept: Mutex::default(),
        }
    }

    /// The stream of all messages. Only the first call returns it.
    pub(super) fn read(&self) -> Option<impl Stream<Item = StatusResponse> + Send + 'static> {
        let unread = Arc::clone(&self.unread);
        let reader = self.reader.lock().take()?;
        Some(UnboundedReceiverStream::new(reader).map(move |message| {
            unread.fetch_sub(size(&message), Ordering::Relaxed);
            message
        }))
    }

    /// Whether a client has taken the stream.
    pub(super) fn is_read(&self) -> bool {
        self.reader.lock().is_none()
    }

    /// Ends the stream of messages.
    pub(super) fn end(&self) {
        self.messages.lock().take();
    }

    /// Takes the messages for the history of builds.
    pub(super) fn take_kept(&self) -> Vec<StatusResponse> {
        std::mem::take(&mut *self.kept.lock()).messages
    }

    fn send(&self, message: StatusResponse) {
        let size = size(&message);
        {
            let mut kept = self.kept.lock();
            if size == 0 || kept.bytes + size <= MAX_KEPT {
                kept.bytes += size;
                kept.messages.push(message.clone());
            }
        }
        if size > 0 && self.unread.load(Ordering::Relaxed) > MAX_UNREAD {
            return;
        }
        self.unread.fetch_add(size, Ordering::Relaxed);
        if let Some(messages) = &*self.messages.lock() {
            // Ignored: the client may have disconnected.
            let _ = messages.send(message);
        }
    }

    fn digest(&self, name: &str) -> String {
        Digest::of(format!("{} {name}", self.build).as_bytes()).to_string()
    }

    /// Reports the start of a task that is not a step of the Dockerfile.
    pub(super) fn start_task(self: &Arc<Self>, name: &str) -> Task {
        let task = Task { progress: Arc::clone(self), name: name.to_owned(), started: now() };
        self.send(vertex_message(task.vertex()));
        task
    }
}

/// Bytes of output in a message.
fn size(message: &StatusResponse) -> usize {
    message.logs.iter().map(|log| log.msg.len()).sum()
}

fn vertex_message(vertex: Vertex) -> StatusResponse {
    StatusResponse { vertexes: vec![vertex], ..StatusResponse::default() }
}

pub(super) fn now() -> Timestamp {
    timestamp(jiff::Timestamp::now())
}

pub(super) fn timestamp(time: jiff::Timestamp) -> Timestamp {
    Timestamp { seconds: time.as_second(), nanos: time.subsec_nanosecond() }
}

/// A running task that is not a step of the Dockerfile.
pub(super) struct Task {
    progress: Arc<ProgressSender>,
    name: String,
    started: Timestamp,
}

impl Task {
    fn vertex(&self) -> Vertex {
        let digest = self.progress.digest(&self.name);
        Vertex { digest, name: self.name.clone(), started: Some(self.started), ..Vertex::default() }
    }

    /// Reports that the task has succeeded or failed.
    pub(super) fn end<T, E: std::fmt::Display>(self, result: &Result<T, E>) {
        let error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        self.progress.send(vertex_message(Vertex { completed: Some(now()), error, ..self.vertex() }));
    }
}

/// Reports the steps of a Dockerfile.
pub(super) struct StepProgress {
    pub(super) progress: Arc<ProgressSender>,
    pub(super) steps: Vec<PlannedStep>,
    pub(super) started: Mutex<Vec<Option<Timestamp>>>,
}

impl Progress for StepProgress {
    fn event(&self, number: usize, event: Event) {
        let Some(step) = self.steps.get(number) else { return };
        // Steps that only change the configuration are hidden unless they fail.
        if step.number.is_none() && !matches!(event, Event::Failed(_)) {
            return;
        }
        let name = step.title();
        let digest = self.progress.digest(&format!("{number} {name}"));
        let started = {
            let mut all = self.started.lock();
            if all.len() <= number {
                all.resize(number + 1, None);
            }
            *all[number].get_or_insert_with(now)
        };
        let vertex = Vertex { digest: digest.clone(), name, started: Some(started), ..Vertex::default() };
        self.progress.send(match event {
            Event::Started => vertex_message(vertex),
            Event::Printed(output, msg) => {
                let stream = if output == Output::Stderr { 2 } else { 1 };
                let log = VertexLog { vertex: digest, timestamp: Some(now()), stream, msg };
                StatusResponse { logs: vec![log], ..StatusResponse::default() }
            }
            Event::Done { cached, .. } => vertex_message(Vertex { cached, completed: Some(now()), ..vertex }),
            Event::Failed(error) => vertex_message(Vertex { error, completed: Some(now()), ..vertex }),
        });
    }
}
