//! The connection between the daemon and a process.
//!
//! A message is one byte, which may carry the sockets of a listener, a length, and a JSON document. A daemon also
//! talks to the process of another version, so the framing, the responses, and the requests `List`, `Close` and `Stop`
//! must never change. It sends the other requests only to a process of its own program.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recv,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_net_plan::{NameChanges, Scope};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The longest request in bytes: enough for the names of some hundred thousand tasks.
pub(crate) const MAX_REQUEST: u32 = 256 << 20;
/// The longest response in bytes. The daemon does not trust the process, which parses the packets of containers.
pub(crate) const MAX_RESPONSE: u32 = 4096;

/// A message to the process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlRequest {
    /// Send a [`Response::Listener`] for each listener.
    List,
    /// Change the names. `replace`: the changes start from an empty table.
    Names { replace: bool, changes: NameChanges },
    /// Serve the attached sockets. For a known key, only the work changes.
    Serve { key: Key, work: Work },
    /// Close the sockets of a listener.
    Close { id: String },
    /// Accept no more queries and connections, finish the accepted ones, and exit.
    Stop,
}

/// A message of the process. `Done` or `Failed` ends the answer to a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// A listener, with its sockets attached.
    Listener(Key),
    Done,
    /// Contains the reason.
    Failed(String),
}

/// Identifies a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The id of the resolver's sandbox, or the proxy's address.
    pub(crate) id: String,
    /// The inode of its network namespace. A container that starts again has the same id and another namespace.
    pub(crate) namespace: u64,
}

/// What a process does with the clients of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Work {
    /// Answer DNS queries.
    Resolve(Scope),
    /// Connect them to this address.
    Forward(SocketAddr),
}

/// The sockets of a listener.
#[derive(Debug)]
pub(crate) struct Sockets {
    pub(crate) tcp: OwnedFd,
    pub(crate) udp: Option<OwnedFd>,
}

/// One end of the connection. It is unusable after an error, and after a call was cancelled.
#[derive(Debug)]
pub(crate) struct Connection(pub(crate) UnixStream);

impl Connection {
    pub(crate) async fn send(&mut self, message: &impl Serialize, sockets: Option<&Sockets>) -> io::Result<()> {
        let document = serde_json::to_vec(message)?;
        let length = u32::try_from(document.len()).map_err(io::Error::other)?;
        let fds =
            sockets.map(|sockets| [&sockets.tcp].into_iter().chain(&sockets.udp).map(AsFd::as_fd).collect::<Vec<_>>());
        let send_first_byte = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if let Some(fds) = &fds {
                control.push(SendAncillaryMessage::ScmRights(fds));
            }
            sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL).map_err(io::Error::from)
        };
        self.0.async_io(Interest::WRITABLE, send_first_byte).await?;
        self.0.write_all(&[&length.to_be_bytes()[..], &document[..]].concat()).await
    }

    /// Receives a message of at most `limit` bytes.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self, limit: u32) -> io::Result<(T, Option<Sockets>)> {
        let receive_first_byte = || -> io::Result<Vec<OwnedFd>> {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            if recvmsg(&self.0, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut fds = Vec::new();
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(received) = message {
                    fds.extend(received);
                }
            }
            Ok(fds)
        };
        let fds = self.0.async_io(Interest::READABLE, receive_first_byte).await?;
        let length = self.0.read_u32().await?;
        if length > limit {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message has {length} bytes")));
        }
        let mut document = vec![0; length as usize];
        self.0.read_exact(&mut document).await?;
        let mut fds = fds.into_iter();
        let sockets = fds.next().map(|tcp| Sockets { tcp, udp: fds.next() });
        Ok((serde_json::from_slice(&document)?, sockets))
    }

    /// Waits until the other end closes the connection or sends data.
    pub(crate) async fn closed(&self) {
        let peek = || recv(&self.0, &mut [0_u8; 1], RecvFlags::PEEK).map(drop).map_err(io::Error::from);
        // An error also means that the connection is closed.
        let _ = self.0.async_io(Interest::READABLE, peek).await;
    }
}
