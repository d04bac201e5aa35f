//! Accepts the connections that nodes relay from the sockets of their tasks, and passes them to the Engine API of this
//! manager.

use std::io;
use std::pin::Pin;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use skep_admission::access::tokens::{Credential, authenticate};
use skep_proto::CALLING_TASK;
use skep_proto::id::OwnedTaskId;
use skep_proto::v1::ApiData;
use skep_proto::v1::task_api_server::TaskApi;
use tokio::io::{AsyncRead, DuplexStream, Join};
use tokio::sync::{Mutex, mpsc};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Response, Status, Streaming};

use super::Control;
use crate::peer::require_node;

/// The most bytes of a connection that wait in one direction.
pub(crate) const BUFFER: usize = 64 << 10;
/// The most connections that wait until the API accepts them.
const BACKLOG: usize = 128;

/// A connection from the socket of a task.
pub type TaskConnection = Join<Pin<Box<dyn AsyncRead + Send>>, DuplexStream>;

/// The queue of accepted connections.
pub(super) struct TaskConnections {
    sender: mpsc::Sender<(TaskConnection, OwnedTaskId)>,
    receiver: Mutex<mpsc::Receiver<(TaskConnection, OwnedTaskId)>>,
}

impl Default for TaskConnections {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl Control {
    /// The next connection of a task. `None`: the manager stops.
    pub async fn accept_task_connection(&self) -> Option<(TaskConnection, OwnedTaskId)> {
        self.stop.run_until_cancelled(async { self.task_connections.receiver.lock().await.recv().await }).await?
    }
}

#[tonic::async_trait]
impl TaskApi for Control {
    type OpenTaskConnectionStream = BoxStream<'static, Result<ApiData, Status>>;

    async fn open_task_connection(
        &self,
        request: Request<Streaming<ApiData>>,
    ) -> Result<Response<Self::OpenTaskConnectionStream>, Status> {
        let (node, state) = (require_node(&request)?.node_id, self.store.view().state);
        let id =
            OwnedTaskId::from(request.metadata().get(CALLING_TASK).and_then(|id| id.to_str().ok()).unwrap_or_default());
        let is_own = state.task(&id).is_some_and(|task| task.node_id == node.as_str());
        if !is_own || authenticate(&state, &Credential::Task(id.clone()), super::now()).is_none() {
            return Err(Status::permission_denied(format!(
                "access denied: the task is not on node {node}, or has no API access (skep.socket)"
            )));
        }
        let incoming = request.into_inner().map(|message| match message {
            Ok(ApiData { data }) if !data.is_empty() => Ok(data),
            // Endless empty messages would keep this manager busy.
            Ok(_) | Err(_) => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
        });
        let (writer, output) = tokio::io::duplex(BUFFER);
        let connection: TaskConnection = tokio::io::join(Box::pin(StreamReader::new(incoming)), writer);
        self.task_connections
            .sender
            .try_send((connection, id))
            .map_err(|_| Status::resource_exhausted("too many API connections are waiting; try again later"))?;
        let output = ReaderStream::with_capacity(output, BUFFER).map_ok(|data| ApiData { data }).map_err(Status::from);
        Ok(Response::new(output.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }
}
