//! Creates, changes and deletes links.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoIpVlan, InfoKind, InfoMacVlan, InfoPortData, InfoPortKind, InfoVeth,
    InfoVlan, InfoVxlan, IpVlanMode, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, MacVlanMode, VxlanDf,
};

use super::{Error, Handle, Mac, Result, absent_is_fine};
use crate::ns::Namespace;

/// Maximum length of a link's name: the kernel's `IFNAMSIZ` without the final NUL.
const MAX_NAME: usize = 15;

/// A new bridge.
#[derive(Debug, Clone, Default)]
pub struct Bridge<'a> {
    /// Name of the link, 1 to 15 bytes.
    pub name: &'a str,
    /// Its Ethernet address; `None` = chosen by the kernel.
    pub mac: Option<Mac>,
    /// MTU in bytes; `None` = the kernel's default.
    pub mtu: Option<u32>,
    /// Set it up.
    pub up: bool,
    /// Let the bridge track multicast groups. If off, it sends no reports and queries.
    pub multicast_snooping: bool,
}

/// A new VXLAN device. Its UDP socket is always in the handle's namespace, also if the link is in another one.
#[derive(Debug, Clone)]
pub struct Vxlan<'a> {
    /// Name of the link, 1 to 15 bytes.
    pub name: &'a str,
    /// VXLAN network identifier, 24 bits.
    pub vni: u32,
    /// UDP port; the standard port is 4789.
    pub port: u16,
    /// Source address of the outer packets.
    pub local: IpAddr,
    /// Learn remote addresses from traffic. Not needed for overlay networks, which have static entries.
    pub learning: bool,
    /// Whether outer packets can always be fragmented. Otherwise, they copy the "don't fragment" flag of the inner
    /// packet.
    pub fragments: bool,
    /// Its Ethernet address; `None` = chosen by the kernel.
    pub mac: Option<Mac>,
    /// MTU in bytes: that of the underlay minus 50, or minus 70 over IPv6.
    pub mtu: Option<u32>,
    /// Namespace of the link; `None` = that of the handle.
    pub namespace: Option<&'a Namespace>,
}

/// One end of a new veth pair.
#[derive(Debug, Clone, Default)]
pub struct VethEnd<'a> {
    /// Name of the link, 1 to 15 bytes.
    pub name: &'a str,
    /// Its Ethernet address; `None` = chosen by the kernel.
    pub mac: Option<Mac>,
    /// MTU in bytes; `None` = the kernel's default.
    pub mtu: Option<u32>,
    /// Index of the bridge to join, in the namespace of this end.
    pub master: Option<u32>,
    /// Set it up. For the peer, `up` and `master` need another request, and another handle if the peer is in another
    /// namespace. If the caller already has a handle there, [`Handle::change`] is faster.
    pub up: bool,
    /// Namespace of this end; `None` = that of the handle.
    pub namespace: Option<&'a Namespace>,
}

/// A new macvlan or ipvlan link.
#[derive(Debug, Clone)]
pub struct Shared<'a> {
    /// Name of the link, 1 to 15 bytes.
    pub name: &'a str,
    /// Index of the parent link, in the handle's namespace.
    pub parent: u32,
    /// Type and mode.
    pub mode: SharedMode,
    /// Its Ethernet address; `None` = chosen by the kernel.
    pub mac: Option<Mac>,
    /// MTU in bytes.
    pub mtu: Option<u32>,
    /// Namespace of the link; `None` = that of the handle.
    pub namespace: Option<&'a Namespace>,
}

/// How a link shares its parent link.
#[derive(Debug, Clone, Copy)]
pub enum SharedMode {
    /// With its own Ethernet address.
    Macvlan(MacVlanMode),
    /// With the Ethernet address of the parent.
    Ipvlan(IpVlanMode),
}

