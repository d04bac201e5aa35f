//! The addresses of the tasks on lost nodes, and the packets that reset the TCP connections with them.
//!
//! A reset counts only with the exact sequence number, and connection tracking does not reveal it. But each TCP stack
//! answers an unexpected SYN with an acknowledgement that has this number (RFC 5961, 4.2). So the balancer sends a
//! [`challenge`] in the name of the task, and [resets](Segment::reset) what comes back. That also works for idle
//! connections, and for clients on other machines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::desired::{Desired, Peer, Protocol};

/// The link of a balancer through which packets leave for other nodes.
pub const LINK: &str = crate::build::VXLAN;

const TCP: u8 = Protocol::Tcp.number();
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// How long a lost node whose machine answers may take to reach a manager. After an outage of the managers, all nodes
/// count as lost until they have done so.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

/// When the connections with each lost node are reset, by its data-path address. Times count from any fixed moment.
///
/// ```
/// use std::time::Duration;
/// let [silent, alive]: [std::net::IpAddr; 2] = ["192.0.2.1".parse()?, "192.0.2.2".parse()?];
/// let (mut schedule, at) = (skep_net_plan::lost::ResetSchedule::default(), Duration::from_secs);
/// assert_eq!(schedule.set_lost([silent, alive].into()), [silent, alive]);
/// schedule.probed(silent, false, at(1));
/// schedule.probed(alive, true, at(1));
/// assert!(schedule.is_due(silent, at(1)) && !schedule.is_due(alive, at(1)));
/// assert_eq!(schedule.next_after(at(1)), Some(at(11)));
/// assert!(schedule.is_due(alive, at(11)), "it is still lost");
/// assert!(schedule.set_lost([silent].into()).is_empty());
/// assert!(!schedule.is_due(alive, at(11)), "it has returned");
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Debug, Default)]
pub struct ResetSchedule(BTreeMap<IpAddr, Duration>);

impl ResetSchedule {
    /// Forgets the nodes that are no longer lost. Returns those whose machines have to be probed.
    pub fn set_lost(&mut self, lost: BTreeSet<IpAddr>) -> Vec<IpAddr> {
        self.0.retain(|machine, _| lost.contains(machine));
        lost.into_iter().filter(|machine| !self.0.contains_key(machine)).collect()
    }

    /// Records whether a machine answers.
    pub fn probed(&mut self, machine: IpAddr, answers: bool, now: Duration) {
        self.0.insert(machine, if answers { now + RETURN_TIMEOUT } else { now });
    }

    /// Whether the connections with a machine may be reset.
    #[must_use]
    pub fn is_due(&self, machine: IpAddr, now: Duration) -> bool {
        self.0.get(&machine).is_some_and(|due| *due <= now)
    }

    /// When the next machine becomes due.
    #[must_use]
    pub fn next_after(&self, now: Duration) -> Option<Duration> {
        self.0.values().copied().filter(|due| *due > now).min()
    }
}

/// The data-path addresses of the lost nodes that have tasks.
#[must_use]
pub fn machines(desired: &Desired) -> BTreeSet<IpAddr> {
    let overlays = desired.networks.values().filter_map(|network| network.overlay());
    let peers = overlays.flat_map(|network| network.peers.values());
    let lost: BTreeSet<_> = peers.filter(|peer| peer.lost).map(|peer| peer.underlay).collect();
    if lost.is_empty() {
        return lost;
    }
    let endpoints = desired.services.values().flat_map(|service| &service.endpoints);
    endpoints.map(|endpoint| endpoint.underlay).filter(|machine| lost.contains(machine)).collect()
}

