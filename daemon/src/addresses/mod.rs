//! Chooses the addresses on which a node listens and which it advertises. Pure except for [`interfaces`], its callers,
//! and [`source_towards`].

mod origins;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_common::Hinted;
use skep_common::reach::{MAX_NODE_ADDRESSES, is_node_only};
use skep_net_plan::{Config as LinkNames, Ipv4Net};
use tokio::net::lookup_host;
use tokio::time::timeout;

pub(crate) use origins::{AddressSettings, Origins};

/// The default VXLAN port.
pub(crate) const VXLAN_PORT: u16 = 4789;
/// The default port of managers.
pub(crate) const PORT: u16 = 2377;

/// How long the name of a manager may take to resolve: enough for a second DNS server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most interfaces in an error message.
const MAX_LISTED: usize = 10;

/// An interface of this machine with one of its addresses. An interface with several addresses is listed several times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    pub name: String,
    pub address: IpAddr,
}

impl Interface {
    /// Whether other machines may reach this address.
    fn is_usable(&self) -> bool {
        let is_link_local = match self.address {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let of_containers = LinkNames::default().is_container_link(&self.name);
        !of_containers && !is_link_local && !self.address.is_loopback()
    }
}

/// The addresses of a member of a swarm.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Addresses {
    /// The address on which the manager listens.
    pub listen: SocketAddr,
    /// The address at which other nodes reach the manager.
    pub advertise: SocketAddr,
    /// The address for VXLAN packets.
    pub data_path: IpAddr,
}

/// Why no address could be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The text is neither an address nor an interface.
    #[error("{flag} {text:?}: give an address or an interface, with or without a port")]
    Invalid { flag: &'static str, text: String },
    /// The interface does not exist or has no IPv4 address.
    #[error("{flag} {text:?}: this machine has no interface of that name with an IPv4 address; it has {interfaces}")]
    NoInterface { flag: &'static str, text: String, interfaces: String },
    #[error("{}", Hinted::new(
        format!("{flag} {text:?}: this interface has several addresses ({addresses})"),
        "use one of them",
    ))]
    AmbiguousInterface { flag: &'static str, text: String, addresses: String },
    /// The machine has no address that other machines can reach.
    #[error(
        "{}",
        Hinted::new("this machine has no address that other machines can reach", "set one with --advertise-addr",)
    )]
    None,
    /// The machine has several addresses.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on different interfaces \
         ({0}) - specify one with --advertise-addr"
    )]
    Ambiguous(String),
    /// The unspecified address, such as 0.0.0.0.
    #[error("{}", Hinted::new(
        format!("{flag} {text:?}: other nodes can't connect to this address"),
        "use an address of this machine",
    ))]
    Unreachable { flag: &'static str, text: String },
}

/// Chooses the addresses of a node that creates or joins a swarm. `to_manager`: the source address of the route to the
/// manager that it joins.
pub(crate) fn choose(
    listen: &str,
    advertise: &str,
    data_path: &str,
    to_manager: Option<IpAddr>,
    interfaces: &[Interface],
) -> Result<Addresses, Error> {
    let listen = resolve("--listen-addr", listen, PORT, interfaces)?;
    let advertise = if !advertise.is_empty() {
        resolve("--advertise-addr", advertise, listen.port(), interfaces)?
    } else if !listen.ip().is_unspecified() {
        listen
    } else {
        SocketAddr::new(detect(to_manager, interfaces)?, listen.port())
    };
    if advertise.ip().is_unspecified() {
        return Err(Error::Unreachable { flag: "--advertise-addr", text: advertise.ip().to_string() });
    }
    let data_path =
        if data_path.is_empty() { advertise.ip() } else { resolve("--data-path-addr", data_path, 0, interfaces)?.ip() };
    let data_path = data_path.to_canonical();
    if data_path.is_unspecified() || data_path.is_multicast() {
        return Err(Error::Unreachable { flag: "--data-path-addr", text: data_path.to_string() });
    }
    // Clients send 0.0.0.0 as the default. It does not include IPv6, so it becomes [::] if the advertised address is
    // IPv6.
    let needs_ipv6 = advertise.is_ipv6() && listen.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let listen = if needs_ipv6 { SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), listen.port()) } else { listen };
    Ok(Addresses { listen, advertise, data_path })
}

