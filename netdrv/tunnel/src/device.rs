//! WireGuard without kernel support: forwards packets between a TAP device in the tunnel's namespace and a UDP socket
//! in the node's namespace. There is one thread for each direction. Each system call reads or writes many packets.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use boringtun::noise::{Packet, Tunn, TunnResult};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMetric};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl;
use skep_net_kernel::tap::{Tap, VirtioHeader};
use skep_net_paths::probe_address;
use skep_net_paths::routes::Changes;

use crate::endpoints::Endpoints;
use crate::gso::{Coalescer, MAX_PACKET, segment_packet};
use crate::peers::{PeerEndpoint, Peers, Remote};
use crate::settings::Own;

/// Name of the tunnel's link.
pub(crate) const LINK: &str = "tunnel";
/// Size of the socket's receive buffer in bytes.
const RECEIVE_BUFFER: usize = 8 << 20;
/// Maximum number of bytes that encryption adds to a packet, and maximum length of a handshake message.
const MAX_OVERHEAD: usize = 160;
/// Number of buffers for one receive call.
const RECEIVE_BUFFERS: usize = 4;
/// The largest TCP segment of calls between daemons, in bytes. It fits a path of 1280 bytes, because no ICMP error from
/// outside reaches the tunnel's namespace. Containers use the MTU that was measured for their network instead.
const MAX_SEGMENT: u32 = 1160;
/// How long to wait if the socket's send buffer is full.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// The link for unencrypted packets, the socket for encrypted packets, and the other nodes.
pub(crate) struct Device {
    link: Tap,
    socket: UdpSocket,
    state: UdpSocketState,
    peers: Peers,
}

/// Creates the link, opens the port and starts the threads. They end with the process.
pub(crate) async fn start(namespace: &Namespace, own: &Own) -> Result<Arc<Device>> {
    let any = if own.endpoint.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, own.port)).with_context(|| format!("UDP port {}", own.port))?;
    let state = UdpSocketState::new((&socket).into())?;
    // The limit for unprivileged programs (`net.core.rmem_max`) is too small for this traffic.
    set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER)?;
    let device = Arc::new(Device { link: create_link(namespace, own).await?, socket, state, peers: Peers::new(own) });
    for (name, work) in [("out", outgoing as fn(&Device)), ("in", incoming)] {
        let device = Arc::clone(&device);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || work(&device))?;
    }
    Ok(device)
}

/// Creates the link in the tunnel's namespace.
async fn create_link(namespace: &Namespace, own: &Own) -> Result<Tap> {
    let link = Tap::create(namespace, LINK).context("failed to load the kernel module tun")?;
    // Without ARP, the kernel uses the link's own Ethernet address for all destinations.
    let settings = LinkUnspec::new_with_name(LINK).address(Tap::MAC.0.to_vec()).arp(false);
    configure_link(namespace, settings, own).await?;
    Ok(link)
}

/// Sets the link up with these `settings`, the node's addresses and the default route of the namespace.
pub(crate) async fn configure_link(
    namespace: &Namespace,
    settings: LinkMessageBuilder<LinkUnspec>,
    own: &Own,
) -> Result<()> {
    rtnl::connect(Some(namespace), async |handle| {
        let index = rtnl::index(handle, LINK).await?;
        handle
            .link()
            .set(settings.mtu(own.mtu.into()).up().build())
            .execute()
            .await
            .context("failed to set the tunnel's link up")?;

        let mut address = handle.address().add_ip(index, own.address, if own.address.is_ipv4() { 32 } else { 128 });
        let mut route = if own.address.is_ipv4() {
            RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(index).build()
        } else {
            // The address could not be used until duplicate address detection is complete.
            address.message_mut().header.flags = AddressHeaderFlags::NoDad;
            RouteMessageBuilder::<Ipv6Addr>::new_static().output_interface(index).build()
        };
        address
            .execute()
            .await
            .with_context(|| format!("failed to add address {} to the tunnel's link", own.address))?;
        // The kernel takes the first address as the source of connections.
        if let Some(probe) = probe_address(own.address) {
            let added = handle.address().add_ip(index, probe.into(), 32).execute().await;
            added.with_context(|| format!("failed to add address {probe} to the tunnel's link"))?;
        }
        route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::AdvMss(MAX_SEGMENT)]));
        handle.route().add(route).execute().await.context("failed to add the default route to the tunnel's link")
    })
    .await
}

