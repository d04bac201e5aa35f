//! Segmentation offload (GSO and GRO) for TCP in VXLAN packets: [`segment_packet`] divides a large packet of the kernel
//! before encryption, and [`Coalescer`] merges received segments into one large packet for the kernel. This saves time
//! because the kernel handles a large packet about as fast as a small one. Pure.
//!
//! Headers of these packets: IP, UDP, VXLAN, Ethernet, IP, TCP. The calls between daemons are TCP without VXLAN; their
//! packets are divided too, but not merged.

use skep_net_kernel::tap::{Gso, TunnelGso, VirtioHeader};

/// Maximum size of an IP packet.
pub(crate) const MAX_PACKET: usize = 65_535;
/// Length of the headers of UDP, VXLAN and Ethernet together.
const TUNNEL_HEADERS: usize = 8 + 8 + 14;
const UDP: u8 = 17;
const TCP: u8 = 6;
/// Maximum length of all headers together.
const MAX_HEADERS: usize = 40 + TUNNEL_HEADERS + 40 + 60;
/// Offsets of flags and checksum in the TCP header.
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN_PSH: u8 = 0x01 | 0x08;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
/// Congestion window reduced. Only the first segment keeps this flag.
const CWR: u8 = 0x80;

/// Adds 16-bit words as the internet checksum does (RFC 1071), in the byte order of this machine.
fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).sum::<u64>() + u64::from(u32::from_ne_bytes(last))
}

fn fold(mut sum: u64) -> [u8; 2] {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::try_from(sum).unwrap_or_default().to_ne_bytes()
}

/// The internet checksum for a sum of words.
fn checksum(sum: u64) -> [u8; 2] {
    fold(sum).map(|byte| !byte)
}

fn put(packet: &mut [u8], at: usize, bytes: [u8; 2]) {
    packet[at..at + 2].copy_from_slice(&bytes);
}

/// The length of a part of a packet. No packet is larger than [`MAX_PACKET`].
fn length(bytes: usize) -> u16 {
    u16::try_from(bytes).unwrap_or(u16::MAX)
}

/// Offset and version of an IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ip {
    at: usize,
    ipv6: bool,
}

impl Ip {
    fn header(self) -> usize {
        if self.ipv6 { 40 } else { 20 }
    }

    /// The sum of the pseudo-header for a UDP or TCP packet of `length` bytes.
    fn pseudo_header(self, packet: &[u8], protocol: u8, length: u16) -> u64 {
        let addresses = if self.ipv6 { self.at + 8..self.at + 40 } else { self.at + 12..self.at + 20 };
        let [high, low] = length.to_be_bytes();
        sum(&packet[addresses]) + sum(&[0, protocol, high, low])
    }

    /// Writes length and checksum. The IP packet ends with `packet`.
    fn complete(self, packet: &mut [u8]) {
        let all = packet.len() - self.at;
        if self.ipv6 {
            put(packet, self.at + 4, length(all - 40).to_be_bytes());
        } else {
            put(packet, self.at + 2, length(all).to_be_bytes());
            put(packet, self.at + 10, [0, 0]);
            let sum = checksum(sum(&packet[self.at..self.at + 20]));
            put(packet, self.at + 10, sum);
        }
    }

    /// Gives a segment an identification of its own.
    fn advance_id(self, packet: &mut [u8], number: u16) {
        if !self.ipv6 {
            let at = self.at + 4;
            let id = u16::from_be_bytes([packet[at], packet[at + 1]]).wrapping_add(number);
            put(packet, at, id.to_be_bytes());
        }
    }

    /// `None` for headers with options, fragments, and a wrong length or checksum.
    fn parse(packet: &[u8], at: usize, protocol: u8) -> Option<Self> {
        let header = packet.get(at..)?;
        let word = |at: usize| Some(usize::from(u16::from_be_bytes([*header.get(at)?, *header.get(at + 1)?])));
        match header.first()? {
            0x45 => {
                let whole = word(6)? & 0x3fff == 0 && word(2)? == header.len() && header.get(9) == Some(&protocol);
                (whole && fold(sum(header.get(..20)?)) == [0xff; 2]).then_some(Self { at, ipv6: false })
            }
            0x60..0x70 => {
                let whole = word(4)? + 40 == header.len() && header.get(6) == Some(&protocol);
                whole.then_some(Self { at, ipv6: true })
            }
            _ => None,
        }
    }
}

