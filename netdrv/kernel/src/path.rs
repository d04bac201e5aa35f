//! Measures path MTUs and round-trip times: sends ICMP echo requests of several sizes with the "don't fragment" flag,
//! and checks which ones are answered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, sendto, socket_with};

use crate::ns::{Namespace, Result, os_errno};

const IP_HEADER: usize = 20;
/// Headers of IP and ICMP.
const HEADERS: usize = IP_HEADER + 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const ICMP: u8 = 1;
/// IP flags: don't fragment.
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];
/// The most packets that are read after the timeout, so that a flood does not prolong the wait.
const MAX_LATE_READS: usize = 256;

/// What an address has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EchoAnswer {
    /// The largest packet, in bytes.
    pub size: u16,
    /// The time from the first request to the first answer.
    pub round_trip: Duration,
}

/// Identifies echo requests, and distinguishes them from those of other programs and of other callers.
///
/// If calls of [`echo`] follow each other with the same id, a late answer to one of them counts for the next. That
/// shows whether an address answers at all, but its round trip is then too short.
#[derive(Debug, Clone, Copy)]
pub struct EchoId(u16);

impl EchoId {
    /// An id that no recent request of this process has.
    pub fn unique() -> Self {
        static IDS: AtomicU16 = AtomicU16::new(0);
        let process = u16::try_from(std::process::id() & 0xffff).unwrap_or_default();
        Self(process.wrapping_add(IDS.fetch_add(1, Ordering::Relaxed)))
    }
}

/// Sends each address a request of each of `sizes` (complete IP packets, in bytes), and returns what it answers within
/// `timeout`. Addresses without an answer are left out. Blocks the calling thread.
///
/// # Errors
/// The namespace can't be entered, or raw sockets are not allowed.
pub fn echo(
    namespace: &Namespace,
    id: EchoId,
    addresses: &[Ipv4Addr],
    sizes: &[u16],
    timeout: Duration,
) -> Result<BTreeMap<Ipv4Addr, EchoAnswer>> {
    let mut exchange = Exchange::open(namespace, id, sizes)?;
    for address in addresses {
        exchange.send(*address, sizes);
        // An answer that waited for the other requests would have a longer round trip.
        exchange.receive(Instant::now());
    }
    exchange.receive(Instant::now() + timeout);
    Ok(exchange.answers)
}

/// The requests of one call, and their answers.
struct Exchange {
    sender: OwnedFd,
    receiver: OwnedFd,
    id: u16,
    buffer: Vec<u8>,
    sent_at: BTreeMap<Ipv4Addr, Instant>,
    /// The addresses and sizes of the requests without an answer.
    missing: BTreeSet<(Ipv4Addr, u16)>,
    answers: BTreeMap<Ipv4Addr, EchoAnswer>,
}

