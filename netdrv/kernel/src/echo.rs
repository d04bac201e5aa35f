//! A socket that sends ICMP echo requests and never blocks. The other kernel answers them, also if its programs get no
//! CPU time.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, recv, sendto, socket_with,
};

use crate::ns::{Namespace, Result, os_errno};

/// An echo request without data: type, code, checksum, identifier and sequence number (RFC 792). Linux gives a
/// reply that has only zeros a wrong checksum.
const REQUEST: [u8; 8] = [ECHO_REQUEST, 0, 0xf7, 0xfe, 0, 1, 0, 0];
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Size of the receive buffer in bytes: enough for the echoes of some thousand nodes.
const RECEIVE_BUFFER: usize = 4 << 20;
/// The most packets that one call reads, so that a flood can't keep it from returning.
const MAX_READS: usize = 16_384;

/// An echo that has arrived, with its source address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    /// A request, which this node's kernel has answered.
    Request(Ipv4Addr),
    /// The answer to a request.
    Reply(Ipv4Addr),
}

/// Sends from one address of a namespace, and receives the echoes to it.
#[derive(Debug)]
pub struct EchoSocket(OwnedFd);

impl EchoSocket {
    /// Opens the socket.
    ///
    /// # Errors
    /// The namespace can't be entered or does not have the address, or raw sockets are not allowed.
    pub fn open(namespace: &Namespace, address: Ipv4Addr) -> Result<Self> {
        let open = || {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
            set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER)?;
            bind(&socket, &SocketAddrV4::new(address, 0)).map(|()| Self(socket))
        };
        namespace.run(open)?.map_err(os_errno("open a socket for ICMP"))
    }

    /// Sends a request. One that can't be sent is lost like any other.
    pub fn send(&self, to: Ipv4Addr) {
        let _ = sendto(&self.0, &REQUEST, SendFlags::empty(), &SocketAddrV4::new(to, 0));
    }

    /// The echoes that have arrived since the last call.
    pub fn received(&self) -> Vec<Echo> {
        let mut buffer = [0; 64];
        let mut echoes = Vec::new();
        for _ in 0..MAX_READS {
            let Ok((length, _)) = recv(&self.0, &mut buffer, RecvFlags::empty()) else { break };
            echoes.extend(buffer.get(..length).and_then(parse));
        }
        echoes
    }
}

/// Reads an IPv4 packet with an ICMP message.
fn parse(packet: &[u8]) -> Option<Echo> {
    let header_length = usize::from(packet.first()? & 0xf) * 4;
    let source = Ipv4Addr::from(*packet.get(12..)?.first_chunk::<4>()?);
    match *packet.get(header_length)? {
        ECHO_REQUEST => Some(Echo::Request(source)),
        ECHO_REPLY => Some(Echo::Reply(source)),
        _ => None,
    }
}