/// The place of a segment in its GSO packet.
#[derive(Debug, Clone, Copy)]
struct Position {
    number: u16,
    sequence: u32,
    is_last: bool,
}

fn sequence_at(packet: &[u8], tcp: usize) -> u32 {
    u32::from_be_bytes([packet[tcp + 4], packet[tcp + 5], packet[tcp + 6], packet[tcp + 7]])
}

/// The offset of the payload of a TCP segment. `None`: its header is cut off, or there is no payload.
fn payload_offset(packet: &[u8], tcp: usize) -> Option<usize> {
    let data = tcp + usize::from(packet.get(tcp + 12)? >> 4) * 4;
    (tcp + 20 <= data && data < packet.len()).then_some(data)
}

/// Corrects the IP and TCP headers of a segment. They are a copy of the headers of the GSO packet.
fn complete_tcp(packet: &mut [u8], ip: Ip, tcp: usize, Position { number, sequence, is_last }: Position) {
    ip.advance_id(packet, number);
    ip.complete(packet);
    let header = &mut packet[tcp..];
    header[4..8].copy_from_slice(&sequence.to_be_bytes());
    header[FLAGS] &= if is_last { u8::MAX } else { !FIN_PSH } & if number == 0 { u8::MAX } else { !CWR };
    put(header, CHECKSUM, [0, 0]);
    let whole = ip.pseudo_header(packet, TCP, length(packet.len() - tcp)) + sum(&packet[tcp..]);
    put(packet, tcp + CHECKSUM, checksum(whole));
}

/// Calls `each` with the headers and up to `size` bytes of the payload, until all of it is used.
fn divide(packet: &[u8], tcp: usize, size: u16, buffer: &mut Vec<u8>, mut each: impl FnMut(&mut [u8], Position)) {
    let Some(data) = payload_offset(packet, tcp) else { return };
    let (headers, payload) = packet.split_at(data);
    let (size, mut sequence) = (usize::from(size), sequence_at(packet, tcp));
    let last = payload.len().div_ceil(size) - 1;
    for (number, part) in payload.chunks(size).enumerate() {
        buffer.clear();
        buffer.extend_from_slice(headers);
        buffer.extend_from_slice(part);
        each(buffer, Position { number: length(number), sequence, is_last: number == last });
        sequence = sequence.wrapping_add(length(part.len()).into());
    }
}

/// Offsets of the headers and of the TCP payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Layout {
    outer: Ip,
    udp: usize,
    inner: Ip,
    tcp: usize,
    data: usize,
    udp_checksum: bool,
}

impl Layout {
    /// `None` if the packet can't be merged with others: it is no TCP segment with payload, or its checksum is wrong.
    fn parse(packet: &[u8]) -> Option<Self> {
        let outer = Ip::parse(packet, 0, UDP)?;
        let udp = outer.header();
        let between = packet.get(udp..udp + TUNNEL_HEADERS)?;
        // The VXLAN flags and the inner EtherType.
        let expected = match between {
            [_, _, _, _, _, _, _, _, 8, 0, 0, 0, .., 0x08, 0x00] => false,
            [_, _, _, _, _, _, _, _, 8, 0, 0, 0, .., 0x86, 0xdd] => true,
            _ => return None,
        };
        let inner = Ip::parse(packet, udp + TUNNEL_HEADERS, TCP).filter(|inner| inner.ipv6 == expected)?;
        let tcp = inner.at + inner.header();
        let data = payload_offset(packet, tcp)?;
        let ordinary = packet[tcp + FLAGS] & !PSH == ACK;
        let layout = Self { outer, udp, inner, tcp, data, udp_checksum: between[6..8] != [0, 0] };
        (ordinary && fold(layout.tcp_sum(packet)) == [0xff; 2]).then_some(layout)
    }

