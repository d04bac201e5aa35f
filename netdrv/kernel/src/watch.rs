//! Notifies its caller when objects in a network namespace were changed or removed. The caller then reads the namespace
//! to find out what changed.
//!
//! Notifications about added objects are ignored, because they do not change the wanted ones. Policy rules do, and so
//! does the setting for forwarding. When a socket's queue is
//! full, the kernel drops notifications, which counts as a change. One epoll descriptor contains the sockets of all
//! namespaces (two each), so the async runtime has to watch only one.
//!
//! The `rtnetlink` crate does not fit here. The driver must get all notifications about its own steps directly after
//! them, and that crate delivers some later. It also queues messages without a limit, and has no notifications of
//! nftables.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use futures::FutureExt;
use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::ns::{self, Namespace};

/// `RTNLGRP_LINK`, `_NEIGH` (forwarding entries too), `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV4_RULE`, `_IPV4_NETCONF`.
const ROUTE_GROUPS: [u32; 6] = [1, 3, 5, 7, 8, 24];
/// `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 7;
/// `RTM_NEWLINK`, and the removals of links, addresses, routes, neighbours and rules.
const NEW_LINK: u16 = 16;
const REMOVALS: [u16; 5] = [17, 21, 25, 29, 33];
/// `RTM_NEWRULE` and `RTM_NEWNETCONF`.
const NEW_RULE: u16 = 32;
const NEW_SETTINGS: u16 = 80;
/// `NETCONFA_IFINDEX_ALL`. It is the value of a settings message's first attribute, where a link has its flags.
const ALL_LINKS: u32 = (-1_i32).cast_unsigned();
/// `IFF_UP` in the flags of a link.
const UP: u32 = 1;
/// Size of a socket's receive buffer in bytes, for some hundred messages.
const RECEIVE_BUFFER: usize = 64 * 1024;
/// How much of a datagram is read, in bytes. Datagrams of nftables have up to 32 KiB, but only their first header is
/// needed.
const READ_SIZE: usize = 8 * 1024;
/// Maximum number of datagrams that one call reads from a socket.
const DATAGRAMS_PER_CALL: usize = 1024;
/// Maximum number of sockets that one epoll call returns.
const EVENTS_PER_CALL: usize = 64;