/// The addresses of the tasks on lost nodes, by network id. `counts` selects nodes by their data-path addresses.
#[must_use]
pub fn addresses(desired: &Desired, counts: impl Fn(IpAddr) -> bool) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let is_lost = |peer: &Peer| peer.lost && counts(peer.underlay);
    let overlays = desired.networks.values().filter_map(|network| network.overlay());
    let affected = overlays.filter(|network| network.peers.values().any(is_lost)).map(|network| {
        let endpoints = desired.services.values().flat_map(|service| &service.endpoints);
        let lost = endpoints.filter(|endpoint| network.peers.get(&endpoint.node_id).is_some_and(is_lost));
        let allocated = lost.filter_map(|endpoint| endpoint.addresses.get(&network.id));
        (
            network.id.clone(),
            allocated.flat_map(|address| crate::desired::addresses(*address, network.ipv6.as_ref())).collect(),
        )
    });
    affected.collect()
}

/// An IP packet that makes `to` acknowledge. Connection tracking would take a SYN without ACK for invalid, and not
/// translate it.
#[must_use]
pub fn challenge(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    Segment { from, to, sequence: 0, acknowledged: 0, flags: SYN | ACK }.encode()
}

/// The header of a TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// The sender.
    pub from: SocketAddr,
    /// The receiver.
    pub to: SocketAddr,
    sequence: u32,
    acknowledged: u32,
    flags: u8,
}

impl Segment {
    /// Reads an Ethernet frame. `None`: it has no TCP header.
    ///
    /// ```
    /// use skep_net_plan::lost::{Segment, challenge};
    /// let (from, to) = ("10.0.0.1:80".parse()?, "10.0.0.2:5000".parse()?);
    /// let frame = [vec![0; 14], challenge(from, to)].concat();
    /// assert_eq!(Segment::parse(&frame).map(|segment| (segment.from, segment.to)), Some((from, to)));
    /// assert!((0..frame.len()).all(|length| Segment::parse(&frame[..length]).is_none()));
    /// # Ok::<(), std::net::AddrParseError>(())
    /// ```
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let ip = frame.get(14..)?;
        let (from, to, length): (IpAddr, IpAddr, u8) = match at(ip, 0)? {
            [first @ 0x45..=0x4f, _, _, _, _, _, 0 | 0x40, 0, _, TCP] => {
                (at::<4>(ip, 12)?.into(), at::<4>(ip, 16)?.into(), (first & 0xf) * 4)
            }
            [0x60..=0x6f, _, _, _, _, _, TCP, _, _, _] => (at::<16>(ip, 8)?.into(), at::<16>(ip, 24)?.into(), 40),
            _ => return None,
        };
        let tcp = &at::<20>(ip, length.into())?;
        Some(Self {
            from: SocketAddr::new(from, u16::from_be_bytes(at(tcp, 0)?)),
            to: SocketAddr::new(to, u16::from_be_bytes(at(tcp, 2)?)),
            sequence: u32::from_be_bytes(at(tcp, 4)?),
            acknowledged: u32::from_be_bytes(at(tcp, 8)?),
            flags: tcp[13],
        })
    }

    /// The IP packet that ends the connection at the sender. `None`: it has ended there, or was never established.
    #[must_use]
    pub fn reset(&self) -> Option<Vec<u8>> {
        let reset = Self { from: self.to, to: self.from, sequence: self.acknowledged, acknowledged: 0, flags: RST };
        (self.flags & (ACK | RST) == ACK).then(|| reset.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let mut rest = [octets(self.from), octets(self.to)].concat();
        rest.extend([self.from.port(), self.to.port()].map(u16::to_be_bytes).as_flattened());
        rest.extend([self.sequence, self.acknowledged].map(u32::to_be_bytes).as_flattened());
        rest.extend([0x50, self.flags, 0, 0]);
        // The pseudo-header has the addresses, the protocol and the length.
        let words = rest.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
        let checksum = !(((words.sum::<u32>() + u32::from(TCP) + 20 - 1) % 0xffff + 1) as u16);
        let start: &[u8] = match self.to {
            SocketAddr::V4(_) => &[0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, TCP, 0, 0],
            SocketAddr::V6(_) => &[0x60, 0, 0, 0, 0, 20, TCP, 64],
        };
        [start, &rest, &checksum.to_be_bytes(), &[0, 0]].concat()
    }
}

fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