/// Changes of a link, sent in one request. `None` = no change.
#[derive(Debug, Clone, Default)]
pub struct Change<'a> {
    /// Up or down.
    pub up: Option<bool>,
    /// MTU in bytes.
    pub mtu: Option<u32>,
    /// Ethernet address.
    pub mac: Option<Mac>,
    /// New name. Old kernels require that the link is down.
    pub name: Option<&'a str>,
    /// Index of the bridge to join; 0 = remove the link from its bridge.
    pub master: Option<u32>,
    /// Interface alias, at most 255 bytes.
    pub alias: Option<&'a str>,
    /// Namespace to move the link to.
    pub namespace: Option<&'a Namespace>,
}

/// Flags of a bridge port. `None` = no change, or, in a dump, unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Port {
    /// Learn Ethernet addresses from incoming frames.
    pub learning: Option<bool>,
    /// Answer ARP and neighbour solicitations from the bridge's own neighbour table instead of flooding them.
    pub neigh_suppress: Option<bool>,
    /// Allow that a frame leaves through the port where it arrived.
    pub hairpin: Option<bool>,
    /// Forward frames with an unknown unicast destination to this port.
    pub flood: Option<bool>,
    /// Forward multicast frames to this port.
    pub multicast_flood: Option<bool>,
    /// Forward broadcast frames to this port.
    pub broadcast_flood: Option<bool>,
    /// Forward frames only from and to ports that are not isolated.
    pub isolated: Option<bool>,
}