/// The addresses from which other nodes keep confined containers away. Skep's own links are not reachable.
pub(crate) fn reported() -> Vec<String> {
    let names = LinkNames::default();
    let all = interfaces()
        .into_iter()
        .flatten()
        .filter(|interface| !names.owns(&interface.name) && !is_node_only(interface.address));
    let sorted: BTreeSet<_> = all.map(|interface| interface.address).collect();
    sorted.iter().take(MAX_NODE_ADDRESSES).map(IpAddr::to_string).collect()
}

/// The warning for an advertised address that this machine does not have, as behind NAT. `None`: it has the address.
/// `udp_port`: the port of overlay networks.
pub(crate) fn foreign(addresses: &Addresses, udp_port: u16, interfaces: &[Interface]) -> Option<String> {
    let Addresses { advertise, data_path, .. } = addresses;
    let is_here = |ip: IpAddr| interfaces.iter().any(|interface| interface.address == ip);
    let ports = match (is_here(advertise.ip()), is_here(*data_path)) {
        (true, true) => return None,
        (false, true) => format!("TCP port {}", advertise.port()),
        (true, false) => format!("TCP port 7946 and UDP port {udp_port}"),
        (false, false) => format!("TCP ports {} and 7946 and UDP port {udp_port}", advertise.port()),
    };
    let address = if is_here(advertise.ip()) { *data_path } else { advertise.ip() };
    Some(format!(
        "this machine does not have the advertised address {address}: all other nodes must reach it there, so {ports} of that \
         address must be forwarded to it"
    ))
}

/// The advertised address, and the one at which this machine reaches its own manager. `None`: the machine has the first
/// one.
pub(crate) fn detour(addresses: &Addresses) -> Option<(String, String)> {
    let Addresses { listen, advertise, .. } = addresses;
    if interfaces().ok()?.iter().any(|interface| interface.address == advertise.ip()) {
        return None;
    }
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    Some((advertise.to_string(), SocketAddr::new(ip, listen.port()).to_string()))
}

/// Changes the addresses of a member. Empty arguments keep the old address.
pub(crate) fn change(
    old: &Addresses,
    listen: &str,
    advertise: &str,
    data_path: &str,
    interfaces: &[Interface],
) -> Result<Addresses, Error> {
    let or = |given: &str, old: String| if given.is_empty() { old } else { given.to_owned() };
    let listen = resolve("--listen-addr", &or(listen, old.listen.to_string()), PORT, interfaces)?;
    // If the advertised port was the listen port, it follows the new listen port. Otherwise, the user had set it, so it
    // stays.
    let port = if old.advertise.port() == old.listen.port() { listen.port() } else { old.advertise.port() };
    let new_advertise = or(advertise, SocketAddr::new(old.advertise.ip(), port).to_string());
    let new_data_path =
        if advertise.is_empty() { or(data_path, old.data_path.to_string()) } else { data_path.to_owned() };
    choose(&listen.to_string(), &new_advertise, &new_data_path, None, interfaces)
}

/// Whether a text has the syntax of an address or an interface name. Does not check that the interface exists: it may
/// be created after the settings are read.
pub(crate) fn may_be_address(text: &str) -> bool {
    let name = match text.rsplit_once(':') {
        Some((name, port)) => port.parse::<u16>().is_ok().then_some(name),
        None => Some(text),
    };
    // The kernel's rule for interface names. A name of digits and dots only is a mistyped address.
    let is_link = |name: &str| {
        (1..16).contains(&name.len())
            && !name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace())
            && name.contains(|c: char| c != '.' && !c.is_ascii_digit())
    };
    text.parse::<SocketAddr>().is_ok()
        || text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || name.is_some_and(is_link)
}

/// Parses `address`, `address:port`, `interface` or `interface:port`.
fn resolve(flag: &'static str, text: &str, port: u16, interfaces: &[Interface]) -> Result<SocketAddr, Error> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address);
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port));
    }
    let invalid = || Error::Invalid { flag, text: text.to_owned() };
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => (name, port.parse().map_err(|_| invalid())?),
        None => (text, port),
    };
    let on: Vec<IpAddr> =
        interfaces.iter().filter(|i| i.name == name && i.address.is_ipv4()).map(|i| i.address).collect();
    match on.as_slice() {
        [] if may_be_address(text) => {
            // The bridges of containers come and go, and no other node can reach them.
            let is_listed = |i: &&Interface| i.address.is_ipv4() && !LinkNames::default().is_container_link(&i.name);
            let named = interfaces.iter().filter(is_listed).map(|i| format!("{} ({})", i.name, i.address));
            let interfaces = named.take(MAX_LISTED).collect::<Vec<_>>().join(", ");
            Err(Error::NoInterface { flag, text: text.to_owned(), interfaces })
        }
        [] => Err(invalid()),
        [one] => Ok(SocketAddr::new(*one, port)),
        several => Err(Error::AmbiguousInterface { flag, text: text.to_owned(), addresses: join(several) }),
    }
}

