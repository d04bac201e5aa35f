//! Allocates addresses, ports and DNS names for containers on the node's own networks. Pure, except for the access to
//! [`LocalNetworks`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_lifecycle::Owner;
use skep_net_plan::{Attachment, BoundPort, Bridge, HostPort, Protocol, Sandbox, Upstream};
use skep_proto::v1::{self, LocalAttachment, LocalContainer, PortConfig};

use crate::error::{Error, Result};
use crate::is_local;
use crate::network::bridge_options::publishes_at;
use crate::network::bridges::{LocalNetworks, shown};
use crate::network::ipv6;
use crate::network::local::{Local, Publisher, owner};
use crate::network::naming::{hostname, naming, own_names};

/// The range for published ports whose number the user did not choose.
const DYNAMIC: std::ops::RangeInclusive<u16> = 32768..=60999;
const DNS: u16 = 53;

/// The addresses and ports that were allocated for a container.
pub(crate) type Attached = (Vec<LocalAttachment>, Vec<PortConfig>);

/// Attaches a container to its networks, with new addresses.
pub(crate) fn attach(
    local: &mut Local,
    publisher: Publisher<'_>,
    record: &LocalContainer,
    networks: &LocalNetworks,
) -> Result<Attached> {
    let mut record = record.clone();
    let wanted = wanted_ports(&record).to_vec();
    let last_run = std::mem::replace(&mut record.ports, wanted);
    publish_at(&mut record, networks)?;
    record.ports = publish(local, publisher, &record, &last_run)?;
    check_families(&record, networks)?;
    for (link, attachment) in (0..).zip(&mut record.networks) {
        attachment.link = link;
        allocate(local, networks, attachment)?;
    }
    restore(local, &Owner::User, &record, networks)?;
    Ok((record.networks, record.ports))
}

/// The ports of a container as its user gave them.
pub(crate) fn wanted_ports(record: &LocalContainer) -> &[PortConfig] {
    if record.wanted_ports.is_empty() { &record.ports } else { &record.wanted_ports }
}

/// Whether the node chooses the published port.
pub(crate) fn is_dynamic(port: &PortConfig) -> bool {
    port.published_port == 0 || port.last_port > port.published_port
}

/// Ports without an address are published where the container's networks say.
fn publish_at(record: &mut LocalContainer, networks: &LocalNetworks) -> Result<()> {
    for at in &record.networks {
        let chosen = publishes_at(networks.find(&at.network_id)?.as_ref())?;
        for port in record.ports.iter_mut().filter(|port| port.host_address.is_empty()) {
            port.host_address = chosen.map(|address| address.to_string()).unwrap_or_default();
        }
    }
    Ok(())
}

/// Whether the kernel can't forward the ports of this address.
pub(crate) fn needs_proxy(address: IpAddr) -> bool {
    address.is_ipv6() && (address.is_loopback() || address.is_unspecified())
}

/// Refuses a port of an IPv6 address that can't be forwarded. The node's proxy forwards TCP only.
fn check_families(record: &LocalContainer, networks: &LocalNetworks) -> Result<()> {
    let has_ipv6 = |at: &LocalAttachment| networks.find(&at.network_id).is_ok_and(|network| network.ipv6.is_some());
    let has_ipv6 = record.networks.iter().any(has_ipv6);
    let leads_nowhere = |port: &&PortConfig| match port.host_address.parse() {
        Ok(IpAddr::V6(address)) if port.protocol() != v1::Protocol::Tcp => !has_ipv6 || needs_proxy(address.into()),
        _ => false,
    };
    match record.ports.iter().find(leads_nowhere) {
        Some(port) => Err(Error::invalid(
            format!(
                "port {} of {} can't be published: the container has no IPv6 address",
                port.published_port, port.host_address
            ),
            "use a network that was created with --ipv6",
        )),
        None => Ok(()),
    }
}

