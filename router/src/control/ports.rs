//! Opens the listening sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

/// The port without TLS.
pub(super) const HTTP: u16 = 80;
/// The port with TLS.
pub(super) const HTTPS: u16 = 443;
/// Connections that wait to be accepted, also while a process is replaced: the kernel's default maximum.
const BACKLOG: i32 = 4096;

/// Listens on `port` with IPv4, and with IPv6 if the kernel has it.
pub(super) fn open(port: u16) -> io::Result<Vec<TcpListener>> {
    let mut listeners = vec![listen(Ipv4Addr::UNSPECIFIED.into(), port)?];
    match listen(Ipv6Addr::UNSPECIFIED.into(), port) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL)) => {}
        result => listeners.push(result?),
    }
    Ok(listeners)
}

/// Gives a listener the owner by which the network driver knows that a firewall has to admit it. Only root can do so.
pub(super) fn mark(listener: &TcpListener) {
    // A router is not trusted. It could pass its log or its directory as a listener, to become their owner.
    if listener.local_addr().is_ok() {
        let _ = std::os::unix::fs::fchown(listener, Some(skep_net_plan::ROUTER_USER), None);
    }
}

fn listen(address: IpAddr, port: u16) -> io::Result<TcpListener> {
    let address = SocketAddr::new(address, port);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