/// The machine's only address, or else the one that reaches the manager.
fn detect(to_manager: Option<IpAddr>, interfaces: &[Interface]) -> Result<IpAddr, Error> {
    match (only_address(interfaces), to_manager) {
        (Ok(only), Some(source)) if only.is_ipv4() == source.is_ipv4() => Ok(only),
        (_, Some(source)) => Ok(source),
        (only, None) => only,
    }
}

/// The address of this machine, if it has exactly one that other machines can reach. IPv4 is preferred.
fn only_address(interfaces: &[Interface]) -> Result<IpAddr, Error> {
    let usable = interfaces.iter().filter(|interface| interface.is_usable());
    let (v4, v6): (Vec<&Interface>, Vec<_>) = usable.partition(|i| i.address.is_ipv4());
    let usable = if v4.is_empty() { v6 } else { v4 };
    match usable.as_slice() {
        [] => Err(Error::None),
        [one] => Ok(one.address),
        several => Err(Error::Ambiguous(join(&several.iter().map(|i| i.address).collect::<Vec<_>>()))),
    }
}

fn join(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Adds the default port to the address of a manager if it has none.
pub(crate) fn with_port(address: &str) -> String {
    let bare_v6 = address.parse::<Ipv6Addr>().is_ok();
    match address.rsplit_once(':') {
        _ if bare_v6 => format!("[{address}]:{PORT}"),
        Some((host, port)) if !port.is_empty() && !host.is_empty() && !port.ends_with(']') => address.to_owned(),
        _ => format!("{}:{PORT}", address.trim_end_matches(':')),
    }
}

/// The source address of this machine's route to the first of these managers (`host:port`) that it has a route to.
/// `None` also if other nodes could not rely on it: a loopback address, as through an SSH tunnel, or a temporary one.
pub(crate) async fn source_towards(managers: &[String]) -> Option<IpAddr> {
    for manager in managers {
        let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host(manager)).await else { continue };
        // Most swarms use IPv4, also if their names have both kinds of addresses.
        if let Some(source) = found.filter_map(source_of_route).min_by_key(IpAddr::is_ipv6) {
            return Some(source).filter(|source| !source.is_loopback() && !is_temporary(*source));
        }
    }
    None
}

/// Whether the kernel has made up this IPv6 address for privacy, and replaces it within days (RFC 8981).
fn is_temporary(address: IpAddr) -> bool {
    const IFA_F_TEMPORARY: u8 = 1;
    let IpAddr::V6(address) = address else { return false };
    let list = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let line = list.lines().find(|line| line.starts_with(&format!("{:032x}", address.to_bits())));
    let flags = line.and_then(|line| u8::from_str_radix(line.split_whitespace().nth(4)?, 16).ok());
    flags.is_some_and(|flags| flags & IFA_F_TEMPORARY != 0)
}

