//! Sockets for single packets that the caller builds and parses. They belong to the namespace of the thread that opens
//! them, and do not block.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);
/// The most addresses in a filter. Older kernels give a socket 20 kB for it.
const MAX_FILTERED: usize = 256;
/// Enough for the headers of Ethernet, IP and TCP.
const HEADERS: u32 = 128;

/// Sends and receives the Ethernet frames of one link.
#[derive(Debug)]
pub struct FrameSocket(OwnedFd);

impl FrameSocket {
    /// Receives the ARP frames that arrive at the link with this index.
    pub fn for_arp(device: u32) -> io::Result<Self> {
        Self::open()?.bind(device, libc::ETH_P_ARP)
    }

    /// Receives the frames to these addresses in both directions, and possibly others.
    pub fn for_destinations(link: &str, addresses: &[IpAddr]) -> io::Result<Self> {
        let socket = Self::open()?;
        if addresses.len() <= MAX_FILTERED {
            socket.filter(addresses)?;
        }
        let device = rustix::net::netdevice::name_to_index(&socket.0, link)?;
        socket.bind(device, libc::ETH_P_ALL)
    }

    /// Sends a frame with its Ethernet header.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        Ok(rustix::io::write(&self.0, frame).map(drop)?)
    }

    /// Passes the start of each frame to `is_last`, until that returns true. The caller sets the deadline.
    pub async fn receive(&self, mut is_last: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
        // SAFETY: the registration owns this copy of the descriptor, so that stays open and the same.
        let ready = unsafe { AsyncFd::register_with_interest(self.0.try_clone()?, Interest::READABLE) }?;
        let mut frame = [0; HEADERS as usize];
        loop {
            let length = ready.async_io(Interest::READABLE, |_| Ok(rustix::io::read(&self.0, &mut frame)?)).await?;
            if is_last(&frame[..length]) {
                return Ok(());
            }
        }
    }

    fn open() -> io::Result<Self> {
        Ok(Self(socket_with(AddressFamily::PACKET, SocketType::RAW, FLAGS, None)?))
    }

    fn bind(self, device: u32, protocol: libc::c_int) -> io::Result<Self> {
        let address = libc::sockaddr_ll {
            sll_family: AddressFamily::PACKET.as_raw(),
            sll_protocol: (protocol as u16).to_be(),
            sll_ifindex: device.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        // SAFETY: the pointer and the length are those of `address`, which the call only reads.
        let result = unsafe { libc::bind(self.0.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as _) };
        if result == 0 { Ok(self) } else { Err(io::Error::last_os_error()) }
    }

    /// Compares the last four bytes of the destination, so that the other traffic of a link fills no buffer.
    fn filter(&self, addresses: &[IpAddr]) -> io::Result<()> {
        let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
        let accept = |address: &IpAddr| {
            let (offset, end) = match address {
                IpAddr::V4(address) => (30, address.to_bits()),
                IpAddr::V6(address) => (50, address.to_bits() as u32),
            };
            let load = step(libc::BPF_LD | libc::BPF_ABS, 0, offset);
            [load, step(libc::BPF_JMP | libc::BPF_JEQ, 1, end), step(libc::BPF_RET, 0, HEADERS)]
        };
        let mut steps: Vec<_> = addresses.iter().flat_map(accept).chain([step(libc::BPF_RET, 0, 0)]).collect();
        let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
        let (fd, value, size) = (self.0.as_raw_fd(), (&raw const program).cast(), size_of_val(&program) as _);
        // SAFETY: `program` describes `steps`. Both outlive the call, which copies them.
        let result = unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value, size) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

/// Sends IP packets with any source. They pass routing, connection tracking and address translation.
#[derive(Debug)]
pub struct RawSocket {
    ipv4: OwnedFd,
    /// `None`: the kernel has no IPv6.
    ipv6: Option<OwnedFd>,
}

impl RawSocket {
    /// Opens it for both versions of IP.
    pub fn open() -> io::Result<Self> {
        let open = |family| socket_with(family, SocketType::RAW, FLAGS, Some(ipproto::RAW));
        Ok(Self { ipv4: open(AddressFamily::INET)?, ipv6: open(AddressFamily::INET6).ok() })
    }

    /// Sends a packet with its IP header. The kernel computes the checksum of that header.
    pub fn send(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        let socket = if to.is_ipv4() { &self.ipv4 } else { self.ipv6.as_ref().ok_or(io::ErrorKind::Unsupported)? };
        Ok(sendto(socket, packet, SendFlags::empty(), &SocketAddr::new(to, 0)).map(drop)?)
    }
}
