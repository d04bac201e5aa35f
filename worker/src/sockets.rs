//! The API sockets of tasks with the label `skep.socket`. Each task has its own, so the socket identifies the caller.
//!
//! The node only relays the bytes. A manager reads the requests, and takes the rights from its own state.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::StreamExt as _;
use skep_common::labels::{SOCKET, SOCKET_PATH};
use skep_engine::{Engine, TaskContainer};
use skep_proto::CALLING_TASK;
use skep_proto::id::{OwnedTaskId, TaskId};
use skep_proto::v1::task_api_client::TaskApiClient;
use skep_proto::v1::{ApiData, Mount, MountType};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;

use crate::Connector;
use crate::socket_reader::SocketReader;

/// The most connections of one task; further ones wait. Each is a connection to a manager.
const MAX_CONNECTIONS: usize = 32;
/// How long a connection waits for a manager. Longer than the change to another one.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed `accept`, usually for too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type RelayError = Box<dyn std::error::Error + Send + Sync>;

/// The sockets of this node's tasks.
pub(crate) struct TaskSockets {
    directory: PathBuf,
    relay: Relay,
    open: BTreeMap<OwnedTaskId, AbortOnDropHandle<()>>,
}

impl TaskSockets {
    /// `connected`: the address of the manager with which the node has a session.
    pub(crate) fn new(
        run_dir: &Path,
        connector: Arc<dyn Connector>,
        connected: watch::Receiver<Option<String>>,
    ) -> Self {
        Self { directory: run_dir.join("task-sockets"), relay: Relay { connector, connected }, open: BTreeMap::new() }
    }

    /// Opens the sockets of these containers and adds their mounts. Closes all others.
    pub(crate) async fn provide(&mut self, containers: &mut [Arc<TaskContainer>], engine: &Engine) {
        let (mut former, mut created) = (std::mem::take(&mut self.open), Vec::new());
        let has_socket =
            |task: &TaskContainer| task.container.spec.as_ref().is_some_and(|spec| SOCKET.read(&spec.labels).is_some());
        for task in containers.iter_mut().filter(|task| has_socket(task)) {
            let (id, path) = (task.task_id.clone(), self.directory.join(task.task_id.as_str()));
            let mount = Mount {
                r#type: MountType::Bind.into(),
                source: path.to_string_lossy().into_owned(),
                target: SOCKET_PATH.to_owned(),
                read_only: true,
                ..Mount::default()
            };
            Arc::make_mut(task).container.spec.get_or_insert_default().mounts.push(mount);
            match former
                .remove(&id)
                .map_or_else(|| self.listen(&id).inspect(|_| created.push((task.container.id.clone(), path))), Ok)
            {
                Ok(server) => drop(self.open.insert(id, server)),
                // The task fails, because the source of its mount is missing.
                Err(error) => tracing::error!(task.id = %id, %error, "the task's API socket can't be created"),
            }
        }
        for id in former.keys() {
            let _ = fs::remove_file(self.directory.join(id.as_str()));
        }
        for (id, path) in created {
            // Containers that have outlived a daemon still have its sockets.
            engine.containers().renew_socket_mounts_of(vec![id], &[path]).await;
        }
    }

    fn listen(&self, id: &TaskId) -> io::Result<AbortOnDropHandle<()>> {
        // Any user of the container may connect. The directory keeps the users of the node out.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        // The address of a socket has at most 107 bytes.
        let directory = fs::File::open(&self.directory)?;
        let path = format!("/proc/self/fd/{}/{id}", directory.as_raw_fd());
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
        Ok(AbortOnDropHandle::new(tokio::spawn(self.relay.clone().serve(listener, id.to_owned()))))
    }
}

#[derive(Clone)]
struct Relay {
    connector: Arc<dyn Connector>,
    connected: watch::Receiver<Option<String>>,
}

impl Relay {
    async fn serve(self, listener: UnixListener, id: OwnedTaskId) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((client, _)) => drop(connections.spawn(self.clone().carry(client, id.clone()))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
                Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                    tracing::debug!(task.id = %id, %error, "a connection of a task's socket has failed");
                },
            }
        }
    }

    async fn carry(mut self, client: UnixStream, id: OwnedTaskId) -> Result<(), RelayError> {
        let (reader, mut writer) = client.into_split();
        let mut request = tonic::Request::new(
            ReaderStream::new(SocketReader(reader))
                .filter_map(|read| std::future::ready(read.ok().map(|data| ApiData { data }))),
        );
        request.metadata_mut().insert(CALLING_TASK, id.as_str().parse()?);
        let manager = tokio::time::timeout(OPEN_TIMEOUT, self.connected.wait_for(Option::is_some))
            .await??
            .clone()
            .unwrap_or_default();
        let mut api = TaskApiClient::new(self.connector.channel(&manager)?);
        let mut answers = tokio::time::timeout(OPEN_TIMEOUT, api.open_task_connection(request)).await??.into_inner();
        while let Some(ApiData { data }) = answers.message().await? {
            writer.write_all(&data).await?;
        }
        Ok(())
    }
}
