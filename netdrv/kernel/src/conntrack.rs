//! Connection tracking: finds and deletes entries.
//!
//! A tracked connection keeps its endpoint, also after the balancing maps change. So the driver deletes its entry when
//! the endpoint was removed. A deletion needs a filter, because without one it would end all connections of the
//! namespace. Each call has a limit for the number of entries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;

use crate::netlink::{self, Attributes, F_ACK, F_DUMP, F_REQUEST, ReplyMessage, Writer};
use crate::ns::{self, Namespace};

/// `NFNL_SUBSYS_CTNETLINK`.
const SUBSYSTEM: u16 = 1;
const GET: u16 = 1;
const DELETE: u16 = 2;
const GET_STATISTICS: u16 = 5;
/// Attribute of the statistics: number of entries.
const ENTRIES: u16 = 1;
/// Maximum number of deletions in one datagram. Their acknowledgements fit into the socket's receive buffer.
const DELETIONS_PER_MESSAGE: usize = 64;

const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const MARK: u16 = 8;
const ID: u16 = 12;
const FILTER: u16 = 25;
const FILTER_ORIGINAL: u16 = 1;
const FILTER_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const IP_V4_SRC: u16 = 1;
const IP_V4_DST: u16 = 2;
const IP_V6_SRC: u16 = 3;
const IP_V6_DST: u16 = 4;
const PROTO_NUM: u16 = 1;
const PROTO_SRC: u16 = 2;
const PROTO_DST: u16 = 3;

/// Fields of a tuple that a filter compares: `CTA_FILTER_F_*`.
const BY_SOURCE: u32 = 1;
const BY_DESTINATION: u32 = 1 << 1;
const BY_PROTOCOL: u32 = 1 << 3;
const BY_SOURCE_PORT: u32 = 1 << 4;
const BY_DESTINATION_PORT: u32 = 1 << 5;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The filter has no conditions.
    #[error("connection tracking: a filter without conditions would delete all entries")]
    EmptyFilter,
    /// The filter has addresses of both families, or ports without a protocol.
    #[error("connection tracking: {0}")]
    BadFilter(&'static str),
    /// The kernel refused the request.
    #[error("connection tracking: {what}: {}", std::io::Error::from(*errno))]
    Refused {
        /// The request.
        what: &'static str,
        /// The kernel's error number.
        errno: Errno,
    },
    /// The kernel did not answer.
    #[error("connection tracking: {0}: no answer from the kernel")]
    NoAnswer(&'static str),
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn from_netlink(what: &'static str, error: netlink::Error) -> Self {
        match error {
            netlink::Error::Namespace(e) => Self::Namespace(e),
            netlink::Error::Socket(Errno::NOBUFS) | netlink::Error::TimedOut | netlink::Error::Interrupted => {
                Self::NoAnswer(what)
            }
            netlink::Error::Socket(errno) | netlink::Error::Refused(errno, _) => Self::Refused { what, errno },
        }
    }
}

/// Conditions for one direction of a connection; `None` = any value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Tuple {
    /// Source address.
    pub source: Option<IpAddr>,
    /// Destination address.
    pub destination: Option<IpAddr>,
    /// Source port; needs a protocol.
    pub source_port: Option<u16>,
    /// Destination port; needs a protocol.
    pub destination_port: Option<u16>,
}

/// Conditions for a connection. All must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Filter {
    /// IPv6 instead of IPv4.
    pub v6: bool,
    /// Transport protocol: 6 is TCP, 17 UDP, 132 SCTP.
    pub protocol: Option<u8>,
    /// The direction of the first packet, before address translation: to the published port or virtual address.
    pub original: Tuple,
    /// The reply direction, before address translation: its source is the endpoint.
    pub reply: Tuple,
}

/// One direction of a connection. Ports are 0 for protocols without ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flow {
    /// Source.
    pub source: SocketAddr,
    /// Destination.
    pub destination: SocketAddr,
}

/// A tracked connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    /// Transport protocol.
    pub protocol: u8,
    /// The direction of the first packet, before address translation.
    pub original: Flow,
    /// The reply direction, before address translation.
    pub reply: Flow,
    /// Its mark.
    pub mark: u32,
    /// Its status ([`crate::nft::ct_status`]).
    pub status: u32,
    /// Its id in the kernel.
    pub id: u32,
}

/// Result of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deleted {
    /// Entries deleted.
    pub count: usize,
    /// Whether more entries match than the limit. Then call again.
    pub more: bool,
}

/// A connection tracking socket in one namespace. Calls block. A dump reads the table of all namespaces, which takes a
/// few milliseconds for 100,000 connections.
#[derive(Debug)]
pub struct Socket {
    netlink: netlink::Socket,
}