    /// The layout of a GSO packet. `None` if the offsets do not fit the packet.
    fn of(gso: &TunnelGso, ipv6: bool, tcp: u16, packet: &[u8]) -> Option<Self> {
        let (tcp, udp) = (usize::from(tcp), usize::from(gso.udp));
        let outer = Ip { at: 0, ipv6 };
        let inner = Ip { at: gso.inner.into(), ipv6: gso.inner_ipv6 };
        let data = payload_offset(packet, tcp)?;
        let in_order = outer.header() <= udp && udp + 8 <= inner.at && inner.at + inner.header() <= tcp;
        in_order.then_some(Self { outer, udp, inner, tcp, data, udp_checksum: gso.udp_checksum })
    }

    /// The headers with all fields set to zero that differ between segments of one connection.
    fn common(&self, packet: &[u8]) -> [u8; MAX_HEADERS] {
        let mut headers = [0; MAX_HEADERS];
        headers[..self.data].copy_from_slice(&packet[..self.data]);
        for ip in [self.outer, self.inner] {
            // Length, identification and checksum.
            let (length, checksum) = if ip.ipv6 { (4..6, 0..0) } else { (2..6, 10..12) };
            for range in [length, checksum] {
                headers[ip.at..][range].fill(0);
            }
        }
        headers[self.udp + 4..self.udp + 8].fill(0);
        headers[self.tcp + 4..self.tcp + 8].fill(0);
        headers[self.tcp + FLAGS] &= !PSH;
        put(&mut headers, self.tcp + CHECKSUM, [0, 0]);
        headers
    }

    fn tcp_sum(&self, packet: &[u8]) -> u64 {
        self.inner.pseudo_header(packet, TCP, length(packet.len() - self.tcp)) + sum(&packet[self.tcp..])
    }

    /// Writes the lengths of the outer headers, and the checksum of the outer IP header.
    fn complete_outer(&self, packet: &mut [u8]) {
        put(packet, self.udp + 4, length(packet.len() - self.udp).to_be_bytes());
        put(packet, self.udp + 6, [0, 0]);
        self.outer.complete(packet);
    }

    /// Corrects the headers of a segment. They are a copy of the headers of the GSO packet.
    fn complete_segment(&self, packet: &mut [u8], position: Position) {
        complete_tcp(packet, self.inner, self.tcp, position);
        self.outer.advance_id(packet, position.number);
        self.complete_outer(packet);
        if self.udp_checksum {
            // With a valid TCP checksum, the TCP segment sums up to the complement of its pseudo-header. This saves a
            // second pass.
            let pseudo_header = self.inner.pseudo_header(packet, TCP, length(packet.len() - self.tcp));
            let rest = sum(&packet[self.udp..self.tcp]) + sum(&checksum(pseudo_header));
            let whole = self.outer.pseudo_header(packet, UDP, length(packet.len() - self.udp)) + rest;
            // In UDP, zero means "no checksum".
            let whole = checksum(whole);
            put(packet, self.udp + 6, if whole == [0, 0] { [0xff; 2] } else { whole });
        }
    }
}

