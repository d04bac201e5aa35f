//! Neighbour entries (which Ethernet address has an IP address) and forwarding entries (where an Ethernet address is).

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::address::family;
use super::{Handle, Mac, Result};

/// A permanent neighbour entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Neighbour {
    /// Index of the link.
    pub device: u32,
    /// The neighbour's IP address.
    pub address: IpAddr,
    /// The neighbour's Ethernet address.
    pub mac: Mac,
}

/// A static forwarding entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Fdb {
    /// Index of the link: a VXLAN device, or a bridge port.
    pub device: u32,
    /// The Ethernet address.
    pub mac: Mac,
    /// The table that contains the entry.
    pub target: FdbTarget,
}

/// The two forwarding tables for a VXLAN device that is a bridge port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FdbTarget {
    /// The table of the VXLAN device (`self permanent`): the remote node that has the address.
    Tunnel {
        /// That node's address on the underlay.
        remote: IpAddr,
    },
    /// The table of the bridge (`master static`): the port that leads to the address.
    Bridge,
}

impl Handle {
    /// Adds a permanent neighbour entry. Fails if there is an entry for the address, in any state.
    pub async fn add_neighbour(&self, entry: &Neighbour) -> Result<()> {
        let what = || format!("add neighbour {} on link {}", entry.address, entry.device);
        self.act(RouteNetlinkMessage::NewNeighbour(neighbour_message(entry)), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Adds or replaces a permanent neighbour entry.
    pub async fn replace_neighbour(&self, entry: &Neighbour) -> Result<()> {
        let what = || format!("replace neighbour {} on link {}", entry.address, entry.device);
        self.act(RouteNetlinkMessage::NewNeighbour(neighbour_message(entry)), NLM_F_CREATE | NLM_F_REPLACE, what).await
    }

    /// Deletes a neighbour entry.
    pub async fn delete_neighbour(&self, device: u32, address: IpAddr) -> Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = family(address);
        message.header.ifindex = device;
        message.attributes.push(NeighbourAttribute::Destination(address.into()));
        self.act(RouteNetlinkMessage::DelNeighbour(message), 0, || {
            format!("delete neighbour {address} on link {device}")
        })
        .await
    }

    /// All permanent neighbour entries of the namespace.
    pub async fn neighbours(&self) -> Result<Vec<Neighbour>> {
        let get = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
        self.query(get, true, || "list neighbours".to_owned(), pick_neighbour).await
    }

    /// Adds a forwarding entry. Fails if the table has an entry for the address.
    pub async fn add_fdb(&self, entry: &Fdb) -> Result<()> {
        let what = || format!("add forwarding entry {} on link {}", entry.mac, entry.device);
        self.act(RouteNetlinkMessage::NewNeighbour(fdb_message(entry)), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Adds or replaces a forwarding entry.
    pub async fn replace_fdb(&self, entry: &Fdb) -> Result<()> {
        let what = || format!("replace forwarding entry {} on link {}", entry.mac, entry.device);
        self.act(RouteNetlinkMessage::NewNeighbour(fdb_message(entry)), NLM_F_CREATE | NLM_F_REPLACE, what).await
    }

    /// Deletes a forwarding entry.
    pub async fn delete_fdb(&self, entry: &Fdb) -> Result<()> {
        let what = || format!("delete forwarding entry {} on link {}", entry.mac, entry.device);
        self.act(RouteNetlinkMessage::DelNeighbour(fdb_message(entry)), 0, what).await
    }

    /// All static forwarding entries of the namespace, without the addresses of the bridge ports themselves.
    pub async fn fdb(&self) -> Result<Vec<Fdb>> {
        let mut get = NeighbourMessage::default();
        get.header.family = AddressFamily::Bridge;
        self.query(RouteNetlinkMessage::GetNeighbour(get), true, || "list forwarding entries".to_owned(), pick_fdb)
            .await
    }
}

fn neighbour_message(entry: &Neighbour) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(entry.address);
    message.header.ifindex = entry.device;
    message.header.state = NeighbourState::Permanent;
    message.attributes.extend([
        NeighbourAttribute::Destination(entry.address.into()),
        NeighbourAttribute::LinkLayerAddress(entry.mac.0.to_vec()),
    ]);
    message
}

fn pick_neighbour(message: RouteNetlinkMessage) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else {
        return None;
    };
    if message.header.state != NeighbourState::Permanent {
        return None;
    }
    let address = match message.header.family {
        AddressFamily::Inet | AddressFamily::Inet6 => destination(&message)?,
        _ => return None,
    };
    Some(Neighbour { device: message.header.ifindex, address, mac: mac(&message)? })
}

fn fdb_message(entry: &Fdb) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = entry.device;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(entry.mac.0.to_vec()));
    match entry.target {
        FdbTarget::Tunnel { remote } => {
            message.header.flags = NeighbourFlags::Own;
            message.header.state = NeighbourState::Permanent;
            message.attributes.push(NeighbourAttribute::Destination(remote.into()));
        }
        FdbTarget::Bridge => {
            message.header.flags = NeighbourFlags::Controller;
            // The bridge calls this state "static". "Permanent" would make it an address of the bridge itself.
            message.header.state = NeighbourState::NoArp;
        }
    }
    message
}

fn pick_fdb(message: RouteNetlinkMessage) -> Option<Fdb> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else {
        return None;
    };
    let own = message.header.flags.contains(NeighbourFlags::Own);
    let in_bridge = message.attributes.iter().any(|attribute| matches!(attribute, NeighbourAttribute::Controller(_)));
    let target = match (own, in_bridge, message.header.state) {
        (true, _, NeighbourState::Permanent) => FdbTarget::Tunnel { remote: destination(&message)? },
        (false, true, NeighbourState::NoArp) => FdbTarget::Bridge,
        _ => return None,
    };
    Some(Fdb { device: message.header.ifindex, mac: mac(&message)?, target })
}

fn destination(message: &NeighbourMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(a)) => Some(IpAddr::V4(*a)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(a)) => Some(IpAddr::V6(*a)),
        _ => None,
    })
}

fn mac(message: &NeighbourMessage) -> Option<Mac> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok().map(Mac),
        _ => None,
    })
}
