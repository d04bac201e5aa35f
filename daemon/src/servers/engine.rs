//! Gives managers access to this node's Engine API: to its containers, images and volumes.
//!
//! This is root access, so a manager's certificate is not enough: it stays valid after a demotion, and this node may
//! have missed a removal. This node's manager confirms that the caller is a manager. Only while none answers, the proof
//! that the caller has the cluster's state is enough. Its connections end when it is demoted.

use std::io;
use std::pin::Pin;

use futures::{FutureExt, Stream, StreamExt};
use skep_api::backends::NodeConnection;
use skep_manager::ca;
use skep_manager::peer::require_manager;
use skep_proto::id::NodeId;
use skep_proto::v1::ApiData;
use skep_proto::v1::node_api_client::NodeApiClient;
use skep_proto::v1::node_api_server::NodeApi;
use skep_worker::Worker;
use tokio::io::{AsyncRead, AsyncWriteExt, DuplexStream, Join};
use tokio::sync::mpsc;
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::sync::DropGuard;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::identity::Holder;
use crate::servers::manager_check::ManagerCheck;

/// Metadata key of a proof: the caller's Raft id (8 bytes, big-endian), then the signature.
const PROOF_KEY: &str = "skep-proof-bin";
/// The most proofs that are checked. A cluster has two root CAs during a rotation.
const MAX_PROOFS: usize = 2;
/// The most bytes of a connection that wait in one direction.
const BUFFER: usize = 64 << 10;
/// The most connections that wait until the API accepts them.
const BACKLOG: usize = 128;

/// The input and the output of a connection. They are separate, so that one can fail while the other is blocked.
type Connection = Join<DuplexStream, DuplexStream>;

/// The connections of managers, for [`skep_api::serve`].
pub(crate) struct Connections(mpsc::Receiver<Connection>);

/// Passes the connections of managers to the API.
#[derive(Clone)]
pub(crate) struct EngineServer(mpsc::Sender<Connection>);

/// The two ends of the queue of accepted connections.
pub(crate) fn queue() -> (EngineServer, Connections) {
    let (sender, receiver) = mpsc::channel(BACKLOG);
    (EngineServer(sender), Connections(receiver))
}

impl axum::serve::Listener for Connections {
    type Io = Connection;
    type Addr = ();