/// Divides a GSO packet into segments and completes checksums. Calls `each` for every resulting packet, in order.
/// `buffer` is scratch memory.
pub(crate) fn segment_packet(
    head: &VirtioHeader,
    packet: &mut [u8],
    buffer: &mut Vec<u8>,
    mut each: impl FnMut(&[u8]),
) {
    match (head.checksum, &head.gso) {
        (Some((tcp, _)), Some(Gso::Vxlan(gso))) => {
            let Some(layout) = Layout::of(gso, head.ipv6, tcp, packet) else { return };
            divide(packet, layout.tcp, gso.size, buffer, |segment, position| {
                layout.complete_segment(segment, position);
                each(segment);
            });
        }
        (Some((tcp, _)), Some(Gso::Tcp(size))) => {
            let (ip, tcp) = (Ip { at: 0, ipv6: head.ipv6 }, usize::from(tcp));
            if tcp >= ip.header() {
                divide(packet, tcp, *size, buffer, |segment, position| {
                    complete_tcp(segment, ip, tcp, position);
                    each(segment);
                });
            }
        }
        (Some((from, at)), None) => {
            let (from, at) = (usize::from(from), usize::from(from) + usize::from(at));
            if at + 2 <= packet.len() {
                let sum = checksum(sum(&packet[from..]));
                // In UDP, zero means "no checksum". In TCP, both values are equal.
                put(packet, at, if sum == [0, 0] { [0xff; 2] } else { sum });
            }
            each(packet);
        }
        (None, _) => each(packet),
    }
}

/// Merges consecutive segments of one TCP connection into a GSO packet.
pub(crate) struct Coalescer {
    /// A [`VirtioHeader`] and a packet; empty if there is none.
    buffer: Vec<u8>,
    /// The next segment that can be appended; `None` = no segment can.
    expected: Option<Expected>,
    /// Layout and segment size, once the buffer holds more than one segment.
    coalesced: Option<(Layout, u16)>,
    /// Whether the kernel accepts such GSO packets.
    enabled: bool,
}

/// Properties of the next segment of a connection.
struct Expected {
    layout: Layout,
    common: [u8; MAX_HEADERS],
    sequence: u32,
    size: usize,
}

impl Coalescer {
    pub(crate) fn new(enabled: bool) -> Self {
        Self { buffer: Vec::with_capacity(VirtioHeader::SIZE + MAX_PACKET), expected: None, coalesced: None, enabled }
    }

    /// Appends a packet, or calls `write` with the packet in the buffer and starts a new one.
    pub(crate) fn add(&mut self, packet: &[u8], write: impl FnOnce(&[u8])) {
        let layout = if self.enabled { Layout::parse(packet) } else { None };
        if layout.is_some_and(|layout| self.append(packet, &layout)) {
            return;
        }
        self.flush(write);
        let ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
        self.buffer.extend_from_slice(&VirtioHeader { ipv6, ..VirtioHeader::default() }.encode());
        self.buffer.extend_from_slice(packet);
        self.expected = layout.filter(|layout| packet[layout.tcp + FLAGS] & PSH == 0).map(|layout| {
            let size = packet.len() - layout.data;
            let sequence = sequence_at(packet, layout.tcp).wrapping_add(length(size).into());
            Expected { layout, common: layout.common(packet), sequence, size }
        });
    }

    fn append(&mut self, packet: &[u8], layout: &Layout) -> bool {
        let Some(expected) = &mut self.expected else { return false };
        let data = &packet[layout.data..];
        let follows = expected.layout == *layout
            && expected.sequence == sequence_at(packet, layout.tcp)
            && data.len() <= expected.size
            && self.buffer.len() - VirtioHeader::SIZE + data.len() <= MAX_PACKET
            && expected.common == layout.common(packet);
        if !follows {
            return false;
        }
        self.buffer.extend_from_slice(data);
        self.coalesced = Some((*layout, length(expected.size)));
        expected.sequence = expected.sequence.wrapping_add(length(data.len()).into());
        let pushed = packet[layout.tcp + FLAGS] & PSH;
        self.buffer[VirtioHeader::SIZE + layout.tcp + FLAGS] |= pushed;
        if pushed != 0 || data.len() < expected.size {
            self.expected = None;
        }
        true
    }