/// Allocates the addresses on a network. Prefers those of the container's last run.
fn allocate(local: &Local, networks: &LocalNetworks, at: &mut LocalAttachment) -> Result<()> {
    let network = networks.find(&at.network_id)?;
    if network.config_only {
        let text = format!("containers can't join network {}: it is a configuration for other networks", network.name);
        return Err(Error::Invalid(text));
    }
    let on = local.sandboxes.values().filter_map(|sandbox| sandbox.networks.get(&network.id));
    let taken: BTreeSet<Ipv4Addr> = on.map(|at| at.address).collect();
    at.address = networks.address(&network, &taken, [&at.wanted_address, &at.address])?.to_string();
    let on = local.ipv6_addresses.values().flatten().filter(|other| other.network_id == network.id);
    at.ipv6_address = ipv6::allocate(&network, at, on.map(|other| other.ipv6).collect())?;
    let shown = skep_proto::network::shown_with(network.ipv6.as_ref(), &network.gateway, &at.address, &at.ipv6_address);
    at.shown = shown.iter().map(ToString::to_string).collect();
    Ok(())
}

/// The first free link number of a running container. If it has networks of the swarm only, the lowest number that they
/// leave belongs to the link to the gateway. `taken`: the numbers whose interfaces exist in the container.
pub(crate) fn free_link(record: &LocalContainer, taken: &BTreeSet<u32>) -> u32 {
    let joined = record.swarm_networks.iter().filter(|attachment| !attachment.service_id.is_empty());
    let swarm = joined.map(|attachment| attachment.link);
    let used: BTreeSet<u32> = record.networks.iter().map(|attachment| attachment.link).chain(swarm).collect();
    let for_gateway = usize::from(record.networks.is_empty() && !used.is_empty());
    (0..).filter(|link| !used.contains(link)).skip(for_gateway).find(|link| !taken.contains(link)).unwrap_or_default()
}

/// Attaches a running container to one more network. `new` has a [`free_link`].
pub(crate) fn connect(
    local: &mut Local,
    owner: &Owner,
    record: &LocalContainer,
    mut new: LocalAttachment,
    networks: &LocalNetworks,
) -> Result<Vec<LocalAttachment>> {
    allocate(local, networks, &mut new)?;
    let mut record = record.clone();
    record.networks.push(new);
    restore(local, owner, &record, networks)?;
    Ok(record.networks)
}

/// Reduces the container of a task to its DNS names, its limits and the networks that a user has connected.
pub(crate) fn changeable_part(container: &LocalContainer) -> LocalContainer {
    LocalContainer {
        id: container.id.clone(),
        name: container.name.clone(),
        spec: Some(v1::ContainerSpec {
            hostname: hostname(container),
            fine_limits: container.spec.as_ref().and_then(|spec| spec.fine_limits.clone()),
            ..v1::ContainerSpec::default()
        }),
        resources: container.resources,
        host_config: container.host_config.clone(),
        networks: container.networks.iter().filter(|at| is_local(&at.network_id)).cloned().collect(),
        swarm_networks: container.swarm_networks.clone(),
        ..LocalContainer::default()
    }
}

