//! The connection between the daemon and a process.
//!
//! A message is one byte, which may carry descriptors, a length, and a JSON document. A daemon also talks to processes
//! of other versions, so this framing must never change.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recv,
    recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The most descriptors in a message: two ports for each of IPv4 and IPv6.
const MAX_FDS: usize = 4;

/// One end of the connection. It is unusable after an error, and after a call was cancelled.
#[derive(Debug)]
pub struct Connection(pub UnixStream);

impl Connection {
    /// Sends a message with at most four descriptors.
    pub async fn send(&mut self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let document = serde_json::to_vec(message)?;
        let length = u32::try_from(document.len()).map_err(io::Error::other)?;
        debug_assert!(fds.len() <= MAX_FDS);
        let send_first_byte = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if !fds.is_empty() {
                control.push(SendAncillaryMessage::ScmRights(fds));
            }
            sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL).map_err(io::Error::from)
        };
        self.0.async_io(Interest::WRITABLE, send_first_byte).await?;
        self.0.write_all(&[&length.to_be_bytes()[..], &document[..]].concat()).await
    }

    /// Receives a message of at most `limit` bytes.
    pub async fn receive<T: DeserializeOwned>(&mut self, limit: u32) -> io::Result<(T, Vec<OwnedFd>)> {
        let receive_first_byte = || -> io::Result<Vec<OwnedFd>> {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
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
        Ok((serde_json::from_slice(&document)?, fds))
    }

    /// Waits until the other end closes the connection or sends data.
    pub async fn closed(&self) {
        let peek = || recv(&self.0, &mut [0_u8; 1], RecvFlags::PEEK).map(drop).map_err(io::Error::from);
        // An error also means that the connection is closed.
        let _ = self.0.async_io(Interest::READABLE, peek).await;
    }
}