/// Why a namespace can't be watched.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket or the epoll descriptor failed.
    #[error("failed to watch a network namespace: {what}: {source}; using periodic checks instead")]
    Socket {
        /// The step.
        what: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

fn failed(what: &'static str) -> impl FnOnce(Errno) -> Error {
    move |errno| Error::Socket { what, source: errno.into() }
}

/// Identifies a watched namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(u64);

/// Watches any number of namespaces.
#[derive(Debug)]
pub struct Watcher {
    epoll: AsyncFd<OwnedFd>,
    sockets: BTreeMap<u64, (Token, netlink_sys::Socket)>,
    last: u64,
    buffer: Vec<u8>,
}

impl Watcher {
    /// Call inside a Tokio runtime.
    pub fn new() -> Result<Self> {
        let made = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(failed("create an epoll descriptor"))?;
        // SAFETY: `made` owns its descriptor, is moved into the registration, and returns the same descriptor until it
        // is dropped.
        let registered = unsafe { AsyncFd::register_with_interest(made, Interest::READABLE) };
        let epoll = registered.map_err(|error| Error::Socket { what: "register it", source: error.into() })?;
        Ok(Self { epoll, sockets: BTreeMap::new(), last: 0, buffer: Vec::with_capacity(READ_SIZE) })
    }

    /// Starts to watch a namespace. `neighbours`: include neighbours and forwarding entries. Not useful in a namespace
    /// where other programs have many of them.
    pub fn add(&mut self, namespace: &Namespace, neighbours: bool) -> Result<Token> {
        let groups = ROUTE_GROUPS.into_iter().filter(|group| neighbours || *group != 3);
        let route = open(namespace, NETLINK_ROUTE, groups)?;
        let nftables = open(namespace, NETLINK_NETFILTER, [NFTABLES_GROUP].into_iter())?;
        let token = Token(self.last + 1);
        for socket in [route, nftables] {
            self.last += 1;
            let data = epoll::EventData::new_u64(self.last);
            epoll::add(self.epoll.get_ref(), &socket, data, epoll::EventFlags::IN)
                .map_err(failed("register a socket"))?;
            self.sockets.insert(self.last, (token, socket));
        }
        Ok(token)
    }

    /// Stops watching a namespace.
    pub fn remove(&mut self, token: Token) {
        // Closing a socket removes it from the epoll descriptor.
        self.sockets.retain(|_, (of, _)| *of != token);
    }

    /// Waits until something may have changed. Call [`Watcher::collect`] to get the namespaces.
    pub async fn changed(&self) -> Result<()> {
        let ready = self.epoll.readable().await;
        drop(ready.map_err(|source| Error::Socket { what: "wait", source })?);
        Ok(())
    }

    /// The namespaces with changed or removed objects since the last call, without duplicates. Does not block.
    pub fn collect(&mut self) -> Vec<Token> {
        let mut changed = Vec::new();
        // Enough rounds to read every socket and to see that it is empty. The next call reads the rest.
        for _ in 0..=2 + self.sockets.len() / EVENTS_PER_CALL {
            let ready = self.ready();
            if ready.is_empty() {
                break;
            }
            for number in ready {
                let Some((token, socket)) = self.sockets.get(&number) else { continue };
                if drain(socket.as_fd(), &mut self.buffer) {
                    changed.push(*token);
                }
            }
        }
        changed.sort_unstable();
        changed.dedup();
        changed
    }

    /// Sockets with notifications. If there are none, the next call of [`Watcher::changed`] waits.
    fn ready(&self) -> Vec<u64> {
        // Get the guard before the epoll call, so that `clear_ready` does not clear later events.
        let mut guard = self.epoll.readable().now_or_never().and_then(std::result::Result::ok);
        let mut events: Vec<epoll::Event> = Vec::with_capacity(EVENTS_PER_CALL);
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        let found: Vec<u64> = match epoll::wait(self.epoll.get_ref(), spare_capacity(&mut events), Some(&now)) {
            Ok(_) => events.iter().map(|event| event.data.u64()).collect(),
            Err(_) => Vec::new(),
        };
        if let Some(guard) = guard.as_mut().filter(|_| found.is_empty()) {
            guard.clear_ready();
        }
        found
    }
}

fn open(namespace: &Namespace, protocol: i32, groups: impl Iterator<Item = u32> + Send) -> Result<netlink_sys::Socket> {
    let opened = namespace.run(|| {
        let socket = netlink_sys::Socket::new(protocol)?;
        socket.bind_auto()?;
        for group in groups {
            socket.add_membership(group)?;
        }
        Ok(socket)
    })?;
    let socket = opened.map_err(|source| Error::Socket { what: "open a socket", source })?;
    sockopt::set_socket_recv_buffer_size(&socket, RECEIVE_BUFFER)
        .map_err(failed("set the size of the receive buffer"))?;
    Ok(socket)
}

/// Reads all notifications of a socket. Returns whether one is relevant.
fn drain(socket: BorrowedFd<'_>, buffer: &mut Vec<u8>) -> bool {
    let mut changed = false;
    for _ in 0..DATAGRAMS_PER_CALL {
        buffer.clear();
        match recv(socket, spare_capacity(buffer), RecvFlags::DONTWAIT) {
            Ok(_) => changed = changed || is_relevant(buffer),
            Err(Errno::INTR) => {}
            // Notifications were dropped.
            Err(Errno::NOBUFS) => changed = true,
            Err(_) => break,
        }
    }
    changed
}

/// Whether a datagram contains a notification about a change or removal.
fn is_relevant(datagram: &[u8]) -> bool {
    let mut rest = datagram;
    loop {
        // Check the header also if only a part of the message was read.
        let kind = rest.get(4..6).and_then(|bytes| bytes.try_into().ok()).map_or(0, u16::from_ne_bytes);
        // The flags of a link, or the link that settings belong to.
        let word = rest.get(24..28).and_then(|bytes| bytes.try_into().ok()).map_or(UP, u32::from_ne_bytes);
        // Message types of netfilter have the subsystem in their upper byte. All changes of rulesets are relevant.
        let changes_routing = kind == NEW_RULE || (kind == NEW_SETTINGS && word == ALL_LINKS);
        if kind >= 0x100 || REMOVALS.contains(&kind) || (kind == NEW_LINK && word & UP == 0) || changes_routing {
            return true;
        }
        match crate::netlink::split(rest) {
            Some((_, after)) if !after.is_empty() => rest = after,
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u16, flags: u32) -> Vec<u8> {
        let mut bytes = vec![32, 0, 0, 0];
        bytes.extend(kind.to_ne_bytes());
        bytes.resize(24, 0);
        bytes.extend(flags.to_ne_bytes());
        bytes.resize(32, 0);
        bytes
    }

    #[test]
    fn only_changes_and_removals_are_relevant() {
        for (kind, flags, relevant) in [
            (16, 1, false), // a link that is up
            (16, 0, true),  // a link that is down
            (17, 1, true),  // a removed link
            (20, 0, false), // a new address
            (21, 0, true),
            (28, 0, false), // a new neighbour
            (29, 0, true),
            (0x0a0f, 0, true), // a ruleset
        ] {
            assert_eq!(is_relevant(&message(kind, flags)), relevant, "{kind}");
            assert_eq!(
                is_relevant(&[message(20, 0), message(kind, flags)].concat()),
                relevant,
                "{kind} after another message"
            );
        }
        assert!(!is_relevant(&[]) && !is_relevant(&[7, 0, 0, 0]));
    }
}