impl Exchange {
    fn open(namespace: &Namespace, EchoId(id): EchoId, sizes: &[u16]) -> Result<Self> {
        let raw = |protocol| socket_with(AddressFamily::INET, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol));
        // With protocol RAW, the program writes the IP header.
        let open = move || Ok::<_, Errno>((raw(ipproto::RAW)?, raw(ipproto::ICMP)?));
        let (sender, receiver) = namespace.run(open)?.map_err(os_errno("open sockets for ICMP"))?;
        let buffer = vec![0; sizes.iter().copied().map(usize::from).fold(HEADERS, usize::max)];
        let (sent_at, missing, answers) = Default::default();
        Ok(Self { sender, receiver, id, buffer, sent_at, missing, answers })
    }

    fn send(&mut self, to: Ipv4Addr, sizes: &[u16]) {
        self.sent_at.insert(to, Instant::now());
        for size in sizes {
            self.missing.insert((to, *size));
            // Fails if the packet is too large for the link. Then there is no answer, which is the correct result.
            let _ = sendto(&self.sender, &request(to, *size, self.id), SendFlags::empty(), &SocketAddrV4::new(to, 0));
        }
    }

    /// Reads answers until none is missing, or none has arrived at the time `until`.
    fn receive(&mut self, until: Instant) {
        let mut late_reads = 0;
        while !self.missing.is_empty() && late_reads < MAX_LATE_READS {
            // Answers that have arrived count also after the timeout: this thread may have waited for a CPU.
            let left = until.saturating_duration_since(Instant::now());
            let waits = !left.is_zero() && set_socket_timeout(&self.receiver, Timeout::Recv, Some(left)).is_ok();
            late_reads += usize::from(!waits);
            let flags = if waits { RecvFlags::empty() } else { RecvFlags::DONTWAIT };
            match recv(&self.receiver, self.buffer.as_mut_slice(), flags) {
                Ok((length, _)) => self.record(length),
                Err(Errno::INTR) => {}
                Err(_) => break,
            }
        }
    }

    /// Stores the packet in the buffer, if it answers one of the requests.
    fn record(&mut self, length: usize) {
        let Some((from, size)) = self.buffer.get(..length).and_then(|packet| parse_answer(packet, self.id)) else {
            return;
        };
        let Some(sent_at) = self.sent_at.get(&from) else { return };
        let answer = self.answers.entry(from).or_insert(EchoAnswer { size, round_trip: sent_at.elapsed() });
        answer.size = answer.size.max(size);
        self.missing.remove(&(from, size));
    }
}

/// An echo request. The kernel completes the IP header.
fn request(to: Ipv4Addr, size: u16, id: u16) -> Vec<u8> {
    let mut packet = vec![0; usize::from(size).max(HEADERS)];
    let mut put = |at: usize, bytes: &[u8]| {
        if let Some(place) = packet.get_mut(at..at + bytes.len()) {
            place.copy_from_slice(bytes);
        }
    };
    put(0, &[0x45]);
    put(6, &DONT_FRAGMENT);
    put(8, &[64, ICMP]);
    put(16, &to.octets());
    put(IP_HEADER, &[ECHO_REQUEST]);
    put(IP_HEADER + 4, &id.to_be_bytes());
    // All other fields are zero.
    let sum = !fold(u32::from(ECHO_REQUEST) << 8, id);
    put(IP_HEADER + 2, &sum.to_be_bytes());
    packet
}

/// Adds a word to an internet checksum (RFC 1071).
fn fold(sum: u32, word: u16) -> u16 {
    let sum = sum + u32::from(word);
    u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap_or(u16::MAX)
}

/// The source and size of a packet, if it is the answer to a request with this id.
fn parse_answer(packet: &[u8], id: u16) -> Option<(Ipv4Addr, u16)> {
    let header = usize::from(packet.first()? & 0xf) * 4;
    let source = packet.get(12..16)?.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets))?;
    let ours = *packet.get(header)? == ECHO_REPLY && packet.get(header + 4..header + 6)? == id.to_be_bytes();
    ours.then(|| Some((source, u16::try_from(packet.len()).ok()?)))?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stdout)]
    use super::*;

    #[test]
    fn an_answer_is_recognised_by_its_id() {
        let mut packet = request(Ipv4Addr::LOCALHOST, 100, 7);
        assert_eq!((packet.len(), parse_answer(&packet, 7)), (100, None), "a request");
        packet[IP_HEADER] = ECHO_REPLY;
        assert_eq!(parse_answer(&packet, 7), Some((Ipv4Addr::UNSPECIFIED, 100)));
        assert_eq!(parse_answer(&packet, 8), None);
        assert_eq!(parse_answer(&packet[..10], 7), None);
    }

    #[test]
    fn the_loopback_answers_all_sizes() {
        if !rustix::process::geteuid().is_root() {
            println!("UNTESTED: sizes of packets (needs root)");
            return;
        }
        let (here, to) = (Namespace::current().unwrap(), Ipv4Addr::LOCALHOST);
        let found = echo(&here, EchoId::unique(), &[to], &[64, 1500], Duration::from_secs(2)).unwrap();
        assert_eq!(found[&to].size, 1500);
    }
}
