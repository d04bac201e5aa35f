//! The rtnetlink socket of one namespace. Used by [`Handle`](super::Handle) only.
//!
//! Requests that are posted together are sent in one system call. Only the last one requests an acknowledgement,
//! because the kernel reports errors in any case. The kernel processes requests inside `send`, so the answers are
//! queued when it returns.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use libc::NETLINK_ROUTE;
use netlink_packet_core::{Emitable as _, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage};
use netlink_packet_route::RouteNetlinkMessage;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, recv, send};

use super::DEADLINE;
use crate::netlink::split;

/// Maximum size of a datagram from the kernel, in bytes.
const MAX_DATAGRAM: usize = 32 * 1024;
/// Requests are sent when there are more than this many bytes. Below the size of a socket's send buffer.
const FLUSH_SIZE: usize = 64 * 1024;
/// `NLMSG_ERROR` and `NLMSG_DONE`.
const TYPE_ERROR: u16 = 2;
const TYPE_DONE: u16 = 3;

/// Why a request failed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Failed {
    /// The request was not sent, because netlink can't represent one of its values.
    Unencodable,
    /// The kernel refused the request.
    Refused(Errno),
    /// The kernel did not answer.
    TimedOut,
    /// The listed objects changed during the dump.
    Interrupted,
    /// The socket failed.
    Socket(Errno),
}

#[derive(Debug)]
pub(super) struct Socket {
    socket: netlink_sys::Socket,
    sequence: u32,
    /// Requests that are not sent yet, and the offset of the last one.
    outbox: Vec<u8>,
    last: usize,
    /// Sequence numbers of the requests in `outbox`.
    posted: Vec<u32>,
    /// Results of sent requests, until [`Socket::outcome`] returns them.
    outcomes: BTreeMap<u32, std::result::Result<(), Failed>>,
    /// Answers to an earlier request may still be queued.
    dirty: bool,
}

