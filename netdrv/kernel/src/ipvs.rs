//! IPVS, the kernel's load balancer: reads and changes the virtual services of a namespace. IPVS selects a virtual
//! service by the mark of a packet, which nftables sets.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use libc::NETLINK_GENERIC;
use rustix::io::Errno;

use crate::netlink::{self, Attributes, F_ACK, F_DUMP, F_REQUEST, Writer};
use crate::ns::{self, Namespace};

/// The generic netlink controller. It returns the number of a protocol family.
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_NUMBER: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// Requests (linux/ip_vs.h).
const NEW_SERVICE: u8 = 1;
const DELETE_SERVICE: u8 = 3;
const GET_SERVICE: u8 = 4;
const NEW_DESTINATION: u8 = 5;
const SET_DESTINATION: u8 = 6;
const DELETE_DESTINATION: u8 = 7;
const GET_DESTINATION: u8 = 8;
const SET_TIMEOUTS: u8 = 12;

const SERVICE: u16 = 1;
const DESTINATION: u16 = 2;
const TCP_TIMEOUT: u16 = 4;

const SERVICE_FAMILY: u16 = 1;
const SERVICE_MARK: u16 = 5;
const SERVICE_SCHEDULER: u16 = 6;
const SERVICE_FLAGS: u16 = 7;
const SERVICE_TIMEOUT: u16 = 8;
const SERVICE_NETMASK: u16 = 9;

const DESTINATION_ADDRESS: u16 = 1;
const DESTINATION_PORT: u16 = 2;
const DESTINATION_METHOD: u16 = 3;
const DESTINATION_WEIGHT: u16 = 4;
const DESTINATION_UPPER_THRESHOLD: u16 = 5;
const DESTINATION_LOWER_THRESHOLD: u16 = 6;

/// Round robin.
const SCHEDULER: &str = "rr";
/// Forwarding method: translation of the destination address (`IP_VS_CONN_F_MASQ`).
const TRANSLATED: u32 = 0;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel refused the request.
    #[error("IPVS: {what}: {}", std::io::Error::from(*errno))]
    Refused {
        /// The request.
        what: &'static str,
        /// The kernel's error number.
        errno: Errno,
    },
    /// The kernel did not answer.
    #[error("IPVS: {0}: no answer from the kernel")]
    NoAnswer(&'static str),
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

fn failed(what: &'static str) -> impl Fn(netlink::Error) -> Error {
    move |error| match error {
        netlink::Error::Namespace(error) => Error::Namespace(error),
        netlink::Error::TimedOut | netlink::Error::Interrupted => Error::NoAnswer(what),
        netlink::Error::Socket(errno) | netlink::Error::Refused(errno, _) => Error::Refused { what, errno },
    }
}

/// A virtual service: packets of one family with one mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VirtualService {
    /// IPv6 instead of IPv4.
    pub v6: bool,
    /// The mark of its packets.
    pub mark: u32,
}

/// Destinations with their weights. With weight 0, a destination keeps its connections and gets no new ones.
pub type Destinations = BTreeMap<SocketAddr, u32>;

/// A netlink socket for IPVS in one namespace.
#[derive(Debug)]
pub struct Socket {
    socket: netlink::Socket,
    family: u16,
}

impl Socket {
    /// Opens a socket. The kernel loads its IPVS module if necessary.
    ///
    /// # Errors
    /// The kernel does not support IPVS, or the namespace can't be entered.
    pub fn open(namespace: &Namespace) -> Result<Self> {
        let what = "load the kernel module";
        let mut socket = namespace.run(|| netlink::Socket::on(NETLINK_GENERIC))?.map_err(failed(what))?;
        let mut request = Writer::default();
        request.start(CONTROLLER, F_REQUEST, socket.next_sequence(), GET_FAMILY, 0);
        request.text(FAMILY_NAME, "IPVS");
        request.finish();
        let mut family = None;
        let found = |_, answer: Attributes<'_>| family = answer.get(FAMILY_NUMBER).and_then(|id| id.try_into().ok());
        socket.query(request.bytes(), false, found).map_err(failed(what))?;
        let family = family.map(u16::from_ne_bytes).ok_or(Error::Refused { what, errno: Errno::NOENT })?;
        Ok(Self { socket, family })
    }

