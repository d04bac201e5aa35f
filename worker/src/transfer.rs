//! What moves and standby copies have in common: the calls between their two nodes, and their errors.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_common::{Hinted, text};
use skep_proto::id::NodeId;
use skep_proto::v1::TreePiece;
use skep_proto::v1::volume_transfer_client::VolumeTransferClient;
use skep_transfer::MAX_PIECE_BYTES;
use tokio::task::JoinError;
use tokio::time::error::Elapsed;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::Connector;
use crate::images::{FetchError, PORT};

/// The pieces that wait for the network.
pub(crate) const QUEUED_PIECES: usize = 4;
/// The most characters of an error in a report, and in a header.
const MAX_ERROR_CHARS: usize = 500;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the connection to the source failed: {0}")]
    Connection(String),
    #[error("the source node refused the transfer: {0}")]
    Refused(String),
    /// The primary has no space for snapshots.
    #[error("{0}")]
    Paused(String),
    #[error("copying the whole volume again: the primary no longer has the last replicated snapshot")]
    NeedsResync,
    #[error("its daemon was restarted")]
    Restarted,
    #[error("{}", Hinted::new(format!("it has no volume {}", .0), "\"skep volume inspect\" lists the copies"))]
    NoCopy(String),
    #[error("the node has too little disk space for both the volume's old copy and the incoming changes")]
    Outgrown,
    #[error("{}", no_room(*.0, .1))]
    NoRoom(u64, skep_transfer::Error),
    #[error("the image of a task can't be pulled: {0}")]
    Image(#[from] FetchError),
    #[error(transparent)]
    Transfer(#[from] skep_transfer::Error),
    #[error(transparent)]
    Volume(#[from] skep_engine::Error),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Thread(#[from] JoinError),
}

fn no_room(bytes: u64, why: &skep_transfer::Error) -> Hinted {
    let text = format!("it has no space for {} MiB: {why}", bytes.div_ceil(1 << 20));
    Hinted::new(text, "free some space there, or choose another node")
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::FailedPrecondition => Self::Refused(status.message().to_owned()),
            Code::ResourceExhausted => Self::Paused(status.message().to_owned()),
            // Also a denial: the source may not have its order yet.
            _ => Self::Connection(status.message().to_owned()),
        }
    }
}

impl From<Elapsed> for Error {
    fn from(_: Elapsed) -> Self {
        Self::Connection("it is unreachable".to_owned())
    }
}

impl Error {
    /// Whether the receiver does not have the files that the sender expects.
    pub(crate) fn is_mismatch(&self) -> bool {
        self.disk_error() == Some(io::ErrorKind::NotFound)
    }

    /// Whether the receiver's disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk_error() == Some(io::ErrorKind::StorageFull)
    }

    fn disk_error(&self) -> Option<io::ErrorKind> {
        match self {
            Self::Disk(error) | Self::Transfer(skep_transfer::Error::Write(error)) => Some(error.kind()),
            _ => None,
        }
    }
}

/// The connection to the other node, from its first use on.
#[derive(Default)]
pub(crate) struct TransferPeer(Option<Channel>);

impl TransferPeer {
    /// `address`: without port.
    pub(crate) fn client(
        &mut self,
        connector: &dyn Connector,
        node_id: &str,
        address: &str,
    ) -> Result<VolumeTransferClient<Channel>, Error> {
        let connect = || {
            let address = SocketAddr::new(address.parse::<IpAddr>()?, PORT);
            connector.node(&address.to_string(), NodeId::new(node_id))
        };
        let channel = self.0.take().map_or_else(connect, Ok).map_err(|error| Error::Connection(error.to_string()))?;
        Ok(VolumeTransferClient::new(self.0.insert(channel).clone()).max_decoding_message_size(MAX_PIECE_BYTES))
    }
}

/// Allows one call at a time for each volume or standby copy.
#[derive(Clone, Default)]
pub(crate) struct SendingPermits(Arc<Mutex<BTreeSet<String>>>);

/// The thread that reads holds it, because that thread may outlive its call.
pub(crate) struct SendingPermit(SendingPermits, String);

impl SendingPermits {
    pub(crate) fn take(&self, name: &str) -> Result<SendingPermit, Status> {
        match self.0.lock().insert(name.to_owned()) {
            true => Ok(SendingPermit(self.clone(), name.to_owned())),
            false => Err(Status::unavailable(format!("an earlier transfer of {name} has not ended"))),
        }
    }
}

impl Drop for SendingPermit {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

pub(crate) async fn next_piece(pieces: &mut Streaming<TreePiece>) -> Result<TreePiece, Error> {
    pieces.message().await?.ok_or_else(|| Error::Connection("the source node closed the stream early".to_owned()))
}

/// An error that a new connection does not fix.
pub(crate) fn refusal(error: impl std::error::Error) -> Status {
    Status::failed_precondition(skep_common::shortened(&error.to_string(), MAX_ERROR_CHARS))
}

/// An error for the managers.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    text::message(&skep_common::error_chain(error), MAX_ERROR_CHARS)
}