/// Connecting a UDP socket selects the route, and sends nothing.
fn source_of_route(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// All addresses of this machine, without the floating IP.
pub(crate) fn interfaces() -> std::io::Result<Vec<Interface>> {
    let own = if_addrs::get_if_addrs()?.into_iter().filter(|i| i.name != skep_worker::netdrv::floating::LABEL);
    Ok(own.map(|i| Interface { address: i.ip(), name: i.name }).collect())
}

/// The most subnets that a node reports.
const MAX_SUBNETS: usize = 32;

/// The subnets of this machine's interfaces and then those of its routes, without those of container networks.
pub(crate) fn subnets() -> Vec<String> {
    let links = if_addrs::get_if_addrs().unwrap_or_default();
    let own = links.iter().filter(|link| !link.is_loopback()).filter_map(|link| match &link.addr {
        if_addrs::IfAddr::V4(address) => subnet(&link.name, address.ip, address.netmask),
        if_addrs::IfAddr::V6(_) => None,
    });
    let routes = procfs::net::route().unwrap_or_default();
    let routed = routes.iter().filter_map(|route| subnet(&route.iface, route.destination, route.mask));
    let own: BTreeSet<Ipv4Net> = own.collect();
    let routed: BTreeSet<Ipv4Net> =
        routed.filter(|subnet| subnet.prefix_len() >= skep_doctor::WIDEST_AVOIDED_ROUTE).collect();
    own.iter().chain(routed.difference(&own)).take(MAX_SUBNETS).map(Ipv4Net::to_string).collect()
}

fn subnet(link: &str, address: Ipv4Addr, mask: Ipv4Addr) -> Option<Ipv4Net> {
    let of_containers = LinkNames::default().is_container_link(link);
    let subnet = Ipv4Net::with_netmask(address, mask).ok()?;
    (!of_containers && subnet.prefix_len() < 32).then(|| subnet.trunc())
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn interfaces(list: &[(&str, &str)]) -> Vec<Interface> {
        list.iter()
            .filter_map(|(name, ip)| Some(Interface { name: (*name).to_owned(), address: ip.parse().ok()? }))
            .collect()
    }

    #[test]
    fn an_explicit_address_is_used_and_a_single_address_is_found() -> Result<(), Error> {
        let one = interfaces(&[("lo", "127.0.0.1"), ("eth0", "192.168.77.1"), ("skep-gw", "172.19.0.1")]);
        let chosen = choose("0.0.0.0:2377", "", "", None, &one)?;
        assert_eq!(chosen.advertise.to_string(), "192.168.77.1:2377");
        assert_eq!(chosen.data_path.to_string(), "192.168.77.1");
        let chosen = choose("0.0.0.0:2400", "eth0", "", None, &one)?;
        assert_eq!(chosen.advertise.to_string(), "192.168.77.1:2400");
        let v6 = interfaces(&[("lo", "::1"), ("eth0", "fe80::1"), ("eth0", "fd00::1")]);
        let chosen = choose("0.0.0.0:2377", "", "", None, &v6)?;
        assert_eq!(
            (chosen.listen.to_string().as_str(), chosen.data_path.to_string().as_str()),
            ("[::]:2377", "fd00::1")
        );
        let chosen = choose("0.0.0.0:2377", "1.2.3.4:99", "5.6.7.8", None, &one)?;
        assert_eq!(
            (chosen.advertise.to_string().as_str(), chosen.data_path.to_string().as_str()),
            ("1.2.3.4:99", "5.6.7.8")
        );
        Ok(())
    }

    #[test]
    fn a_joining_node_uses_the_address_that_reaches_the_manager_unless_one_is_given() -> Result<(), Error> {
        let two = interfaces(&[("eth0", "203.0.113.2"), ("eth1", "10.0.0.2")]);
        let to_manager = Some(IpAddr::from([10, 0, 0, 2]));
        for (advertise, expected) in [("", "10.0.0.2"), ("eth0", "203.0.113.2")] {
            assert_eq!(choose("0.0.0.0:2377", advertise, "", to_manager, &two)?.data_path.to_string(), expected);
        }
        Ok(())
    }

    #[test]
    fn an_advertised_address_of_another_machine_needs_forwarded_ports() -> Result<(), Error> {
        let own = interfaces(&[("lo", "127.0.0.1"), ("eth0", "10.1.1.1")]);
        for (advertise, data_path, expected) in [
            ("10.1.1.1", "", None),
            ("10.1.1.1", "::ffff:10.1.1.1", None),
            ("203.0.113.5", "", Some(("203.0.113.5", "TCP ports 2377 and 7946 and UDP port 4790"))),
            ("203.0.113.5:99", "eth0", Some(("203.0.113.5", "TCP port 99 of"))),
            ("eth0", "203.0.113.6", Some(("203.0.113.6", "TCP port 7946 and UDP port 4790"))),
        ] {
            let warning = foreign(&choose("0.0.0.0:2377", advertise, data_path, None, &own)?, 4790, &own);
            assert_eq!(warning.is_some(), expected.is_some(), "{advertise}");
            let (text, (address, ports)) = (warning.unwrap_or_default(), expected.unwrap_or_default());
            assert!(text.contains(address) && text.contains(ports), "{text}");
        }
        Ok(())
    }

    #[test]
    fn a_member_keeps_the_addresses_that_are_not_changed() -> anyhow::Result<()> {
        let interfaces = interfaces(&[("eth0", "10.1.1.1"), ("eth1", "10.2.2.2")]);
        let old = |listen: &str, advertise: &str, data_path: &str| -> anyhow::Result<Addresses> {
            Ok(Addresses { listen: listen.parse()?, advertise: advertise.parse()?, data_path: data_path.parse()? })
        };
        // listen, advertise, data path: before; arguments; after
        let table = [
            (
                ("0.0.0.0:2377", "10.9.9.9:2377", "10.9.9.8"),
                ("", "", ""),
                ("0.0.0.0:2377", "10.9.9.9:2377", "10.9.9.8"),
            ),
            (
                ("0.0.0.0:2377", "10.9.9.9:2377", "10.9.9.8"),
                ("0.0.0.0:2377", "10.1.1.1", ""),
                ("0.0.0.0:2377", "10.1.1.1:2377", "10.1.1.1"),
            ),
            (
                ("0.0.0.0:2377", "10.9.9.9:2377", "10.9.9.9"),
                ("", "eth1", "eth0"),
                ("0.0.0.0:2377", "10.2.2.2:2377", "10.1.1.1"),
            ),
            (
                ("0.0.0.0:2377", "10.9.9.9:2377", "10.9.9.9"),
                ("0.0.0.0:99", "", ""),
                ("0.0.0.0:99", "10.9.9.9:99", "10.9.9.9"),
            ),
            (
                ("0.0.0.0:2377", "10.9.9.9:5000", "10.9.9.9"),
                ("0.0.0.0:99", "", ""),
                ("0.0.0.0:99", "10.9.9.9:5000", "10.9.9.9"),
            ),
        ];
        for (before, given, after) in table {
            let changed = change(&old(before.0, before.1, before.2)?, given.0, given.1, given.2, &interfaces)?;
            assert_eq!(changed, old(after.0, after.1, after.2)?, "{before:?} {given:?}");
        }
        Ok(())
    }

    #[test]
    fn errors_name_the_interfaces_and_addresses_to_choose_from() {
        let two = interfaces(&[("eth0", "10.1.1.1"), ("eth1", "10.2.2.2"), ("eth1", "10.2.2.3")]);
        let error =
            |advertise: &str, interfaces: &[Interface]| choose("0.0.0.0:2377", advertise, "", None, interfaces).err();
        assert!(matches!(error("", &two), Some(Error::Ambiguous(_))));
        assert!(matches!(error("eth1", &two), Some(Error::AmbiguousInterface { .. })));
        let none = error("eth9", &two).map(|e| e.to_string()).unwrap_or_default();
        assert!(none.contains("no interface") && none.contains("eth0 (10.1.1.1), eth1 (10.2.2.2)"), "{none}");
        assert!(matches!(error("10.1.1", &two), Some(Error::Invalid { .. })));
        assert!(matches!(error("0.0.0.0", &two), Some(Error::Unreachable { .. })));
        assert!(matches!(error("", &[]), Some(Error::None)));
    }

    #[test]
    fn the_syntax_of_addresses_and_interface_names_is_checked() {
        for text in
            ["10.1.1.1", "10.1.1.1:99", "[fe80::1]:99", "fe80::1", "0.0.0.0", "eth0", "eth0:99", "wg-a", "br0.7"]
        {
            assert!(may_be_address(text), "{text}");
        }
        for text in
            ["", " ", "10.1.1", "300.1.1.1", "10.1.1.1:99999", "eth0:port", "eth 0", "a/b", ":99", "sixteen-letters-a"]
        {
            assert!(!may_be_address(text), "{text}");
        }
    }

    #[test]
    fn addresses_without_a_port_get_the_default_port() {
        for (given, full) in [
            ("10.0.0.1", "10.0.0.1:2377"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("manager", "manager:2377"),
            ("manager:5", "manager:5"),
            ("host:", "host:2377"),
            ("fe80::1", "[fe80::1]:2377"),
            ("[fd00::1]", "[fd00::1]:2377"),
            ("[fd00::1]:99", "[fd00::1]:99"),
        ] {
            assert_eq!(with_port(given), full);
        }
    }
}