    async fn accept(&mut self) -> (Connection, ()) {
        match self.0.recv().await {
            Some(connection) => (connection, ()),
            // The daemon is stopping.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The gRPC service, which accepts connections of current managers.
pub(crate) struct EngineService {
    pub(crate) engine: EngineServer,
    pub(crate) holder: Holder,
    pub(crate) worker: Worker,
    pub(crate) managers: ManagerCheck,
}

impl EngineService {
    fn is_proven<T>(&self, node_id: &NodeId, request: &Request<T>) -> bool {
        let identity = self.holder.current();
        request.metadata().get_all_bin(PROOF_KEY).iter().take(MAX_PROOFS).any(|value| {
            let value = value.to_bytes().unwrap_or_default();
            value.split_first_chunk().is_some_and(|(raft_id, proof)| {
                ca::has_state(identity.authorities(), node_id, u64::from_be_bytes(*raft_id), proof)
            })
        })
    }
}

#[tonic::async_trait]
impl NodeApi for EngineService {
    type OpenConnectionStream = <EngineServer as NodeApi>::OpenConnectionStream;

    async fn open_connection(
        &self,
        request: Request<Streaming<ApiData>>,
    ) -> Result<Response<Self::OpenConnectionStream>, Status> {
        let caller = require_manager(&request)?.node_id;
        let demoted = self.managers.demoted(caller.clone());
        if self.is_proven(&caller, &request) {
            // A proof does not expire, and each node that the caller has called knows it.
            self.managers.require(&request).await?;
        } else {
            self.worker.confirm_manager(&caller).await?;
        }
        self.engine.open(request.into_inner(), demoted)
    }
}

#[tonic::async_trait]
impl NodeApi for EngineServer {
    type OpenConnectionStream = Pin<Box<dyn Stream<Item = Result<ApiData, Status>> + Send>>;

    async fn open_connection(
        &self,
        request: Request<Streaming<ApiData>>,
    ) -> Result<Response<Self::OpenConnectionStream>, Status> {
        require_manager(&request)?;
        self.open(request.into_inner(), std::future::pending())
    }
}

impl EngineServer {
    /// Passes a connection to the API. Both directions end when `revoked` is ready, even if the caller does not read.
    fn open(
        &self,
        incoming: Streaming<ApiData>,
        revoked: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Response<<Self as NodeApi>::OpenConnectionStream>, Status> {
        let ((input, reader), (writer, output)) = (tokio::io::duplex(BUFFER), tokio::io::duplex(BUFFER));
        let queued = self.0.try_send(tokio::io::join(reader, writer));
        queued.map_err(|_| Status::resource_exhausted("this node's API has too many pending connections"))?;
        let revoked = revoked.boxed().shared();
        tokio::spawn(futures::future::select(revoked.clone(), receive(incoming, input).boxed()).map(drop));
        Ok(Response::new(Box::pin(send(output).take_until(revoked).map(Ok))))
    }
}

/// Opens a connection to the Engine API of the node at the other end of `channel`. `proofs`: see
/// [`skep_manager::Manager::proofs`]. `in_use` is dropped with the connection.
///
/// # Errors
/// The node can't be reached, or refuses the call.
pub(crate) async fn connect(
    channel: Channel,
    proofs: Vec<(u64, Vec<u8>)>,
    in_use: DropGuard,
) -> Result<NodeConnection, Status> {
    let (writer, output) = tokio::io::duplex(BUFFER);
    let mut request = Request::new(send(output));
    for (raft_id, proof) in proofs {
        let value = [&raft_id.to_be_bytes()[..], &proof].concat();
        request.metadata_mut().append_bin(PROOF_KEY, MetadataValue::from_bytes(&value));
    }
    let mut client = NodeApiClient::new(channel).max_decoding_message_size(2 * BUFFER);
    let incoming = client.open_connection(request).await?.into_inner().map(|message| match message {
        Ok(ApiData { data }) if !data.is_empty() => Ok(data),
        // The text of the node's error is not trusted, and endless empty messages would keep this node busy.
        Ok(_) | Err(_) => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
    });
    let incoming = incoming.map(move |data| (data, &in_use).0);
    let reader: Pin<Box<dyn AsyncRead + Send>> = Box::pin(StreamReader::new(incoming));
    Ok(tokio::io::join(reader, writer))
}

/// The bytes that one end of a connection writes, as messages.
fn send(output: impl AsyncRead + Send + 'static) -> impl Stream<Item = ApiData> + Send {
    // Reading from memory does not fail.
    ReaderStream::with_capacity(output, BUFFER).filter_map(async |read| Some(ApiData { data: read.ok()? })).boxed()
}

/// Writes the received bytes until one of the ends closes the connection.
async fn receive(incoming: Streaming<ApiData>, mut input: DuplexStream) {
    let bytes = incoming.map(|message| message.map(|message| message.data).map_err(io::Error::other));
    // Ignored: both ends notice that the connection has closed.
    let _ = tokio::io::copy(&mut StreamReader::new(bytes), &mut input).await;
    let _ = input.shutdown().await;
}

#[cfg(test)]
mod tests {
    use skep_manager::peer::Peer;
    use skep_proto::v1::Role;
    use skep_proto::v1::node_api_server::NodeApiServer;

    use super::*;

    #[tokio::test]
    async fn output_fails_when_the_manager_has_gone_while_input_is_blocked() -> Result<(), Box<dyn std::error::Error>> {
        let (server, mut connections) = queue();
        let mut request = Request::new(futures::stream::repeat(ApiData { data: vec![0_u8; BUFFER].into() }).take(4));
        request.extensions_mut().insert(Peer { node_id: "n".into(), role: Role::Manager, cluster_id: "c".into() });
        drop(NodeApiClient::new(NodeApiServer::new(server)).open_connection(request).await?);
        assert!(connections.0.try_recv()?.write_all(b"output").await.is_err());
        Ok(())
    }

    #[tokio::test]
    async fn only_managers_get_a_connection() {
        for (role, expected) in [(None, false), (Some(Role::Worker), false), (Some(Role::Manager), true)] {
            let (server, mut connections) = queue();
            let mut request = Request::new(futures::stream::empty::<ApiData>());
            if let Some(role) = role {
                request.extensions_mut().insert(Peer { node_id: "n".into(), role, cluster_id: "c".into() });
            }
            let answer = NodeApiClient::new(NodeApiServer::new(server)).open_connection(request).await;
            assert_eq!((answer.is_ok(), connections.0.try_recv().is_ok()), (expected, expected), "{role:?}");
        }
    }
}