    /// Calls `write` with the packet in the buffer, if there is one.
    pub(crate) fn flush(&mut self, write: impl FnOnce(&[u8])) {
        self.expected = None;
        if let Some((layout, size)) = self.coalesced.take() {
            let packet = &mut self.buffer[VirtioHeader::SIZE..];
            layout.inner.complete(packet);
            layout.complete_outer(packet);
            // Only pseudo-header sums: the kernel computes the checksums if the packet leaves the machine.
            let tcp = fold(layout.inner.pseudo_header(packet, TCP, length(packet.len() - layout.tcp)));
            put(packet, layout.tcp + CHECKSUM, tcp);
            if layout.udp_checksum {
                let udp = fold(layout.outer.pseudo_header(packet, UDP, length(packet.len() - layout.udp)));
                put(packet, layout.udp + 6, udp);
            }
            let gso = TunnelGso {
                size,
                udp: length(layout.udp),
                inner: length(layout.inner.at),
                inner_ipv6: layout.inner.ipv6,
                udp_checksum: layout.udp_checksum,
            };
            let checksum = Some((length(layout.tcp), length(CHECKSUM)));
            let head = VirtioHeader { ipv6: layout.outer.ipv6, checksum, gso: Some(Gso::Vxlan(gso)) };
            self.buffer[..VirtioHeader::SIZE].copy_from_slice(&head.encode());
        }
        if !self.buffer.is_empty() {
            write(&self.buffer);
            self.buffer.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy, Default)]
    struct Kind {
        outer_ipv6: bool,
        inner_ipv6: bool,
        udp_checksum: bool,
    }