    /// Sets how long IPVS keeps a TCP connection without traffic.
    ///
    /// # Errors
    /// The kernel refuses the request.
    pub fn keep_idle_connections(&mut self, time: Duration) -> Result<()> {
        let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        self.ask("set the TCP timeout", SET_TIMEOUTS, |writer| writer.attribute(TCP_TIMEOUT, &seconds.to_ne_bytes()))
    }

    /// All virtual services that are selected by a mark.
    ///
    /// # Errors
    /// The kernel refuses the request.
    pub fn services(&mut self) -> Result<BTreeMap<VirtualService, Destinations>> {
        let mut services = Vec::new();
        self.list("list virtual services", GET_SERVICE, None, |answer| {
            services.extend(read_service(answer.inside(SERVICE)));
        })?;
        let mut found = BTreeMap::new();
        for service in services {
            let mut destinations = Destinations::new();
            self.list("list the destinations of a virtual service", GET_DESTINATION, Some(service), |answer| {
                destinations.extend(read_destination(answer.inside(DESTINATION), service.v6));
            })?;
            found.insert(service, destinations);
        }
        Ok(found)
    }

    /// Changes the destinations of a virtual service from `held` to `wanted`. `None` = the service does not exist.
    ///
    /// # Errors
    /// The kernel refuses the request.
    pub fn change(
        &mut self,
        service: VirtualService,
        held: Option<&Destinations>,
        wanted: Option<&Destinations>,
    ) -> Result<()> {
        let Some(wanted) = wanted else {
            let removed =
                self.ask("remove a virtual service", DELETE_SERVICE, |writer| write_service(writer, service, false));
            return ignore(removed, &[Errno::SRCH, Errno::NOENT]);
        };
        let nothing = Destinations::new();
        if held.is_none() {
            let added = self.ask("add a virtual service", NEW_SERVICE, |writer| write_service(writer, service, true));
            ignore(added, &[Errno::EXIST])?;
        }
        let held = held.unwrap_or(&nothing);
        for (address, weight) in wanted.iter().filter(|(address, weight)| held.get(*address) != Some(*weight)) {
            let mut put = |what, request| {
                self.ask(what, request, |writer| {
                    write_service(writer, service, false);
                    write_destination(writer, *address, Some(*weight));
                })
            };
            match put("add a destination", NEW_DESTINATION) {
                Err(Error::Refused { errno: Errno::EXIST, .. }) => put("change a destination", SET_DESTINATION)?,
                other => other?,
            }
        }
        for address in held.keys().filter(|address| !wanted.contains_key(*address)) {
            let removed = self.ask("remove a destination", DELETE_DESTINATION, |writer| {
                write_service(writer, service, false);
                write_destination(writer, *address, None);
            });
            ignore(removed, &[Errno::SRCH, Errno::NOENT])?;
        }
        Ok(())
    }

    fn ask(&mut self, what: &'static str, request: u8, write: impl FnOnce(&mut Writer)) -> Result<()> {
        let mut message = Writer::default();
        message.start(self.family, F_REQUEST | F_ACK, self.socket.next_sequence(), request, 0);
        write(&mut message);
        message.finish();
        self.socket.query(message.bytes(), true, |_, _| {}).map_err(failed(what))
    }