/// Attaches a container with the addresses and ports that its record has.
pub(crate) fn restore(
    local: &mut Local,
    owner: &Owner,
    record: &LocalContainer,
    networks: &LocalNetworks,
) -> Result<()> {
    // The swarm's part of the configuration has the other networks and the ports of a task.
    let added = owner.is_task().then(|| changeable_part(record));
    let record = added.as_ref().unwrap_or(record);
    let names = |attachment: &LocalAttachment| {
        own_names(record).into_iter().chain(attachment.aliases.iter().cloned()).collect()
    };
    let (mut attachments, mut ipv6_addresses) = (BTreeMap::new(), Vec::new());
    for attachment in &record.networks {
        let network = networks.find(&attachment.network_id)?;
        ipv6_addresses.extend(ipv6::Allocated::of(&network, attachment));
        let address = attachment.address.parse();
        let address =
            address.map_err(|error| Error::failed(&format!("the record of container {}", record.name), &error))?;
        let mac = attachment.mac.parse().ok();
        let attachment = Attachment { address, mac, link: attachment.link, aliases: names(attachment) };
        attachments.insert(network.id.clone(), attachment);
        local.networks.insert(network.id.clone(), Arc::new(shown(&network)?));
    }
    let mut swarm_attachments = BTreeMap::new();
    for on_swarm in record.swarm_networks.iter().filter(|attachment| !attachment.network_id.is_empty()) {
        swarm_attachments.insert(on_swarm.network_id().to_owned(), on_swarm.service_id().to_owned());
        // The address comes from the managers, and is filled in when the configuration is merged.
        let attachment =
            Attachment { address: Ipv4Addr::UNSPECIFIED, mac: None, link: on_swarm.link, aliases: Vec::new() };
        attachments.insert(on_swarm.network_id.clone(), attachment);
    }
    let ranges = |port: &PortConfig| port.sources.iter().filter_map(|range| range.parse().ok()).collect();
    let limited = record.ports.iter().filter(|port| !port.sources.is_empty());
    let limited = limited.filter_map(|port| host_port(port).map(|(_, at)| ((at.protocol, at.published), ranges(port))));
    local.sources.insert(record.id.clone(), limited.collect());
    let (mut host_ports, mut bound_ports) = (Vec::new(), Vec::new());
    for port in record.ports.iter().filter_map(host_port) {
        match port {
            (None, port) => host_ports.push(port),
            (Some(address), port) => bound_ports.push(BoundPort { address, port }),
        }
    }
    let sandbox = Sandbox {
        hostname: hostname(record),
        networks: attachments,
        host_ports,
        // A container with swarm networks only uses the gateway bridge, like a task.
        gateway: record.networks.is_empty() && !record.swarm_networks.is_empty(),
        upstream: upstream(record),
        naming: naming(record),
    };
    local.sandboxes.insert(record.id.clone(), Arc::new(sandbox));
    local.ipv6_addresses.insert(record.id.clone(), ipv6_addresses);
    if let Owner::Task(task_id) = owner {
        local.task_ids.insert(record.id.clone(), task_id.clone());
    }
    if swarm_attachments.is_empty() {
        local.swarm_attachments.remove(&record.id);
    } else {
        local.swarm_attachments.insert(record.id.clone(), swarm_attachments);
    }
    if bound_ports.is_empty() {
        local.bound_ports.remove(&record.id);
    } else {
        local.bound_ports.insert(record.id.clone(), bound_ports);
    }
    forget_unused(local);
    Ok(())
}

/// Detaches a container from its networks. They are kept for the next container, until [`forget_unused`].
pub(crate) fn detach(local: &mut Local, id: &str) {
    local.sandboxes.remove(id);
    local.task_ids.remove(id);
    local.ipv6_addresses.remove(id);
    local.bound_ports.remove(id);
    local.sources.remove(id);
    local.confined.remove(id);
    local.swarm_attachments.remove(id);
}

/// Removes networks without containers, except those whose Linux bridge has a name that a user chose.
pub(crate) fn forget_unused(local: &mut Local) {
    let of_tasks = local.tasks.values().flat_map(BTreeMap::keys);
    let used = local.sandboxes.values().flat_map(|sandbox| sandbox.networks.keys()).chain(of_tasks);
    let used: BTreeSet<&String> = used.collect();
    local.networks.retain(|id, network| used.contains(id) || network.bridge().is_some_and(Bridge::is_named));
}

/// The host address (`None` = all) and the owner of a published port.
type Holder = (Option<IpAddr>, String);

