//! Captures the IPv4 packets on all links of a lab. They all pass the switch, so one packet socket there sees them.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth};

use crate::layout::SWITCH;
use crate::partition::UDP;
use crate::{Lab, switch};

/// Holds a burst of packets while the reader waits for a CPU.
const SOCKET_BUFFER: usize = 64 << 20;
/// The bytes that a capture may keep. Tests that send more need a filter.
const MAX_KEPT: usize = 256 << 20;
/// The largest IPv4 packet. Veth pairs pass such packets on without segmenting them.
const MAX_PACKET: usize = 1 << 16;
/// How often the reader checks on quiet links whether the capture has ended.
const READ_TIMEOUT: Duration = Duration::from_millis(50);
const UDP_HEADER: usize = 8;

/// An IPv4 packet. It is captured once on each link that it passes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// The port is 0 unless the packet is UDP.
    pub source: SocketAddrV4,
    /// The port is 0 unless the packet is UDP.
    pub destination: SocketAddrV4,
    /// Its time to live, which each router decrements.
    pub ttl: u8,
    /// What follows the UDP header, or else the IP header.
    pub payload: Vec<u8>,
}

impl Packet {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let first = bytes.first().filter(|first| *first >> 4 == 4)?;
        let (header, rest) = bytes.split_at_checked(usize::from(first & 0xf) * 4)?;
        let address = |offset: usize| header.get(offset..)?.first_chunk().copied().map(Ipv4Addr::from_octets);
        let is_udp = *header.get(9)? == UDP;
        let (udp, payload) = if is_udp { rest.split_first_chunk()? } else { (&[0; UDP_HEADER], rest) };
        Some(Self {
            source: SocketAddrV4::new(address(12)?, u16::from_be_bytes([udp[0], udp[1]])),
            destination: SocketAddrV4::new(address(16)?, u16::from_be_bytes([udp[2], udp[3]])),
            ttl: *header.get(8)?,
            payload: payload.to_vec(),
        })
    }

    /// Whether it comes from this address or goes to it.
    pub fn has_address(&self, address: Ipv4Addr) -> bool {
        *self.source.ip() == address || *self.destination.ip() == address
    }

    /// Whether it comes from this UDP port or goes to it.
    pub fn has_udp_port(&self, port: u16) -> bool {
        self.source.port() == port || self.destination.port() == port
    }

    /// Whether its payload has this text.
    pub fn contains(&self, text: &str) -> bool {
        self.payload.windows(text.len()).any(|window| window == text.as_bytes())
    }
}

/// A running capture. It ends when it is dropped.
#[derive(Debug)]
pub struct Capture {
    shared: Arc<Captured>,
    reader: Option<JoinHandle<Result<()>>>,
}

#[derive(Debug, Default)]
struct Captured {
    packets: Mutex<Vec<Packet>>,
    has_ended: AtomicBool,
}

impl Lab {
    /// Starts to capture the packets for which `keep` returns true.
    pub fn capture(&self, keep: impl Fn(&Packet) -> bool + Send + 'static) -> Result<Capture> {
        let open =
            || rustix::net::socket_with(AddressFamily::PACKET, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(eth::ALL));
        let socket = switch::network(&self.init(SWITCH)?)?.run(open)?.context("failed to open a packet socket")?;
        sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER)?;
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(READ_TIMEOUT))?;
        let shared = Arc::new(Captured::default());
        let of_reader = Arc::clone(&shared);
        Ok(Capture { shared, reader: Some(std::thread::spawn(move || read(&socket, keep, &of_reader))) })
    }
}

impl Capture {
    /// The packets that were read so far.
    pub fn packets(&self) -> Vec<Packet> {
        self.shared.packets.lock().clone()
    }

    /// Ends the capture, and returns all its packets.
    pub fn finish(mut self) -> Result<Vec<Packet>> {
        self.stop()?;
        Ok(std::mem::take(&mut self.shared.packets.lock()))
    }

    fn stop(&mut self) -> Result<()> {
        self.shared.has_ended.store(true, Ordering::Relaxed);
        let Some(reader) = self.reader.take() else { return Ok(()) };
        reader.join().map_err(|_| anyhow!("the filter of a capture panicked"))?
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // Nobody asks for its packets.
        let _ = self.stop();
    }
}

/// Reads until the capture has ended and the socket is empty.
fn read(socket: &OwnedFd, keep: impl Fn(&Packet) -> bool, shared: &Captured) -> Result<()> {
    let (mut buffer, mut kept) = (vec![0; MAX_PACKET], 0);
    loop {
        let has_ended = shared.has_ended.load(Ordering::Relaxed);
        let flags = if has_ended { RecvFlags::DONTWAIT } else { RecvFlags::empty() };
        let length = match rustix::net::recv(socket, &mut buffer[..], flags) {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) if has_ended => return Ok(()),
            Err(Errno::AGAIN | Errno::INTR) => continue,
            Err(error) => return Err(error).context("failed to read from a packet socket"),
        };
        let Some(packet) = Packet::parse(&buffer[..length]).filter(&keep) else { continue };
        kept += length;
        ensure!(kept <= MAX_KEPT, "the capture has more than {} MiB; keep fewer packets", MAX_KEPT >> 20);
        shared.packets.lock().push(packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_ipv4_headers_are_read() {
        let ip = [0x45, 0, 0, 30, 0, 0, 0, 0, 64, UDP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
        let bytes = [&ip[..], &[0, 7, 1, 0, 0, 10, 0, 0], b"hi"].concat();
        let read = |bytes| {
            Packet::parse(bytes).map(|packet| format!("{} {} {:?}", packet.source, packet.destination, packet.payload))
        };
        assert_eq!(read(&bytes).as_deref(), Some("10.0.0.1:7 10.0.0.2:256 [104, 105]"));
        assert_eq!([read(&bytes[..24]), read(&bytes[1..]), read(&[])], [None, None, None]);
    }
}