impl Socket {
    /// Opens a socket in the namespace of the calling thread.
    pub(super) fn here() -> std::io::Result<Self> {
        let socket = netlink_sys::Socket::new(NETLINK_ROUTE)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(DEADLINE))?;
        set_socket_timeout(&socket, Timeout::Send, Some(DEADLINE))?;
        let (posted, outcomes) = (Vec::new(), BTreeMap::new());
        Ok(Self { socket, sequence: 0, outbox: Vec::new(), last: 0, posted, outcomes, dirty: false })
    }

    /// Adds a request to the outbox. Returns its sequence number, for [`Socket::outcome`].
    pub(super) fn post(&mut self, message: RouteNetlinkMessage, flags: u16) -> u32 {
        if self.outbox.len() > FLUSH_SIZE {
            self.flush();
        }
        match self.numbered(message, flags) {
            Ok(bytes) => {
                self.last = self.outbox.len();
                self.outbox.extend(bytes);
                self.posted.push(self.sequence);
            }
            Err(failed) => {
                self.outcomes.insert(self.sequence, Err(failed));
            }
        }
        self.sequence
    }

    /// The result of a request. Sends the outbox if the request is still in it.
    pub(super) fn outcome(&mut self, sequence: u32) -> std::result::Result<(), Failed> {
        if self.posted.contains(&sequence) {
            self.flush();
        }
        self.outcomes.remove(&sequence).unwrap_or(Ok(()))
    }

    /// Discards the result of a request. A request in the outbox is still sent.
    pub(super) fn abandon(&mut self, sequence: u32) {
        self.posted.retain(|posted| *posted != sequence);
        self.outcomes.remove(&sequence);
    }

    /// Encodes a request with the next sequence number.
    fn numbered(&mut self, message: RouteNetlinkMessage, flags: u16) -> std::result::Result<Vec<u8>, Failed> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;
        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(|_| Failed::Unencodable)?;
        // Messages are aligned to four bytes.
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        Ok(bytes)
    }

    /// Sends the outbox and stores the results.
    fn flush(&mut self) {
        let posted = std::mem::take(&mut self.posted);
        let mut bytes = std::mem::take(&mut self.outbox);
        if bytes.is_empty() {
            return;
        }
        let last = header(bytes.get(self.last..).unwrap_or_default());
        if let Some(flags) = bytes.get_mut(self.last + 6..self.last + 8) {
            flags.copy_from_slice(&(last.flags | NLM_F_ACK).to_ne_bytes());
        }
        let mut refused = BTreeMap::new();
        let ended = self.exchange(&bytes, 4096, |message, head| {
            if let Some(errno) = errno(message, head) {
                refused.insert(head.sequence, Failed::Refused(errno));
            }
            Ok(head.kind == TYPE_ERROR && head.sequence == last.sequence)
        });
        for sequence in posted {
            let outcome = match (refused.get(&sequence), ended) {
                (Some(failed), _) => Err(*failed),
                (None, ended) => ended,
            };
            self.outcomes.insert(sequence, outcome);
        }
        bytes.clear();
        self.outbox = bytes;
    }

    /// Sends the outbox, then a query. Calls `pick` for every message of the answer and collects the results.
    pub(super) fn query<T>(
        &mut self,
        message: RouteNetlinkMessage,
        dump: bool,
        mut pick: impl FnMut(&[u8]) -> Option<T>,
    ) -> std::result::Result<Vec<T>, Failed> {
        self.flush();
        let bytes = self.numbered(message, if dump { NLM_F_DUMP } else { 0 })?;
        let sequence = self.sequence;
        let (mut found, mut interrupted) = (Vec::new(), false);
        self.exchange(&bytes, MAX_DATAGRAM, |message, head| {
            if head.sequence != sequence {
                return Ok(false);
            }
            interrupted |= head.flags & NLM_F_DUMP_INTR != 0;
            match (head.kind, errno(message, head)) {
                (TYPE_ERROR, Some(Errno::BUSY)) => return Err(Failed::Interrupted),
                (TYPE_ERROR | TYPE_DONE, Some(errno)) => return Err(Failed::Refused(errno)),
                (TYPE_ERROR | TYPE_DONE, None) => return Ok(true),
                _ => {}
            }
            found.extend(pick(message));
            Ok(!dump)
        })?;
        if interrupted { Err(Failed::Interrupted) } else { Ok(found) }
    }

    /// Sends requests, and reads messages until `each` returns true.
    fn exchange(
        &mut self,
        bytes: &[u8],
        largest: usize,
        mut each: impl FnMut(&[u8], Header) -> std::result::Result<bool, Failed>,
    ) -> std::result::Result<(), Failed> {
        let mut buffer = vec![0; largest];
        if self.dirty {
            // Reading also completes an unfinished dump.
            while recv(self.socket.as_fd(), &mut buffer[..], RecvFlags::DONTWAIT).is_ok() {}
        }
        self.dirty = true;
        send(self.socket.as_fd(), bytes, SendFlags::empty()).map_err(Failed::Socket)?;
        loop {
            let length = match recv(self.socket.as_fd(), &mut buffer[..], RecvFlags::empty()) {
                Ok((length, _)) => length,
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => return Err(Failed::TimedOut),
                Err(errno) => return Err(Failed::Socket(errno)),
            };
            let mut rest = buffer.get(..length).unwrap_or_default();
            while let Some((message, after)) = split(rest) {
                rest = after;
                if each(message, header(message))? {
                    self.dirty = false;
                    return Ok(());
                }
            }
        }
    }
}

/// Fields of a message header.
#[derive(Debug, Clone, Copy)]
struct Header {
    kind: u16,
    flags: u16,
    sequence: u32,
}

fn header(message: &[u8]) -> Header {
    let short =
        |at: usize| message.get(at..at + 2).and_then(|bytes| bytes.try_into().ok()).map_or(0, u16::from_ne_bytes);
    let sequence = message.get(8..12).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_ne_bytes);
    Header { kind: short(4), flags: short(6), sequence }
}

/// The error number in an answer. `None` = success, or another type of message.
fn errno(message: &[u8], head: Header) -> Option<Errno> {
    if !matches!(head.kind, TYPE_ERROR | TYPE_DONE) {
        return None;
    }
    let code = message.get(16..20).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes);
    // The kernel's error numbers are below 4096.
    (code != 0).then(|| Errno::from_raw_os_error(code.saturating_abs().min(4095)))
}