/// The ports of a container with those filled in that it leaves open.
/// A port of its `last_run` is used again if it is free.
fn publish(
    local: &Local,
    publisher: Publisher<'_>,
    record: &LocalContainer,
    last_run: &[PortConfig],
) -> Result<Vec<PortConfig>> {
    let mut taken: BTreeMap<(Protocol, u16), Vec<Holder>> = BTreeMap::new();
    for (sandbox, address, port) in local.ports() {
        taken.entry((port.protocol, port.published)).or_default().push((address, owner(sandbox)));
    }
    let mut ports = Vec::new();
    // Ports that the user chose come first: a free one could otherwise take their number.
    let (open, chosen): (Vec<_>, Vec<_>) = record.ports.iter().partition(|port| is_dynamic(port));
    let last_run: BTreeMap<_, _> =
        last_run.iter().map(|port| ((port.protocol, port.target_port), port.published_port)).collect();
    for port in chosen.into_iter().chain(open) {
        let (protocol, address) = (protocol(port.protocol()), bound_to(port)?);
        // Two containers may have the same port on different addresses.
        let same = |other: &Option<IpAddr>| address.is_none() || other.is_none() || address == *other;
        let owner = |published: u16| {
            let mut others = taken.get(&(protocol, published)).into_iter().flatten();
            let other = others.find(|(other, _)| same(other)).map(|(_, owner)| owner.clone());
            other.or_else(|| publisher(protocol, published))
        };
        let last = u16::try_from(port.last_port).unwrap_or_default();
        let free = |range: std::ops::RangeInclusive<u16>| {
            let former = last_run.get(&(port.protocol, port.target_port)).and_then(|port| u16::try_from(*port).ok());
            let mut candidates = former.filter(|port| range.contains(port)).into_iter().chain(range.clone());
            let found = candidates.find(|candidate| owner(*candidate).is_none());
            found.ok_or_else(|| Error::Conflict(format!("no port from {} to {} is free", range.start(), range.end())))
        };
        let published = match u16::try_from(port.published_port) {
            Ok(0) => free(DYNAMIC)?,
            Ok(first) if last > first => free(first..=last)?,
            Ok(published) => match owner(published) {
                None => published,
                Some(owner) => {
                    let text = format!(
                        "Bind for {}:{published} failed: port is already allocated: {published}/{} is published by \
                         {owner}",
                        address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
                        protocol.name()
                    );
                    return Err(Error::Conflict(text));
                }
            },
            Err(_) => return Err(Error::Invalid(format!("invalid port {}: use 1 to 65535", port.published_port))),
        };
        taken.entry((protocol, published)).or_default().push((address, "this container".to_owned()));
        ports.push(PortConfig { published_port: published.into(), ..port.clone() });
    }
    Ok(ports)
}

/// The transport protocol of a published port.
#[must_use]
pub fn protocol(named: v1::Protocol) -> Protocol {
    match named {
        v1::Protocol::Tcp => Protocol::Tcp,
        v1::Protocol::Udp => Protocol::Udp,
        v1::Protocol::Sctp => Protocol::Sctp,
    }
}

/// The address of the node that a port is bound to; `None` = all.
fn bound_to(port: &PortConfig) -> Result<Option<IpAddr>> {
    let invalid =
        |_| Error::Invalid(format!("a port can't be bound to {:?}: give an address of the node", port.host_address));
    if port.host_address.is_empty() { Ok(None) } else { port.host_address.parse().map(Some).map_err(invalid) }
}

/// A published port, with the address of the node that it is bound to; `None` = all.
pub(crate) fn host_port(port: &PortConfig) -> Option<(Option<IpAddr>, HostPort)> {
    let published = u16::try_from(port.published_port).ok().filter(|published| *published != 0)?;
    let target = u16::try_from(port.target_port).ok()?;
    Some((bound_to(port).ok()?, HostPort { protocol: protocol(port.protocol()), published, target }))
}

