//! A BuildKit session: a connection on which the client serves gRPC.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::secrets::v1::GetSecretRequest;
use bollard_buildkit_proto::moby::buildkit::secrets::v1::secrets_client::SecretsClient;
use bollard_buildkit_proto::moby::filesync::v1::CredentialsRequest;
use bollard_buildkit_proto::moby::filesync::v1::auth_client::AuthClient;
use bollard_buildkit_proto::moby::sshforward::v1::ssh_client::SshClient;
use bollard_buildkit_proto::moby::sshforward::v1::{BytesMessage, CheckAgentRequest};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use skep_registry::Credentials;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::InspectReader;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Response, Status};

use crate::build::client::BuildClient;

/// The header with the id of a new session.
pub(super) const SESSION_HEADER: &str = "x-docker-expose-session-uuid";
/// Maximum size of one gRPC message in bytes. File chunks have up to 32 KiB, lists of options more.
pub(super) const MAX_MESSAGE: usize = 16 << 20;
/// Capacity of message channels, in each direction.
const CHANNEL_CAPACITY: usize = 16;
/// Maximum bytes of an SSH agent's data in one message.
const AGENT_CHUNK: usize = 32 << 10;
/// The most connections to one agent. Each lasts for a login, and further ones wait.
const AGENT_CONNECTIONS: usize = 16;
/// How long the socket of an agent may outlive its build.
const AGENT_POLL: Duration = Duration::from_secs(1);

/// A gRPC connection to a BuildKit client.
#[derive(Clone)]
pub(super) struct Session {
    channel: Channel,
}

impl Session {
    /// Creates a gRPC client on a connection that the build's client has opened. `guard` is dropped when the connection
    /// closes.
    pub(super) async fn open<T>(connection: T, guard: impl Send + 'static) -> Result<Self, tonic::transport::Error>
    where
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let connection = InspectReader::new(connection, move |_: &[u8]| {
            // The closure owns the guard, and the connection owns the closure.
            let _ = &guard;
        });
        let connection = Arc::new(Mutex::new(Some(connection)));
        let connect = tower::service_fn(move |_: Uri| {
            let connection = connection.lock().take();
            // Only one connection exists; the client has to open a new session after an error.
            std::future::ready(connection.map(TokioIo::new).ok_or(io::ErrorKind::NotConnected.into()) as io::Result<_>)
        });
        let channel = Endpoint::from_static("http://client").connect_with_connector(connect).await?;
        Ok(Self { channel })
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    async fn find_secret(&self, id: &str) -> io::Result<Option<Vec<u8>>> {
        let mut client = SecretsClient::new(self.channel()).max_decoding_message_size(MAX_MESSAGE);
        let request = GetSecretRequest { id: id.to_owned(), ..GetSecretRequest::default() };
        match client.get_secret(request).await {
            Ok(secret) => Ok(Some(secret.into_inner().data)),
            Err(status) if is_missing(&status) => Ok(None),
            Err(status) => Err(io::Error::other(format!("secret {id}: {}", status.message()))),
        }
    }

    /// Listens on a socket in `directory`, and forwards its connections to the client's SSH agent.
    async fn forward_agent(&self, id: &str, directory: &Path) -> io::Result<Option<PathBuf>> {
        let mut client = SshClient::new(self.channel());
        match client.check_agent(CheckAgentRequest { id: id.to_owned() }).await {
            Ok(_) => {}
            Err(status) if is_missing(&status) => return Ok(None),
            Err(status) => return Err(io::Error::other(format!("SSH agent {id}: {}", status.message()))),
        }
        let path = directory.join("agent");
        let listener = UnixListener::bind(&path)
            .map_err(|error| io::Error::other(format!("the SSH agent can't be forwarded: {error}")))?;
        let id = id.to_owned();
        // Ends when the build's directory was removed.
        let socket = path.clone();
        tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while socket.exists() {
                tokio::select! {
                    Ok((stream, _)) = listener.accept(), if connections.len() < AGENT_CONNECTIONS => {
                        connections.spawn(forward_agent_connection(client.clone(), id.clone(), stream));
                    }
                    Some(_) = connections.join_next() => {}
                    () = tokio::time::sleep(AGENT_POLL) => {}
                }
            }
        });
        Ok(Some(path))
    }
}

/// Whether the client has no such object, or does not offer this service.
fn is_missing(status: &Status) -> bool {
    matches!(status.code(), Code::NotFound | Code::Unimplemented)
        || status.message().contains("not found")
        || status.message().contains("unset ssh forward key")
}

impl BuildClient for Session {
    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Credentials> {
        Box::pin(async move {
            // The name of Docker Hub in the clients' credential store.
            let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry }.to_owned();
            match AuthClient::new(self.channel())
                .credentials(CredentialsRequest { host })
                .await
                .map(Response::into_inner)
            {
                Ok(answer) if answer.username.is_empty() => {
                    Credentials { identitytoken: answer.secret, ..Credentials::default() }
                }
                Ok(answer) => {
                    Credentials { username: answer.username, password: answer.secret, ..Credentials::default() }
                }
                // The client offers no credentials; the registry may not need any.
                Err(_) => Credentials::default(),
            }
        })
    }

    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        Box::pin(self.find_secret(id))
    }

    fn ssh_agent<'a>(&'a self, id: &'a str, directory: &'a Path) -> BoxFuture<'a, io::Result<Option<PathBuf>>> {
        Box::pin(self.forward_agent(id, directory))
    }
}

/// Forwards one connection to the client's SSH agent.
async fn forward_agent_connection(mut client: SshClient<Channel>, id: String, stream: UnixStream) {
    let (mut reader, mut writer) = stream.into_split();
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let mut request = Request::new(ReceiverStream::new(receiver));
    if let Ok(id) = id.parse() {
        request.metadata_mut().insert("buildkit.ssh.id", id);
    }
    let sent = async {
        let mut piece = vec![0; AGENT_CHUNK];
        while let Ok(read @ 1..) = reader.read(&mut piece).await {
            if sender.send(BytesMessage { data: piece[..read].to_vec() }).await.is_err() {
                break;
            }
        }
        drop(sender);
    };
    let received = async {
        let Ok(answer) = client.forward_agent(request).await else { return };
        let mut answer = answer.into_inner();
        while let Ok(Some(message)) = answer.message().await {
            if writer.write_all(&message.data).await.is_err() {
                break;
            }
        }
        // Ignored: the process may have closed the connection after the response.
        let _ = writer.shutdown().await;
    };
    tokio::join!(sent, received);
}