    /// A TCP segment in a VXLAN, with all lengths and checksums.
    fn packet(kind: Kind, number: u16, sequence: u32, flags: u8, data: &[u8]) -> Vec<u8> {
        let Kind { outer_ipv6, inner_ipv6, udp_checksum } = kind;
        let ip = |ipv6: bool, protocol: u8, host: u8| {
            let mut header = vec![0; if ipv6 { 40 } else { 20 }];
            if ipv6 {
                (header[0], header[6], header[7], header[23], header[39]) = (0x60, protocol, 64, host, host + 1);
            } else {
                (header[0], header[8], header[9], header[15], header[19]) = (0x45, 64, protocol, host, host + 1);
            }
            header
        };
        let outer = Ip { at: 0, ipv6: outer_ipv6 };
        let mut packet = ip(outer_ipv6, UDP, 1);
        let udp = packet.len();
        packet.extend([0xc0, 1, 0x12, 0xb5, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 7, 0]);
        packet.extend([2; 12]);
        packet.extend(if inner_ipv6 { [0x86, 0xdd] } else { [0x08, 0x00] });
        let inner = Ip { at: packet.len(), ipv6: inner_ipv6 };
        packet.extend(ip(inner_ipv6, TCP, 3));
        let tcp = packet.len();
        packet.extend([0x80, 0, 0, 80]);
        packet.extend(sequence.to_be_bytes());
        packet.extend([0, 0, 0, 9, 0x80, flags, 1, 0, 0, 0, 0, 0, 1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
        packet.extend(data);
        let layout = Layout { outer, udp, inner, tcp, data: packet.len() - data.len(), udp_checksum };
        layout.complete_segment(&mut packet, Position { number, sequence, is_last: true });
        packet
    }

    /// The output of a coalescer for these packets.
    fn coalesced(packets: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let (mut coalescer, mut written) = (Coalescer::new(true), Vec::new());
        for packet in packets {
            coalescer.add(packet, |packet| written.push(packet.to_vec()));
        }
        coalescer.flush(|packet| written.push(packet.to_vec()));
        written
    }

    fn segmented(written: &mut [Vec<u8>]) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        for all in written {
            let (head, packet) = all.split_at_mut(VirtioHeader::SIZE);
            segment_packet(&VirtioHeader::decode(head).unwrap(), packet, &mut Vec::new(), |packet| {
                packets.push(packet.to_vec())
            });
        }
        packets
    }

    #[test]
    fn checksums_match_rfc_1071() {
        // The example of RFC 1071, section 3.
        assert_eq!(fold(sum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7])), [0xdd, 0xf2]);
        let kind = Kind { outer_ipv6: true, inner_ipv6: false, udp_checksum: true };
        let packet = packet(kind, 0, 1, ACK, b"odd");
        let udp = Ip { at: 0, ipv6: true }.pseudo_header(&packet, UDP, length(packet.len() - 40)) + sum(&packet[40..]);
        assert_eq!(fold(udp), [0xff; 2]);
    }

    #[test]
    fn tcp_without_vxlan_is_divided_like_the_inner_packet_of_a_vxlan() {
        let inner = |number, sequence, data: &[u8]| packet(Kind::default(), number, sequence, ACK, data).split_off(50);
        let head = VirtioHeader { ipv6: false, checksum: Some((20, 16)), gso: Some(Gso::Tcp(2)) };
        let mut written = [[&head.encode()[..], &inner(0, 7, b"odd")].concat()];
        assert_eq!(segmented(&mut written), [inner(0, 7, b"od"), inner(1, 9, b"d")]);
    }

    proptest! {
        #[test]
        fn coalesced_segments_are_divided_into_the_same_segments(
            kind: [bool; 3], first: u32, size in 1..1400_usize, count in 1..100_u16, last in 1..1400_usize, push: bool,
        ) {
            let [outer_ipv6, inner_ipv6, udp_checksum] = kind;
            let kind = Kind { outer_ipv6, inner_ipv6, udp_checksum };
            let (mut packets, mut sequence) = (Vec::new(), first);
            for number in 0..count {
                let end = number + 1 == count;
                let data = vec![7; if end { last.min(size) } else { size }];
                packets.push(packet(kind, number, sequence, if end && push { ACK | PSH } else { ACK }, &data));
                sequence = sequence.wrapping_add(length(data.len()).into());
            }
            let mut written = coalesced(&packets);
            let total: usize = packets.iter().map(|packet| packet.len()).sum();
            prop_assert!(written.len() <= 1 + total / (MAX_PACKET - 1400), "{} packets", written.len());
            prop_assert!(written.iter().all(|all| all.len() <= VirtioHeader::SIZE + MAX_PACKET));
            prop_assert_eq!(segmented(&mut written), packets);
        }

        #[test]
        fn other_packets_are_not_changed(mut packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..5)) {
            prop_assert_eq!(segmented(&mut coalesced(&packets)), packets.clone());
            for packet in &mut packets {
                let mut head = [0; VirtioHeader::SIZE];
                let length = packet.len().min(VirtioHeader::SIZE);
                head[..length].copy_from_slice(&packet[..length]);
                if let Some(head) = VirtioHeader::decode(&head) {
                    segment_packet(&head, packet, &mut Vec::new(), |_| {});
                }
            }
        }
    }

    #[test]
    fn only_consecutive_segments_are_coalesced() {
        let plain = Kind::default();
        let first = packet(plain, 0, 100, ACK, &[1; 10]);
        let with = |sequence, flags, data: &[u8]| packet(plain, 1, sequence, flags, data);
        let changed = |at: usize| {
            let mut next = with(110, ACK, &[1; 10]);
            next[at] ^= 1;
            next
        };
        for (second, packets, why) in [
            (with(110, ACK, &[1; 10]), 1, "the next one"),
            (with(110, ACK | PSH, &[1; 5]), 1, "the last one"),
            (with(111, ACK, &[1; 10]), 2, "one is missing"),
            (with(110, ACK, &[1; 11]), 2, "a larger one"),
            (with(110, ACK | 1, &[1; 10]), 2, "end of the connection"),
            (with(110, ACK, &[]), 2, "no data"),
            (packet(Kind { inner_ipv6: true, ..plain }, 1, 110, ACK, &[1; 10]), 2, "another protocol"),
            (packet(Kind { udp_checksum: true, ..plain }, 1, 110, ACK, &[1; 10]), 2, "another kind of checksum"),
            (changed(33), 2, "another VXLAN"),
            (changed(110), 2, "damaged data"),
            (changed(60), 2, "a damaged inner header"),
        ] {
            let mut written = coalesced(&[first.clone(), second.clone()]);
            assert_eq!(written.len(), packets, "{why}");
            assert_eq!(segmented(&mut written)[1..], [second], "{why}");
        }
    }
}
