//! TAP links with segmentation offload (GSO). This process reads what the kernel sends on the link, and writes what the
//! kernel receives on it.
//!
//! A virtio header before each packet describes the offload: a checksum to compute, or segments to create. Since Linux
//! 6.17 this includes TCP segments in a VXLAN. Linux accepts those only with an Ethernet header, so a TUN link does not
//! suffice.

use std::ffi::c_int;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, makedev, mkdir, mknodat, open};
use rustix::io::Errno;
use rustix::ioctl::{IntegerSetter, Opcode, Setter, ioctl, opcode};

use skep_common::Mac;

use crate::ns::{Namespace, Result, os_errno};

const DEVICE: &str = "/dev/net/tun";

// From linux/if_tun.h.
const SET_LINK: Opcode = opcode::write::<c_int>(b'T', 202);
const SET_OFFLOAD: Opcode = opcode::write::<c_int>(b'T', 208);
const SET_HEADER: Opcode = opcode::write::<c_int>(b'T', 216);
/// `IFF_TAP`, `IFF_NO_PI` and `IFF_VNET_HDR`.
const FLAGS: u16 = 0x0002 | 0x1000 | 0x4000;
const CHECKSUM: usize = 0x01;
/// TCP segmentation offload for IPv4 and IPv6; the same in UDP tunnels, with and without a UDP checksum.
const TSO: usize = 0x02 | 0x04;
const TUNNEL_GSO: usize = 0x80 | 0x100;

/// Argument of `SET_LINK`.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    unused: [u8; 22],
}

/// A TAP link. It is removed when this value is dropped.
#[derive(Debug)]
pub struct Tap {
    device: OwnedFd,
    tunnel_gso: bool,
}

impl Tap {
    /// The Ethernet address that the link must have. Packets have it as source and destination.
    pub const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    /// Creates a link in a namespace. Reading does not block.
    ///
    /// # Errors
    /// The kernel does not support TAP links, or a link with this name exists.
    pub fn create(namespace: &Namespace, name: &str) -> Result<Self> {
        namespace.run(|| Self::create_here(name))?.map_err(os_errno(format!("create the TAP link {name}")))
    }

    fn create_here(name: &str) -> rustix::io::Result<Self> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let device = match open(DEVICE, flags, Mode::empty()) {
            Err(Errno::NOENT) => {
                // The device file is missing in some containers.
                let _ = mkdir("/dev/net", Mode::from_raw_mode(0o755));
                let mode = Mode::from_raw_mode(0o600);
                mknodat(rustix::fs::CWD, DEVICE, FileType::CharacterDevice, mode, makedev(10, 200))?;
                open(DEVICE, flags, Mode::empty())?
            }
            opened => opened?,
        };
        let mut request = InterfaceRequest { name: [0; 16], flags: FLAGS, unused: [0; 22] };
        // The name ends with a zero byte.
        let place = request.name[..15].get_mut(..name.len()).ok_or(Errno::NAMETOOLONG)?;
        place.copy_from_slice(name.as_bytes());
        let size = c_int::try_from(VIRTIO).unwrap_or_default();
        // SAFETY: each operation gets an argument of the type that the kernel's header documents for it.
        let tunnel_gso = unsafe {
            ioctl(&device, Setter::<SET_LINK, _>::new(request))?;
            ioctl(&device, Setter::<SET_HEADER, _>::new(size))?;
            let all = IntegerSetter::<SET_OFFLOAD>::new_usize(CHECKSUM | TSO | TUNNEL_GSO);
            let tunnel_gso = ioctl(&device, all).is_ok();
            if !tunnel_gso {
                ioctl(&device, IntegerSetter::<SET_OFFLOAD>::new_usize(CHECKSUM))?;
            }
            tunnel_gso
        };
        Ok(Self { device, tunnel_gso })
    }

    /// Whether the kernel supports GSO packets with TCP in a VXLAN on this link.
    #[must_use]
    pub fn has_tunnel_gso(&self) -> bool {
        self.tunnel_gso
    }

    /// Reads a [`VirtioHeader`] and a packet into `buffer`. Returns their total length.
    ///
    /// # Errors
    /// `WOULDBLOCK` if no packet is waiting. Other errors if the link was removed.
    pub fn read(&self, buffer: &mut [u8]) -> rustix::io::Result<usize> {
        rustix::io::read(&self.device, buffer)
    }

    /// Writes a [`VirtioHeader`] and a packet.
    ///
    /// # Errors
    /// The kernel does not accept the packet, or the link is down.
    pub fn write(&self, packet: &[u8]) -> rustix::io::Result<usize> {
        rustix::io::write(&self.device, packet)
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

/// Length of `struct virtio_net_hdr_v1_hash_tunnel` of linux/virtio_net.h, and of the Ethernet header after it.
const VIRTIO: usize = 24;
const ETHERNET: u16 = 14;

/// The virtio and Ethernet headers before an IP packet. Offsets count from the start of the IP packet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VirtioHeader {
    /// Whether this is an IPv6 packet.
    pub ipv6: bool,
    /// A checksum to compute: the offset of the first byte, and the offset of the checksum field from there. The field
    /// holds the sum of the pseudo-header until then.
    pub checksum: Option<(u16, u16)>,
    /// Set for a GSO packet.
    pub gso: Option<Gso>,
}

