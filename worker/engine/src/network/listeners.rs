//! Finds listeners on this node's own ports, whose traffic a published port would take.
//!
//! Reads the kernel's socket lists. Callers refuse a host-mode port that is in use, and warn about an ingress port.
//! This module never binds a socket, because that could make the bind of another program fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use procfs::process::{FDTarget, Process};
use skep_net_plan::{NodePort, Protocol};

/// Maximum number of bytes read from a socket list. Listening sockets come first in the list.
const MAX_LIST: u64 = 8 << 20;
/// State of a TCP socket that listens (the kernel's include/net/tcp_states.h), and of a UDP socket without a peer.
const LISTENS: &str = "0A";
const NO_PEER: &str = "07";

/// The kernel's list of SCTP sockets, and the state of a listening socket in it.
const SCTP_LIST: &str = "/proc/self/net/sctp/eps";
const SCTP_LISTENS: &str = "10";

/// The listening sockets, by port.
#[derive(Debug, Default, PartialEq, Eq)]
struct Listeners(BTreeMap<(Protocol, u16), Vec<Socket>>);

/// A listening socket: its address (0.0.0.0 = all) and inode number.
type Socket = (Ipv4Addr, u64);

impl Listeners {
    /// Reads the listeners of the node's network namespace. `procfs` has no list of SCTP sockets, and reads the other
    /// lists without a limit, although they contain each connection of the node.
    fn read() -> Self {
        let mut all = Self::default();
        for (protocol, path) in [
            (Protocol::Tcp, "/proc/self/net/tcp"),
            (Protocol::Tcp, "/proc/self/net/tcp6"),
            (Protocol::Udp, "/proc/self/net/udp"),
            (Protocol::Udp, "/proc/self/net/udp6"),
            (Protocol::Sctp, SCTP_LIST),
        ] {
            for (port, socket) in listed(protocol, &read_list(path)) {
                all.0.entry(port).or_default().push(socket);
            }
        }
        all
    }

    /// A socket that listens on a port of this address (`None` = of any).
    fn socket(&self, address: Option<Ipv4Addr>, protocol: Protocol, port: u16) -> Option<u64> {
        let hears = |at: &Ipv4Addr| at.is_unspecified() || address.is_none_or(|address| address == *at);
        self.0.get(&(protocol, port))?.iter().find(|(at, _)| hears(at)).map(|(_, socket)| *socket)
    }

    /// Leaves out sockets that only programs of this node reach.
    fn leave_out_loopback(&mut self) {
        self.0.values_mut().for_each(|sockets| sockets.retain(|(address, _)| !address.is_loopback()));
    }

    fn owners_at(&self, ports: impl IntoIterator<Item = NodePort>) -> Vec<((Protocol, u16), String)> {
        let said = |NodePort { address, protocol, port }| {
            let address = match address {
                Some(IpAddr::V4(address)) => Some(address),
                // Only listeners for IPv4 are known.
                Some(IpAddr::V6(_)) => return None,
                None => None,
            };
            let socket = self.socket(address, protocol, port)?;
            Some(((protocol, port), holder(socket)))
        };
        ports.into_iter().filter_map(said).collect()
    }
}

/// An unreadable list, as on a kernel without IPv6, counts as empty.
fn read_list(path: &str) -> String {
    // Each read begins with a search through the kernel's tables.
    let mut text = Vec::with_capacity(64 << 10);
    if let Ok(file) = fs::File::open(path) {
        let _ = file.take(MAX_LIST).read_to_end(&mut text);
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// The TCP listeners in the network namespace of a process. Reads files: not for async threads.
pub(crate) fn of_process(pid: i32) -> Vec<SocketAddr> {
    let lists = ["tcp", "tcp6"].map(|list| read_list(&format!("/proc/{pid}/net/{list}")));
    let sockets = lists.iter().flat_map(|text| listed(Protocol::Tcp, text));
    sockets.map(|((_, port), (address, _))| (address, port).into()).collect()
}

/// The sockets of a list (proc_net(5)) that would lose the IPv4 traffic of their port.
fn listed(protocol: Protocol, text: &str) -> impl Iterator<Item = ((Protocol, u16), Socket)> + '_ {
    text.lines().skip(1).filter_map(move |line| {
        let (state, port, socket) = if protocol == Protocol::Sctp { sctp(line)? } else { tcp_or_udp(line)? };
        let wanted = match protocol {
            Protocol::Tcp => LISTENS,
            Protocol::Udp => NO_PEER,
            Protocol::Sctp => SCTP_LISTENS,
        };
        (state == wanted).then_some(((protocol, port), socket))
    })
}

/// State, port and socket of a line.
fn tcp_or_udp(line: &str) -> Option<(&str, u16, Socket)> {
    let mut fields = line.split_ascii_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    let state = fields.nth(1)?;
    // The listeners of the proxy for IPv6 clients belong to ports that containers publish.
    fields.nth(3).filter(|owner| owner.parse() != Ok(skep_netdrv::PROXY_OWNER))?;
    let socket = fields.nth(1)?.parse().ok()?;
    let port = u16::from_str_radix(port, 16).ok().filter(|port| *port != 0)?;
    Some((state, port, (ipv4_of(address)?, socket)))
}

/// Parses a line about an SCTP socket, which may have several addresses.
fn sctp(line: &str) -> Option<(&str, u16, Socket)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, _, _, state, _, port, _, socket, addresses @ ..] = fields.as_slice() else { return None };
    let address = addresses.iter().find_map(|address| match address.parse().ok()? {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => address.is_unspecified().then_some(Ipv4Addr::UNSPECIFIED),
    });
    Some((state, port.parse().ok()?, (address?, socket.parse().ok()?)))
}