impl Handle {
    /// Creates a link of this kind. Fails if its name is in use.
    async fn create(
        &self,
        mut message: LinkMessage,
        kind: InfoKind,
        data: Option<InfoData>,
        what: impl FnOnce() -> String,
    ) -> Result<()> {
        let infos = [LinkInfo::Kind(kind)].into_iter().chain(data.map(LinkInfo::Data));
        message.attributes.push(LinkAttribute::LinkInfo(infos.collect()));
        self.act(RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Creates a bridge.
    pub async fn add_bridge(&self, bridge: &Bridge<'_>) -> Result<()> {
        let what = || format!("add bridge {}", bridge.name);
        let mut message = named(bridge.name, what)?;
        common(&mut message, bridge.mac, bridge.mtu, None, bridge.up, None);
        let data = vec![InfoBridge::MulticastSnooping(bridge.multicast_snooping)];
        self.create(message, InfoKind::Bridge, Some(InfoData::Bridge(data)), what).await
    }

    /// Creates a VXLAN device.
    pub async fn add_vxlan(&self, vxlan: &Vxlan<'_>) -> Result<()> {
        let what = || format!("add VXLAN {} (identifier {})", vxlan.name, vxlan.vni);
        let mut message = named(vxlan.name, what)?;
        if vxlan.vni >= 1 << 24 {
            return Err(Error::Invalid { what: what(), why: "a VXLAN identifier has 24 bits" });
        }
        common(&mut message, vxlan.mac, vxlan.mtu, None, false, vxlan.namespace);
        let data = vec![
            InfoVxlan::Id(vxlan.vni),
            match vxlan.local {
                IpAddr::V4(local) => InfoVxlan::Local(local),
                IpAddr::V6(local) => InfoVxlan::Local6(local),
            },
            InfoVxlan::Port(vxlan.port),
            InfoVxlan::Learning(vxlan.learning),
            // With `Inherit`, senders of packets that must not be fragmented learn the path MTU.
            InfoVxlan::Df(if vxlan.fragments { VxlanDf::Unset } else { VxlanDf::Inherit }),
        ];
        self.create(message, InfoKind::Vxlan, Some(InfoData::Vxlan(data)), what).await
    }

    /// Creates a macvlan or ipvlan link.
    pub async fn add_shared(&self, link: &Shared<'_>) -> Result<()> {
        let (kind, data) = match link.mode {
            SharedMode::Macvlan(mode) => (InfoKind::MacVlan, InfoData::MacVlan(vec![InfoMacVlan::Mode(mode)])),
            SharedMode::Ipvlan(mode) => (InfoKind::IpVlan, InfoData::IpVlan(vec![InfoIpVlan::Mode(mode)])),
        };
        let what = || format!("add {kind} link {}", link.name);
        let mut message = named(link.name, what)?;
        common(&mut message, link.mac, link.mtu, None, false, link.namespace);
        message.attributes.push(LinkAttribute::Link(link.parent));
        self.create(message, kind.clone(), Some(data), what).await
    }

    /// Creates a link for a VLAN of another link, in the handle's namespace.
    pub async fn add_vlan(&self, name: &str, parent: u32, id: u16) -> Result<()> {
        let what = || format!("add VLAN link {name}");
        let mut message = named(name, what)?;
        message.attributes.push(LinkAttribute::Link(parent));
        self.create(message, InfoKind::Vlan, Some(InfoData::Vlan(vec![InfoVlan::Id(id)])), what).await
    }

    /// Creates a WireGuard link in another namespace. Its encrypted packets use the handle's namespace.
    pub async fn add_wireguard(&self, name: &str, namespace: &Namespace) -> Result<()> {
        let what = || format!("add WireGuard link {name}");
        let mut message = named(name, what)?;
        common(&mut message, None, None, None, false, Some(namespace));
        self.create(message, InfoKind::Wireguard, None, what).await
    }

    /// Creates a veth pair, each end in its namespace with its final name, address and MTU. If it fails, neither end
    /// exists. Deleting one end deletes both.
    pub async fn add_veth(&self, end: &VethEnd<'_>, peer: &VethEnd<'_>) -> Result<()> {
        let what = || format!("add veth pair {} and {}", end.name, peer.name);
        let mut message = named(end.name, what)?;
        common(&mut message, end.mac, end.mtu, end.master, end.up, end.namespace);
        let mut other = named(peer.name, what)?;
        common(&mut other, peer.mac, peer.mtu, None, false, peer.namespace);
        // By default, the kernel creates a queue for each CPU and then removes all but one, which is slow.
        for end in [&mut message, &mut other] {
            end.attributes.extend([LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)]);
        }
        self.create(message, InfoKind::Veth, Some(InfoData::Veth(vec![InfoVeth::Peer(other)])), what).await?;
        if !peer.up && peer.master.is_none() {
            return Ok(());
        }
        let there = match peer.namespace {
            Some(namespace) => Self::open(namespace),
            None => Ok(self.clone()),
        };
        let there = match there {
            Ok(there) => there,
            Err(e) => return Err(self.undo_veth(end, e).await),
        };
        let finished = async {
            let index = there.index(peer.name).await?;
            there.change(index, &Change { up: Some(peer.up), master: peer.master, ..Change::default() }).await
        };
        match finished.await {
            Ok(()) => Ok(()),
            // Deleting the peer deletes both ends, in any namespace.
            Err(e) => {
                let _ = there.delete_link_named(peer.name).await;
                Err(e)
            }
        }
    }

    /// Deletes an incomplete pair. Returns the original error.
    async fn undo_veth(&self, end: &VethEnd<'_>, error: Error) -> Error {
        if end.namespace.is_none() {
            let _ = self.delete_link_named(end.name).await;
        }
        error
    }

    /// Changes properties of a link.
    pub async fn change(&self, index: u32, change: &Change<'_>) -> Result<()> {
        let what = || format!("change link {index}");
        let mut message = LinkMessage::default();
        message.header.index = index;
        common(&mut message, change.mac, change.mtu, change.master, false, change.namespace);
        if let Some(up) = change.up {
            message.header.change_mask = LinkFlags::Up;
            message.header.flags = if up { LinkFlags::Up } else { LinkFlags::empty() };
        }
        if let Some(name) = change.name {
            check_name(name, what)?;
            message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        }
        if let Some(alias) = change.alias {
            message.attributes.push(LinkAttribute::IfAlias(alias.to_owned()));
        }
        self.act(RouteNetlinkMessage::SetLink(message), 0, what).await
    }

    /// Sets a link up.
    pub async fn set_up(&self, index: u32) -> Result<()> {
        self.change(index, &Change { up: Some(true), ..Change::default() }).await
    }

    /// Sets a link down.
    pub async fn set_down(&self, index: u32) -> Result<()> {
        self.change(index, &Change { up: Some(false), ..Change::default() }).await
    }

    /// Makes a link a port of a bridge, or removes it from its bridge (`None`).
    pub async fn set_master(&self, index: u32, master: Option<u32>) -> Result<()> {
        self.change(index, &Change { master: Some(master.unwrap_or(0)), ..Change::default() }).await
    }

    /// Moves a link to another namespace. It is down there and has no addresses.
    pub async fn move_to(&self, index: u32, namespace: &Namespace) -> Result<()> {
        self.change(index, &Change { namespace: Some(namespace), ..Change::default() }).await
    }

    /// Sets flags of a bridge port.
    pub async fn set_port(&self, index: u32, port: &Port) -> Result<()> {
        let flags = [
            port.learning.map(InfoBridgePort::Learning),
            port.neigh_suppress.map(InfoBridgePort::NeighSuppress),
            port.hairpin.map(InfoBridgePort::HairpinMode),
            port.flood.map(InfoBridgePort::UnicastFlood),
            port.multicast_flood.map(InfoBridgePort::MulticastFlood),
            port.broadcast_flood.map(InfoBridgePort::BroadcastFlood),
            port.isolated.map(InfoBridgePort::Isolated),
        ];
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::PortKind(InfoPortKind::Bridge),
            LinkInfo::PortData(InfoPortData::BridgePort(flags.into_iter().flatten().collect())),
        ]));
        self.act(RouteNetlinkMessage::NewLink(message), 0, || format!("set flags of bridge port {index}")).await
    }

    /// Deletes a link.
    pub async fn delete_link(&self, index: u32) -> Result<()> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        self.act(RouteNetlinkMessage::DelLink(message), 0, || format!("delete link {index}")).await
    }

    /// Deletes links in one step, so that the kernel waits for one RCU grace period only. It ignores those that do not
    /// exist.
    pub async fn delete_links(&self, indexes: &[u32]) -> Result<()> {
        /// The kernel deletes several links only as a group. Any unused number will do.
        const GROUP: u32 = 0x736b_6570;
        let in_group = |index| {
            let mut message = LinkMessage::default();
            message.header.index = index;
            message.attributes.push(LinkAttribute::Group(GROUP));
            message
        };
        for &index in indexes {
            let message = RouteNetlinkMessage::SetLink(in_group(index));
            absent_is_fine(self.act(message, 0, || format!("set the group of link {index}")).await)?;
        }
        if self.act(RouteNetlinkMessage::DelLink(in_group(0)), 0, || "delete a group of links".into()).await.is_err() {
            // The kernel refuses the whole group because of one link, and a container may have added its loopback
            // interface.
            for &index in indexes {
                absent_is_fine(self.delete_link(index).await)?;
            }
        }
        Ok(())
    }

    /// Deletes the link of that name.
    pub async fn delete_link_named(&self, name: &str) -> Result<()> {
        let what = || format!("delete link {name}");
        let message = named(name, what)?;
        self.act(RouteNetlinkMessage::DelLink(message), 0, what).await
    }
}