/// The DNS servers that the container's own settings name, or else the node's.
fn upstream(record: &LocalContainer) -> Upstream {
    let own = record.spec.as_ref().and_then(|spec| spec.dns.as_ref()).map_or(&[][..], |dns| &dns.nameservers);
    let servers = own.iter().filter_map(|server| server.parse::<IpAddr>().ok());
    let servers: Vec<SocketAddr> = servers.map(|server| (server, DNS).into()).collect();
    if servers.is_empty() { Upstream::Node } else { Upstream::Servers(servers) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;
    use crate::network::settings::NetworkSettings;

    fn container(id: &str, published: u32) -> LocalContainer {
        LocalContainer {
            id: id.into(),
            name: format!("name-{id}"),
            networks: vec![LocalAttachment { network_id: "bridge".into(), ..LocalAttachment::default() }],
            ports: vec![PortConfig { target_port: 80, published_port: published, ..PortConfig::default() }],
            ..LocalContainer::default()
        }
    }

    #[test]
    fn containers_get_addresses_and_ports_that_nobody_else_has() {
        let dir = tempfile::tempdir().unwrap();
        let networks = LocalNetworks::open(dir.path(), Vec::new(), NetworkSettings::default()).unwrap();
        let mut local = Local::default();
        let swarm = |_: Protocol, port: u16| (port == 8081).then(|| "service web".to_owned());
        let mut add = |id: &str, port| attach(&mut local, &swarm, &container(id, port), &networks);
        let (first, _) = add("a", 8080).unwrap();
        let (second, ports) = add("b", 0).unwrap();
        assert_ne!(first[0].address, second[0].address);
        assert!(DYNAMIC.contains(&u16::try_from(ports[0].published_port).unwrap()));
        for (port, owner) in [(8080, "container name-a"), (8081, "service web")] {
            match add("c", port) {
                Err(Error::Conflict(text)) => assert!(text.contains(owner), "{text}"),
                other => panic!("{port}: {other:?}"),
            }
        }
        assert_eq!((local.sandboxes.len(), local.networks.len()), (2, 1));
        detach(&mut local, "a");
        let mut again = container("a", 8080);
        again.networks[0].address.clone_from(&first[0].address);
        let (kept, _) = attach(&mut local, &swarm, &again, &networks).unwrap();
        assert_eq!(kept[0].address, first[0].address, "a restart gives it another address");
        detach(&mut local, "a");
        assert_eq!(local.networks.len(), 1);
        detach(&mut local, "b");
        forget_unused(&mut local);
        assert_eq!(local, Local::default(), "a network without containers is shown");
    }

    #[test]
    fn the_first_free_port_of_a_range_is_published() {
        let dir = tempfile::tempdir().unwrap();
        let networks = LocalNetworks::open(dir.path(), Vec::new(), NetworkSettings::default()).unwrap();
        let mut local = Local::default();
        let swarm = |_: Protocol, port: u16| (port == 8081).then(|| "service web".to_owned());
        let mut add = |id: &str| {
            let mut container = container(id, 8080);
            container.ports[0].last_port = 8082;
            attach(&mut local, &swarm, &container, &networks).map(|(_, ports)| ports[0].published_port).ok()
        };
        assert_eq!([add("a"), add("b"), add("c")], [Some(8080), Some(8082), None]);
    }

    #[test]
    fn a_port_may_be_published_once_on_each_address() {
        let dir = tempfile::tempdir().unwrap();
        let networks = LocalNetworks::open(dir.path(), Vec::new(), NetworkSettings::default()).unwrap();
        let mut local = Local::default();
        let swarm = |_: Protocol, port: u16| (port == 8081).then(|| "service web".to_owned());
        for (id, address, port, free) in [
            ("a", "127.0.0.1", 8080, true),
            ("b", "192.0.2.1", 8080, true),
            ("c", "127.0.0.1", 8080, false),
            ("d", "", 8080, false),
            ("e", "127.0.0.1", 8081, false),
            ("f", "", 8082, true),
            ("g", "127.0.0.1", 8082, false),
        ] {
            let mut container = container(id, port);
            container.ports[0].host_address = address.to_owned();
            let attached = attach(&mut local, &swarm, &container, &networks);
            assert_eq!(attached.is_ok(), free, "{id}: {attached:?}");
        }
        let bound: Vec<_> = local.bound_ports.values().flatten().map(|bound| bound.address.to_string()).collect();
        assert_eq!(bound, ["127.0.0.1", "192.0.2.1"]);
        ["a", "b", "f"].iter().for_each(|id| detach(&mut local, id));
        forget_unused(&mut local);
        assert_eq!(local, Local::default());
    }
}