impl Socket {
    /// Opens a socket in `namespace`.
    pub fn open(namespace: &Namespace) -> Result<Self> {
        let netlink = netlink::Socket::open(namespace).map_err(|error| Error::from_netlink("open a socket", error))?;
        Ok(Self { netlink })
    }

    /// The entries that match, at most `limit`.
    pub fn list(&mut self, filter: &Filter, limit: usize) -> Result<Vec<Entry>> {
        filter.check()?;
        self.find(filter, limit, |entry| filter.matches(entry))
    }

    /// The entries that match `filter` and for which `keep` returns true.
    pub fn find(&mut self, filter: &Filter, limit: usize, keep: impl Fn(&Entry) -> bool) -> Result<Vec<Entry>> {
        match self.dump(filter, &keep, limit, !filter.is_empty()) {
            // Kernels before 5.8 do not support filters, so list all entries.
            Err(Error::Refused { errno: Errno::INVAL | Errno::OPNOTSUPP, .. }) if !filter.is_empty() => {
                self.dump(filter, &keep, limit, false)
            }
            other => other,
        }
    }

    /// Deletes the entries that match, at most `limit`. The next packet of a deleted connection starts a new one.
    pub fn delete(&mut self, filter: &Filter, limit: usize) -> Result<Deleted> {
        if filter.is_empty() {
            return Err(Error::EmptyFilter);
        }
        let found = self.list(filter, limit.saturating_add(1))?;
        self.delete_found(&found, limit)
    }

    /// Number of entries in this namespace. Needs one small message.
    pub fn count(&mut self) -> Result<u32> {
        let mut w = Writer::default();
        w.start(SUBSYSTEM << 8 | GET_STATISTICS, F_REQUEST, self.netlink.next_sequence(), 0, 0);
        w.finish();
        let mut count = None;
        let each = |_, attributes: Attributes<'_>| count = attributes.get_be32(ENTRIES);
        self.netlink.query(w.bytes(), false, each).map_err(|error| Error::from_netlink("count entries", error))?;
        // Assume entries if the kernel does not return the number.
        Ok(count.unwrap_or(u32::MAX))
    }

    /// Deletes the entries that match `shared` and for which `any` returns true, at most `limit`. Reads the table once.
    /// `shared` can be empty.
    pub fn delete_where(&mut self, shared: &Filter, any: impl Fn(&Entry) -> bool, limit: usize) -> Result<Deleted> {
        shared.check()?;
        // A dump reads the table of all namespaces, which takes milliseconds.
        if self.count()? == 0 {
            return Ok(Deleted { count: 0, more: false });
        }
        let found = self.find(shared, limit.saturating_add(1), |entry| shared.matches(entry) && any(entry))?;
        self.delete_found(&found, limit)
    }

    fn delete_found(&mut self, found: &[Entry], limit: usize) -> Result<Deleted> {
        let count = self.delete_listed(found.get(..limit.min(found.len())).unwrap_or_default())?;
        Ok(Deleted { count, more: found.len() > limit })
    }

    /// Deletes entries that [`Socket::list`] returned. Returns how many of them still existed.
    pub fn delete_listed(&mut self, entries: &[Entry]) -> Result<usize> {
        let mut count = 0;
        for entries in entries.chunks(DELETIONS_PER_MESSAGE) {
            count += self.delete_entries(entries)?;
        }
        Ok(count)
    }

    fn dump(
        &mut self,
        filter: &Filter,
        keep: &impl Fn(&Entry) -> bool,
        limit: usize,
        in_kernel: bool,
    ) -> Result<Vec<Entry>> {
        let mut w = Writer::default();
        w.start(SUBSYSTEM << 8 | GET, F_REQUEST | F_DUMP, self.netlink.next_sequence(), filter.family(), 0);
        if in_kernel {
            filter.write(&mut w);
        }
        w.finish();
        let mut found = Vec::new();
        let each = |_, attributes: Attributes<'_>| {
            if let Some(entry) = read_entry(attributes).filter(|entry| keep(entry))
                && found.len() < limit
            {
                found.push(entry);
            }
        };
        self.netlink.query(w.bytes(), true, each).map_err(|error| Error::from_netlink("list entries", error))?;
        Ok(found)
    }

    fn delete_entries(&mut self, entries: &[Entry]) -> Result<usize> {
        let mut w = Writer::default();
        let mut last = 0;
        for entry in entries {
            last = self.netlink.next_sequence();
            let family = if entry.original.source.is_ipv6() { 10 } else { 2 };
            w.start(SUBSYSTEM << 8 | DELETE, F_REQUEST | F_ACK, last, family, 0);
            // The client may have reused its port since the entry was read. The new connection then has the same
            // original tuple, and often the same id, because the kernel derives the id from this tuple and a memory
            // address. Only the reply tuple contains the endpoint.
            write_tuple(&mut w, TUPLE_REPLY, &entry.reply.tuple(), Some(entry.protocol));
            w.be32(ID, entry.id);
            w.finish();
        }
        let what = "delete entries";
        self.netlink.send(w.bytes()).map_err(|error| Error::from_netlink(what, error))?;
        let (mut count, mut refused) = (0, None);
        let complete = self.netlink.collect(|answer| {
            let ReplyMessage::Outcome(sequence, outcome) = answer else {
                return false;
            };
            match outcome {
                None => count += 1,
                // The connection ended in the meantime.
                Some((Errno::NOENT, _)) => {}
                Some((errno, _)) => refused = Some(errno),
            }
            sequence == last
        });
        match (refused, complete.map_err(|error| Error::from_netlink(what, error))?) {
            (Some(errno), _) => Err(Error::Refused { what, errno }),
            (None, false) => Err(Error::NoAnswer(what)),
            (None, true) => Ok(count),
        }
    }
}