    fn list(
        &mut self,
        what: &'static str,
        request: u8,
        of: Option<VirtualService>,
        mut each: impl FnMut(Attributes<'_>),
    ) -> Result<()> {
        let mut message = Writer::default();
        message.start(self.family, F_REQUEST | F_DUMP, self.socket.next_sequence(), request, 0);
        of.into_iter().for_each(|service| write_service(&mut message, service, false));
        message.finish();
        self.socket.query(message.bytes(), true, |_, answer| each(answer)).map_err(failed(what))
    }
}

/// Ignores errors which mean that the change is already in force.
fn ignore(result: Result<()>, done: &[Errno]) -> Result<()> {
    match result {
        Err(Error::Refused { errno, .. }) if done.contains(&errno) => Ok(()),
        other => other,
    }
}

const INET: u16 = 2;
const INET6: u16 = 10;

fn write_service(w: &mut Writer, service: VirtualService, whole: bool) {
    w.nest(SERVICE, |writer| {
        writer.attribute(SERVICE_FAMILY, &if service.v6 { INET6 } else { INET }.to_ne_bytes());
        writer.attribute(SERVICE_MARK, &service.mark.to_ne_bytes());
        if whole {
            writer.text(SERVICE_SCHEDULER, SCHEDULER);
            // Flags (none set), and the mask of flags to change (all).
            writer.attribute(SERVICE_FLAGS, &[[0; 4], [0xff; 4]].concat());
            writer.attribute(SERVICE_TIMEOUT, &0_u32.to_ne_bytes());
            // Netmask for persistence: one client. For IPv6, this is a prefix length.
            writer.attribute(SERVICE_NETMASK, &if service.v6 { 128_u32 } else { u32::MAX }.to_ne_bytes());
        }
    });
}

fn write_destination(w: &mut Writer, to: SocketAddr, weight: Option<u32>) {
    w.nest(DESTINATION, |writer| {
        let mut address = [0; 16];
        match to.ip() {
            IpAddr::V4(v4) => address[..4].copy_from_slice(&v4.octets()),
            IpAddr::V6(v6) => address = v6.octets(),
        }
        writer.attribute(DESTINATION_ADDRESS, &address);
        writer.be16(DESTINATION_PORT, to.port());
        if let Some(weight) = weight {
            for (kind, value) in [
                (DESTINATION_METHOD, TRANSLATED),
                (DESTINATION_WEIGHT, weight),
                (DESTINATION_UPPER_THRESHOLD, 0),
                (DESTINATION_LOWER_THRESHOLD, 0),
            ] {
                writer.attribute(kind, &value.to_ne_bytes());
            }
        }
    });
}

fn word(attributes: Attributes<'_>, kind: u16) -> Option<u32> {
    attributes.get(kind)?.try_into().ok().map(u32::from_ne_bytes)
}

/// `None` for a service that is selected by its address: another program created it.
fn read_service(attributes: Attributes<'_>) -> Option<VirtualService> {
    let family = attributes.get(SERVICE_FAMILY)?.try_into().ok().map(u16::from_ne_bytes)?;
    Some(VirtualService { v6: family == INET6, mark: word(attributes, SERVICE_MARK)? })
}

fn read_destination(attributes: Attributes<'_>, v6: bool) -> Option<(SocketAddr, u32)> {
    let bytes = attributes.get(DESTINATION_ADDRESS)?;
    let address = if v6 {
        IpAddr::from(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?))
    } else {
        IpAddr::from(Ipv4Addr::from(*bytes.first_chunk::<4>()?))
    };
    let to = SocketAddr::new(address, attributes.get_be16(DESTINATION_PORT)?);
    Some((to, word(attributes, DESTINATION_WEIGHT)?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn written_services_and_destinations_are_read_back() {
        for (v6, address) in [(false, "10.0.0.11:80"), (true, "[fd00::11]:80")] {
            let (service, address) = (VirtualService { v6, mark: 7 }, address.parse().unwrap());
            let mut w = Writer::default();
            write_service(&mut w, service, true);
            write_destination(&mut w, address, Some(1));
            let written = Attributes(w.bytes());
            assert_eq!(read_service(written.inside(SERVICE)), Some(service));
            assert_eq!(read_destination(written.inside(DESTINATION), v6), Some((address, 1)));
        }
        assert_eq!(read_service(Attributes(&[])), None);
    }
}