/// Waits for an event on a descriptor. Returns false after the deadline.
fn wait(fd: impl AsFd, what: PollFlags, within: Option<Duration>) -> bool {
    let within = within.and_then(|within| Timespec::try_from(within).ok());
    poll(&mut [PollFd::new(&fd, what)], within.as_ref()).is_ok_and(|ready| ready > 0)
}

impl Device {
    /// Changes peers. A new one gets a handshake at once: it may still use a session of the previous process, and would
    /// notice that only after 15 seconds.
    pub(crate) fn apply(&self, changes: &Changes) {
        let mut datagram = [0; MAX_OVERHEAD];
        for remote in changes.iter().filter_map(|(key, change)| self.peers.apply(key, change)) {
            let initiation = remote.tunnel().format_handshake_initiation(&mut datagram, false);
            self.send_message(&remote, &initiation);
        }
    }

    /// Repeats lost handshakes, and renews sessions before their keys expire. Call once a second.
    pub(crate) fn update_timers(&self) {
        let mut datagram = [0; MAX_OVERHEAD];
        self.peers.limiter.reset_count();
        for remote in self.peers.all() {
            let due = remote.tunnel().update_timers(&mut datagram);
            self.send_message(&remote, &due);
        }
    }

    pub(crate) fn endpoints(&self) -> Endpoints {
        self.peers.all().iter().filter_map(|remote| Some((remote.key, remote.endpoint()?.remote))).collect()
    }

    fn send_message(&self, to: &Remote, message: &TunnResult<'_>) {
        if let TunnResult::WriteToNetwork(datagram) = message {
            self.send(to.endpoint(), datagram, datagram.len());
        }
    }

    /// Writes a packet to the link. If that fails, the packet is dropped.
    fn receive(&self, packet: &[u8]) {
        let _ = self.link.write(packet);
    }

    /// Sends datagrams of `size` bytes; the last one may be shorter. Datagrams that can't be sent are dropped.
    fn send(&self, to: Option<PeerEndpoint>, contents: &[u8], size: usize) {
        let Some(to) = to else { return };
        let segment_size = (size < contents.len()).then_some(size);
        let transmit = Transmit { destination: to.remote, ecn: None, contents, segment_size, src_ip: to.local };
        while let Err(error) = self.state.try_send((&self.socket).into(), &transmit) {
            let full = error.kind() == io::ErrorKind::WouldBlock;
            if !full || !wait(&self.socket, PollFlags::OUT, Some(SEND_TIMEOUT)) {
                return;
            }
        }
    }
}

/// Encrypted datagrams for one node that are sent by one system call. All have the length of the first one, except the
/// last, which may be shorter.
struct Batch {
    to: Option<Arc<Remote>>,
    contents: Vec<u8>,
    used: usize,
    size: usize,
    count: usize,
    closed: bool,
}

impl Batch {
    fn flush(&mut self, device: &Device) {
        if let Some(to) = self.to.as_ref().filter(|_| self.used > 0) {
            device.send(to.endpoint(), &self.contents[..self.used], self.size);
        }
        (self.used, self.size, self.count, self.closed) = (0, 0, 0, false);
    }

    fn add(&mut self, device: &Device, packet: &[u8]) {
        let Some(address) = Tunn::dst_address(packet) else { return };
        let Some(to) = device.peers.at(address) else { return };
        if self.to.as_ref().is_none_or(|current| !Arc::ptr_eq(current, &to)) {
            self.flush(device);
            self.to = Some(Arc::clone(&to));
        }
        let max_count = device.state.max_gso_segments();
        if self.closed || self.count >= max_count || self.used + packet.len() + MAX_OVERHEAD > self.contents.len() {
            self.flush(device);
        }
        let length = match to.tunnel().encapsulate(packet, &mut self.contents[self.used..]) {
            TunnResult::WriteToNetwork(datagram) => datagram.len(),
            _ => return,
        };
        if self.used > 0 && length > self.size {
            // All others are shorter, so this datagram starts a new batch.
            let used = self.used;
            device.send(to.endpoint(), &self.contents[..used], self.size);
            self.contents.copy_within(used..used + length, 0);
            (self.used, self.size, self.count) = (0, 0, 0);
        }
        if self.used == 0 {
            self.size = length;
        }
        self.closed = length < self.size;
        self.used += length;
        self.count += 1;
    }
}