impl Entry {
    /// Whether there was a reply.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        self.status & crate::nft::ct_status::SEEN_REPLY != 0
    }
}

impl Flow {
    fn tuple(&self) -> Tuple {
        Tuple {
            source: Some(self.source.ip()),
            destination: Some(self.destination.ip()),
            source_port: Some(self.source.port()),
            destination_port: Some(self.destination.port()),
        }
    }
}

impl Tuple {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn matches(&self, flow: &Flow) -> bool {
        self.source.is_none_or(|address| address == flow.source.ip())
            && self.destination.is_none_or(|address| address == flow.destination.ip())
            && self.source_port.is_none_or(|port| port == flow.source.port())
            && self.destination_port.is_none_or(|port| port == flow.destination.port())
    }

    /// The `CTA_FILTER_F_*` flags of the conditions.
    fn flags(&self, protocol: Option<u8>) -> u32 {
        let has_port = self.source_port.is_some() || self.destination_port.is_some();
        [
            (self.source.is_some(), BY_SOURCE),
            (self.destination.is_some(), BY_DESTINATION),
            (protocol.is_some() || has_port, BY_PROTOCOL),
            (self.source_port.is_some(), BY_SOURCE_PORT),
            (self.destination_port.is_some(), BY_DESTINATION_PORT),
        ]
        .into_iter()
        .filter_map(|(given, flag)| given.then_some(flag))
        .sum()
    }
}

impl Filter {
    fn is_empty(&self) -> bool {
        self.protocol.is_none() && self.original.is_empty() && self.reply.is_empty()
    }

    fn family(&self) -> u8 {
        if self.v6 { 10 } else { 2 }
    }

    fn check(&self) -> Result<()> {
        let addresses = [self.original.source, self.original.destination, self.reply.source, self.reply.destination];
        if addresses.iter().flatten().any(|address| address.is_ipv6() != self.v6) {
            return Err(Error::BadFilter("the filter mixes IPv4 and IPv6"));
        }
        let ports = [
            self.original.source_port,
            self.original.destination_port,
            self.reply.source_port,
            self.reply.destination_port,
        ];
        if self.protocol.is_none() && ports.iter().any(Option::is_some) {
            return Err(Error::BadFilter("a port needs a protocol"));
        }
        Ok(())
    }

    /// Whether the entry matches all conditions.
    #[must_use]
    pub fn matches(&self, entry: &Entry) -> bool {
        self.protocol.is_none_or(|protocol| protocol == entry.protocol)
            && self.original.matches(&entry.original)
            && self.reply.matches(&entry.reply)
    }

    fn write(&self, w: &mut Writer) {
        // Both directions have the same protocol. It is needed where ports are compared, otherwise only in the original
        // direction.
        let original = self.original.flags(self.protocol);
        let reply = if self.reply.is_empty() { 0 } else { self.reply.flags(self.protocol) };
        w.nest(FILTER, |writer| {
            writer.attribute(FILTER_ORIGINAL, &original.to_ne_bytes());
            writer.attribute(FILTER_REPLY, &reply.to_ne_bytes());
        });
        if original != 0 {
            write_tuple(w, TUPLE_ORIGINAL, &self.original, self.protocol);
        }
        if reply != 0 {
            write_tuple(w, TUPLE_REPLY, &self.reply, self.protocol);
        }
    }
}