/// The IPv4 address (0.0.0.0 = all) at which a socket bound to this address receives traffic; `None` = at none.
/// Addresses are words of 32 bits, in host byte order.
fn ipv4_of(address: &str) -> Option<Ipv4Addr> {
    if address.len() == 8 {
        return u32::from_str_radix(address, 16).ok().map(|word| Ipv4Addr::from(word.to_ne_bytes()));
    }
    let word = |at: usize| address.get(at * 8..at * 8 + 8).and_then(|hex| u32::from_str_radix(hex, 16).ok());
    let (a, b, c, d) = (word(0)?, word(1)?, word(2)?, word(3)?);
    let mut octets = [0; 16];
    for (at, word) in [a, b, c, d].into_iter().enumerate() {
        octets[at * 4..at * 4 + 4].copy_from_slice(&word.to_ne_bytes());
    }
    let address = Ipv6Addr::from(octets);
    if address.is_unspecified() { Some(Ipv4Addr::UNSPECIFIED) } else { address.to_ipv4_mapped() }
}

/// Returns a message for each port that has a listener: `port 80/tcp is in use on this node by nginx (pid 12)`. Reads
/// files: not for async threads.
pub fn taken(ports: impl IntoIterator<Item = NodePort>) -> Vec<String> {
    owners_at(ports).into_iter().map(in_use).collect()
}

/// Like [`taken`], for ports of the routing mesh: a listener [`on_loopback`] keeps its traffic, and does not count.
pub fn displaced(ports: impl IntoIterator<Item = NodePort>) -> Vec<String> {
    owners(ports).into_iter().map(in_use).collect()
}

fn in_use(((protocol, port), holder): ((Protocol, u16), String)) -> String {
    format!("port {port}/{} is in use on this node by {holder}", protocol.name())
}

/// The listeners that have one of these ports on a loopback address only, such as a DNS stub resolver. Reads files: not
/// for async threads.
pub fn on_loopback(ports: &BTreeSet<NodePort>) -> BTreeSet<NodePort> {
    let mut found = BTreeSet::new();
    for ((protocol, port), sockets) in Listeners::read().0 {
        let addresses = sockets.into_iter().map(|(address, _)| address).filter(Ipv4Addr::is_loopback);
        if ports.contains(&NodePort { address: None, protocol, port }) {
            found.extend(addresses.map(|address| NodePort { address: Some(address.into()), protocol, port }));
        }
    }
    found
}

/// All ports that are listened on. Reads files: not for async threads.
pub(crate) fn all() -> BTreeSet<(Protocol, u16)> {
    Listeners::read().0.into_keys().collect()
}

/// Returns the ports on which a program serves other machines, each with the program: `nginx (pid 12)`. Docker also
/// publishes a port for a service while a program listens on a loopback address, so such a program counts only for a
/// port of that address.
pub fn owners(ports: impl IntoIterator<Item = NodePort>) -> Vec<((Protocol, u16), String)> {
    let (bound, unbound): (Vec<_>, Vec<_>) = ports.into_iter().partition(|port| port.address.is_some());
    let mut listeners = Listeners::read();
    let mut owners = listeners.owners_at(bound);
    listeners.leave_out_loopback();
    owners.extend(listeners.owners_at(unbound));
    owners
}

