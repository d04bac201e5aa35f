//! UDP echo server: each response contains the host name, the sender's address and the received data.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use crate::host::Identity;

/// Maximum size of a datagram in bytes.
const DATAGRAM_MAX: usize = 65_535;

/// Answers datagrams until the process exits. Errors of a single datagram are ignored.
pub(crate) fn echo(socket: &UdpSocket, identity: &Arc<Identity>) -> io::Result<()> {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        match socket.recv_from(&mut buffer) {
            Ok((length, peer)) => {
                let mut answer = format!("{} {} ", identity.hostname, canonical(peer)).into_bytes();
                answer.extend_from_slice(&buffer[..length]);
                let _ = socket.send_to(&answer, peer);
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4. Dual-stack sockets report such addresses.
pub(crate) fn canonical(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip().to_canonical(), peer.port())
}