fn write_tuple(w: &mut Writer, kind: u16, tuple: &Tuple, protocol: Option<u8>) {
    w.nest(kind, |writer| {
        writer.nest(TUPLE_IP, |writer| {
            for (address, v4, v6) in [(tuple.source, IP_V4_SRC, IP_V6_SRC), (tuple.destination, IP_V4_DST, IP_V6_DST)] {
                match address {
                    Some(IpAddr::V4(a)) => writer.attribute(v4, &a.octets()),
                    Some(IpAddr::V6(a)) => writer.attribute(v6, &a.octets()),
                    None => {}
                }
            }
        });
        let Some(protocol) = protocol else { return };
        writer.nest(TUPLE_PROTO, |writer| {
            writer.attribute(PROTO_NUM, &[protocol]);
            if let Some(port) = tuple.source_port {
                writer.be16(PROTO_SRC, port);
            }
            if let Some(port) = tuple.destination_port {
                writer.be16(PROTO_DST, port);
            }
        });
    });
}

fn read_entry(attributes: Attributes<'_>) -> Option<Entry> {
    let original = attributes.inside(TUPLE_ORIGINAL);
    let protocol = *original.inside(TUPLE_PROTO).get(PROTO_NUM)?.first()?;
    Some(Entry {
        protocol,
        original: read_flow(original)?,
        reply: read_flow(attributes.inside(TUPLE_REPLY))?,
        mark: attributes.get_be32(MARK).unwrap_or(0),
        status: attributes.get_be32(STATUS).unwrap_or(0),
        id: attributes.get_be32(ID)?,
    })
}

fn read_flow(tuple: Attributes<'_>) -> Option<Flow> {
    let (ip, proto) = (tuple.inside(TUPLE_IP), tuple.inside(TUPLE_PROTO));
    let address = |v4, v6| {
        let short = ip
            .get(v4)
            .and_then(|bytes| <[u8; 4]>::try_from(bytes).ok())
            .map(|octets| IpAddr::V4(Ipv4Addr::from(octets)));
        short.or_else(|| {
            ip.get(v6)
                .and_then(|bytes| <[u8; 16]>::try_from(bytes).ok())
                .map(|octets| IpAddr::V6(Ipv6Addr::from(octets)))
        })
    };
    let source = SocketAddr::new(address(IP_V4_SRC, IP_V6_SRC)?, proto.get_be16(PROTO_SRC).unwrap_or(0));
    let destination = SocketAddr::new(address(IP_V4_DST, IP_V6_DST)?, proto.get_be16(PROTO_DST).unwrap_or(0));
    Some(Flow { source, destination })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn entry() -> Entry {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        Entry {
            protocol: 17,
            original: Flow { source: at("10.99.0.9:5000"), destination: at("10.99.0.1:8080") },
            reply: Flow { source: at("10.0.0.11:80"), destination: at("10.99.0.9:5000") },
            mark: 0,
            status: 0,
            id: 1,
        }
    }

    #[test]
    fn a_filter_compares_all_its_conditions() {
        let endpoint: IpAddr = "10.0.0.11".parse().unwrap();
        let by_endpoint = Tuple { source: Some(endpoint), source_port: Some(80), ..Tuple::default() };
        let table = [
            (Filter { protocol: Some(17), ..Filter::default() }, true),
            (Filter { protocol: Some(6), ..Filter::default() }, false),
            (Filter { protocol: Some(17), reply: by_endpoint, ..Filter::default() }, true),
            (Filter { protocol: Some(17), original: by_endpoint, ..Filter::default() }, false),
            (
                Filter { original: Tuple { destination: Some(endpoint), ..Tuple::default() }, ..Filter::default() },
                false,
            ),
        ];
        for (filter, expected) in table {
            assert_eq!(filter.matches(&entry()), expected, "{filter:?}");
        }
    }

    #[test]
    fn empty_and_invalid_filters_are_refused() {
        assert!(Filter::default().is_empty());
        let port_alone = Filter { original: Tuple { source_port: Some(1), ..Tuple::default() }, ..Filter::default() };
        assert!(matches!(port_alone.check(), Err(Error::BadFilter(_))));
        let mixed = Filter {
            original: Tuple { source: Some(IpAddr::V6(Ipv6Addr::LOCALHOST)), ..Tuple::default() },
            ..Filter::default()
        };
        assert!(matches!(mixed.check(), Err(Error::BadFilter(_))));
    }

    #[test]
    fn written_tuples_are_read_back() {
        let mut w = Writer::default();
        write_tuple(&mut w, TUPLE_ORIGINAL, &entry().original.tuple(), Some(17));
        assert_eq!(read_flow(Attributes(w.bytes()).inside(TUPLE_ORIGINAL)), Some(entry().original));
    }
}