/// The kinds of GSO packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gso {
    /// One large TCP segment, with the payload of each smaller one in bytes.
    Tcp(u16),
    /// The same in a VXLAN.
    Vxlan(TunnelGso),
}

/// A GSO packet: one large TCP segment in a VXLAN, to be divided into smaller ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelGso {
    /// TCP payload of each segment in bytes. The last one may have less.
    pub size: u16,
    /// Offset of the UDP header.
    pub udp: u16,
    /// Offset of the inner IP header.
    pub inner: u16,
    /// Whether the inner packet is IPv6.
    pub inner_ipv6: bool,
    /// Whether the outer UDP header has a checksum.
    pub udp_checksum: bool,
}

const NEEDS_CHECKSUM: u8 = 1;
const UDP_CHECKSUM: u8 = 8;
const TCP_IPV4: u8 = 1;
const TCP_IPV6: u8 = 4;
const IN_IPV4: u8 = 0x20;
const IN_IPV6: u8 = 0x40;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

impl VirtioHeader {
    /// Its length in bytes.
    pub const SIZE: usize = VIRTIO + ETHERNET as usize;

    /// Reads the headers at the start of a buffer. `None` if no IP packet follows, or if the kind of GSO is unknown.
    #[must_use]
    pub fn decode(buffer: &[u8]) -> Option<Self> {
        let head: &[u8; Self::SIZE] = buffer.first_chunk()?;
        let word = |at: usize| u16::from_le_bytes([head[at], head[at + 1]]);
        let [flags, kind, ..] = *head;
        let ipv6 = match [head[Self::SIZE - 2], head[Self::SIZE - 1]] {
            ETHERTYPE_IPV4 => false,
            ETHERTYPE_IPV6 => true,
            _ => return None,
        };
        let checksum = if flags & NEEDS_CHECKSUM == 0 { None } else { Some((word(6).checked_sub(ETHERNET)?, word(8))) };
        let gso = match (kind & !(IN_IPV4 | IN_IPV6), kind & (IN_IPV4 | IN_IPV6)) {
            (0, _) => None,
            (TCP_IPV4 | TCP_IPV6, 0) if word(4) > 0 => Some(Gso::Tcp(word(4))),
            (TCP_IPV4 | TCP_IPV6, IN_IPV4 | IN_IPV6) if word(4) > 0 => Some(Gso::Vxlan(TunnelGso {
                size: word(4),
                udp: word(20).checked_sub(ETHERNET)?,
                inner: word(22).checked_sub(ETHERNET)?,
                inner_ipv6: kind & TCP_IPV6 != 0,
                udp_checksum: flags & UDP_CHECKSUM != 0,
            })),
            _ => return None,
        };
        Some(Self { ipv6, checksum, gso })
    }

    /// The headers in the format of the kernel.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::SIZE] {
        let mut head = [0; Self::SIZE];
        let mut put = |at: usize, word: u16| head[at..at + 2].copy_from_slice(&word.to_le_bytes());
        let (mut flags, mut kind) = (0, 0);
        if let Some((from, at)) = self.checksum {
            flags |= NEEDS_CHECKSUM;
            put(6, from + ETHERNET);
            put(8, at);
        }
        match self.gso {
            Some(Gso::Tcp(size)) => {
                kind = if self.ipv6 { TCP_IPV6 } else { TCP_IPV4 };
                put(4, size);
            }
            Some(Gso::Vxlan(gso)) => {
                kind = if gso.inner_ipv6 { TCP_IPV6 } else { TCP_IPV4 };
                kind |= if self.ipv6 { IN_IPV6 } else { IN_IPV4 };
                flags |= if gso.udp_checksum { UDP_CHECKSUM } else { 0 };
                put(4, gso.size);
                put(20, gso.udp + ETHERNET);
                put(22, gso.inner + ETHERNET);
            }
            None => {}
        }
        (head[0], head[1]) = (flags, kind);
        let [destination, source] = [VIRTIO, VIRTIO + 6].map(|at| at..at + 6);
        head[destination].copy_from_slice(&Tap::MAC.0);
        head[source].copy_from_slice(&Tap::MAC.0);
        head[Self::SIZE - 2..].copy_from_slice(if self.ipv6 { &ETHERTYPE_IPV6 } else { &ETHERTYPE_IPV4 });
        head
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_headers_are_decoded() {
        let gso = Gso::Vxlan(TunnelGso { size: 1380, udp: 20, inner: 50, inner_ipv6: true, udp_checksum: true });
        let large = VirtioHeader { ipv6: false, checksum: Some((90, 16)), gso: Some(gso) };
        for head in [VirtioHeader::default(), VirtioHeader { ipv6: true, checksum: Some((20, 6)), gso: None }, large] {
            assert_eq!(VirtioHeader::decode(&head.encode()), Some(head));
        }
        let mut unknown = VirtioHeader::default().encode();
        unknown[1] = 5;
        assert_eq!((VirtioHeader::decode(&unknown), VirtioHeader::decode(&unknown[1..])), (None, None));
    }
}