fn outgoing(device: &Device) {
    let mut read = vec![0; VirtioHeader::SIZE + MAX_PACKET];
    let mut segment = Vec::with_capacity(MAX_PACKET);
    let contents = vec![0; MAX_PACKET - MAX_OVERHEAD];
    let mut batch = Batch { to: None, contents, used: 0, size: 0, count: 0, closed: false };
    loop {
        wait(&device.link, PollFlags::IN, None);
        while let Ok(length) = device.link.read(&mut read) {
            let (head, packet) = read[..length].split_at_mut(VirtioHeader::SIZE.min(length));
            if let Some(head) = VirtioHeader::decode(head) {
                segment_packet(&head, packet, &mut segment, |packet| batch.add(device, packet));
            }
        }
        batch.flush(device);
    }
}

/// Decrypts datagrams and writes the packets to the link.
struct Inbound {
    packet: Vec<u8>,
    coalescer: Coalescer,
}

impl Inbound {
    fn take(&mut self, device: &Device, datagram: &[u8], from: PeerEndpoint) {
        let source = Some(from.remote.ip());
        // Drops forged handshakes before the expensive key agreement.
        let packet = match device.peers.limiter.verify_packet(source, datagram, &mut self.packet) {
            Ok(packet) => packet,
            Err(TunnResult::WriteToNetwork(cookie)) => return device.send(Some(from), cookie, cookie.len()),
            Err(_) => return,
        };
        // Anybody who has seen a handshake can make a valid cookie for it.
        let proves_sender = !matches!(packet, Packet::PacketCookieReply(_));
        let Some(sender) = device.peers.sender(packet) else { return };
        let mut tunnel = sender.tunnel();
        let (packet, source) = match tunnel.decapsulate(source, datagram, &mut self.packet) {
            TunnResult::WriteToTunnelV4(packet, source) => (packet, IpAddr::from(source)),
            TunnResult::WriteToTunnelV6(packet, source) => (packet, IpAddr::from(source)),
            TunnResult::WriteToNetwork(answer) => {
                device.send(Some(from), answer, answer.len());
                // Under load, the answer is a cookie, and the handshake was not checked.
                if matches!(Tunn::parse_incoming_packet(answer), Ok(Packet::PacketCookieReply(_))) {
                    return;
                }
                sender.seen_at(from);
                // Packets that were queued until the handshake was complete.
                while let TunnResult::WriteToNetwork(datagram) = tunnel.decapsulate(None, &[], &mut self.packet) {
                    device.send(Some(from), datagram, datagram.len());
                }
                return;
            }
            TunnResult::Done if proves_sender => return sender.seen_at(from),
            TunnResult::Done | TunnResult::Err(_) => return,
        };
        sender.seen_at(from);
        if device.peers.allows(&sender, source) {
            self.coalescer.add(packet, |packet| device.receive(packet));
        }
    }
}

fn incoming(device: &Device) {
    let mut buffers = vec![vec![0; MAX_PACKET]; RECEIVE_BUFFERS];
    let mut metas = [RecvMeta::default(); RECEIVE_BUFFERS];
    let coalescer = Coalescer::new(device.link.has_tunnel_gso());
    let mut inbound = Inbound { packet: vec![0; MAX_PACKET], coalescer };
    loop {
        wait(&device.socket, PollFlags::IN, None);
        let mut slices: Vec<IoSliceMut<'_>> = buffers.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
        let Ok(count) = device.state.recv((&device.socket).into(), &mut slices, &mut metas) else { continue };
        drop(slices);
        for (buffer, meta) in buffers.iter().zip(&metas).take(count) {
            for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
                inbound.take(device, datagram, PeerEndpoint { remote: meta.addr, local: meta.dst_ip });
            }
        }
        inbound.coalescer.flush(|packet| device.receive(packet));
    }
}
