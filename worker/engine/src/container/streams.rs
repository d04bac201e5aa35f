//! Clients that are attached to the streams of a container: of its current run, or else of its next one.

use std::sync::Arc;

use skep_runtime::{Attach, Runtime};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use crate::container::state::ContainerEntry;

/// A client that waits for the next run of a container.
#[derive(Debug)]
pub(crate) struct WaitingClient {
    wanted: Attach,
    client: oneshot::Sender<UnixStream>,
}

impl WaitingClient {
    pub(crate) fn is_connected(&self) -> bool {
        !self.client.is_closed()
    }
}

/// A client's connection to a container. The container is not removed automatically before it is dropped.
#[derive(Debug)]
pub struct Attachment {
    stream: oneshot::Receiver<UnixStream>,
    _reader: ReaderGuard,
}

/// Counts a client as a reader of a container's output, until dropped.
#[derive(Debug)]
struct ReaderGuard(Arc<ContainerEntry>);

impl ReaderGuard {
    fn new(entry: Arc<ContainerEntry>) -> Self {
        entry.readers.send_modify(|readers| *readers += 1);
        Self(entry)
    }
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.readers.send_modify(|readers| *readers -= 1);
    }
}

impl Attachment {
    /// Wraps an established connection.
    pub(crate) fn connected_to(stream: UnixStream, entry: Arc<ContainerEntry>) -> Self {
        let (client, receiver) = oneshot::channel();
        // Can't fail: the receiver still exists.
        let _ = client.send(stream);
        Self { stream: receiver, _reader: ReaderGuard::new(entry) }
    }

    /// Waits for the next run of a container.
    pub(crate) fn waiting(entry: Arc<ContainerEntry>, wanted: Attach) -> Self {
        let (client, stream) = oneshot::channel();
        entry.add_waiting_client(WaitingClient { wanted, client });
        Self { stream, _reader: ReaderGuard::new(entry) }
    }

    /// Waits until the container runs, and returns its streams. Output of a terminal is raw; other output is framed as
    /// in `skep_common::frames`. Written data goes to standard input. `None`: the container will not run.
    pub async fn stream(&mut self) -> Option<UnixStream> {
        (&mut self.stream).await.ok()
    }
}

/// Connects the clients that waited for this run, before it starts: they miss nothing.
pub(crate) async fn connect(runtime: &Runtime, id: &str, waiting: Vec<WaitingClient>) {
    for WaitingClient { wanted, client } in waiting {
        match runtime.attach(id, wanted).await {
            Ok(stream) => drop(client.send(stream)),
            Err(error) => tracing::warn!(container.id = id, %error, "failed to attach a client to the container"),
        }
    }
}