/// A message for the link with this name.
pub(super) fn named(name: &str, what: impl Fn() -> String) -> Result<LinkMessage> {
    check_name(name, what)?;
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    Ok(message)
}

fn check_name(name: &str, what: impl Fn() -> String) -> Result<()> {
    let fits = (1..=MAX_NAME).contains(&name.len());
    let clean = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b':' && byte != b'%');
    if fits && clean && name != "." && name != ".." {
        return Ok(());
    }
    Err(Error::Invalid { what: what(), why: "a link name has 1 to 15 printable bytes without '/', ':', '%' and space" })
}

/// Adds the properties that all types of links have.
fn common(
    message: &mut LinkMessage,
    mac: Option<Mac>,
    mtu: Option<u32>,
    master: Option<u32>,
    up: bool,
    namespace: Option<&Namespace>,
) {
    let attributes = [
        mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())),
        mtu.map(LinkAttribute::Mtu),
        master.map(LinkAttribute::Controller),
        namespace.map(|namespace| LinkAttribute::NetNsFd(namespace.as_fd().as_raw_fd())),
    ];
    message.attributes.extend(attributes.into_iter().flatten());
    if up {
        message.header.flags |= LinkFlags::Up;
        message.header.change_mask |= LinkFlags::Up;
    }
}