fn owners_at(ports: impl IntoIterator<Item = NodePort>) -> Vec<((Protocol, u16), String)> {
    let mut ports = ports.into_iter().peekable();
    // The kernel goes through all connections to make its lists.
    if ports.peek().is_none() { Vec::new() } else { Listeners::read().owners_at(ports) }
}

/// The process that owns a socket, for a message: `nginx (pid 12)`, or "another process" when that can't be seen.
fn holder(socket: u64) -> String {
    let has_it = |process: &Process| {
        process
            .fd()
            .into_iter()
            .flatten()
            .flatten()
            .any(|fd| matches!(fd.target, FDTarget::Socket(inode) if inode == socket))
    };
    let found = procfs::process::all_processes().into_iter().flatten().flatten().find(has_it);
    match found.and_then(|process| process.stat().ok()) {
        Some(stat) => format!("{} (pid {})", stat.comm, stat.pid),
        None => "another process".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;

    const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 111 1 0000000000000000 100 0 0 10 0
   1: 0100007F:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 222 1 0000000000000000 100 0 0 10 0
   2: 0100007F:0050 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 333 1 0000000000000000 20 4 30 10 -1
   3: 0100007F:9C40 0100007F:0050 01 00000000:00000000 00:00000000 00000000     0        0 444 1 0000000000000000 20 4 30 10 -1
   torn";
    const TCP6: &str = "  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000000000000000000000000000:0016 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 555 1 0000000000000000 100 0 0 10 0
   1: 00000000000000000000000001000000:1F91 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 666 1 0000000000000000 100 0 0 10 0
   2: 0000000000000000FFFF00000100007F:1F92 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 777 1 0000000000000000 100 0 0 10 0
   3: 00000000000000000000000000000000:1F93 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 65533        0 778 1 0000000000000000 100 0 0 10 0";
    const UDP: &str = "   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops
  12: 00000000:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 888 2 0000000000000000 0
  13: 0100007F:9C41 0100007F:0035 01 00000000:00000000 00:00000000 00000000     0        0 999 2 0000000000000000 0";
    const SCTP: &str = " ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS
       0        0 2   10  29   3868      0  1234 0.0.0.0 
       0        0 2   10  30   3869      0  1235 192.0.2.1 192.0.2.2 
       0        0 2   7   31   3870      0  1236 0.0.0.0 ";

    #[test]
    fn socket_lists_are_parsed() {
        for (protocol, text, found) in [
            (Protocol::Tcp, TCP, vec![(8080, 111), (80, 222)]),
            (Protocol::Tcp, TCP6, vec![(22, 555), (8082, 777)]),
            (Protocol::Udp, UDP, vec![(53, 888)]),
            (Protocol::Udp, "", vec![]),
            (Protocol::Sctp, SCTP, vec![(3868, 1234), (3869, 1235)]),
        ] {
            let listed: Vec<_> = listed(protocol, text).map(|((_, port), (_, socket))| (port, socket)).collect();
            assert_eq!(listed, found, "{text}");
        }
    }

    #[test]
    fn a_listener_on_one_address_takes_the_port_there_only() {
        let mut all = Listeners::default();
        for (port, socket) in listed(Protocol::Tcp, TCP).chain(listed(Protocol::Tcp, TCP6)) {
            all.0.entry(port).or_default().push(socket);
        }
        let other = Some(Ipv4Addr::new(192, 0, 2, 1));
        for (address, port, socket) in [
            (Some(Ipv4Addr::LOCALHOST), 80, Some(222)),
            (other, 80, None),
            (None, 80, Some(222)),
            (other, 8080, Some(111)),
            (other, 22, Some(555)),
            (other, 8082, None),
            (Some(Ipv4Addr::LOCALHOST), 8082, Some(777)),
        ] {
            assert_eq!(all.socket(address, Protocol::Tcp, port), socket, "{address:?} {port}");
        }
        all.leave_out_loopback();
        let left = [80, 8080, 8082, 22].map(|port| all.socket(None, Protocol::Tcp, port));
        assert_eq!(left, [None, Some(111), None, Some(555)]);
    }

    #[test]
    fn a_real_listener_is_found_with_its_process() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let (tcp_port, udp_port) = (tcp.local_addr().unwrap().port(), udp.local_addr().unwrap().port());
        let all = Listeners::read();
        let socket = all.socket(None, Protocol::Tcp, tcp_port).expect("the listener is not listed");
        assert!(all.socket(None, Protocol::Udp, udp_port).is_some());
        assert!(holder(socket).ends_with(&format!("(pid {})", std::process::id())));
        assert_eq!(holder(u64::MAX), "another process");
    }
}
