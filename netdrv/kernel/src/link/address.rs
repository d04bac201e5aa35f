//! Addresses of links.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressCacheInfo, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Handle, IpNet, Result};

/// An address of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// Index of the link.
    pub device: u32,
    /// The address with its prefix length.
    pub net: IpNet,
}

impl Handle {
    /// Adds an address to a link. Disables duplicate address detection for IPv6, because the address could not be used
    /// until it is complete.
    pub async fn add_address(&self, device: u32, net: IpNet) -> Result<()> {
        let what = || format!("add address {net} to link {device}");
        let mut message = message(device, net);
        if net.addr().is_ipv6() {
            message.header.flags = AddressHeaderFlags::NoDad;
        }
        self.act(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Adds or renews an IPv4 address that the kernel removes after `seconds`, or up to 1.3 s later. Lists of
    /// interfaces show `label` instead of the name of the link.
    pub async fn lease_address(&self, device: u32, net: IpNet, label: &str, seconds: u32) -> Result<()> {
        let what = || format!("add address {net} to link {device}");
        let (mut message, mut lifetime) = (message(device, net), AddressCacheInfo::default());
        (lifetime.ifa_valid, lifetime.ifa_preferred) = (seconds, seconds);
        message.attributes.extend([AddressAttribute::Label(label.to_owned()), AddressAttribute::CacheInfo(lifetime)]);
        self.act(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE, what).await
    }

    /// Deletes an address of a link.
    pub async fn delete_address(&self, device: u32, net: IpNet) -> Result<()> {
        let what = || format!("delete address {net} of link {device}");
        self.act(RouteNetlinkMessage::DelAddress(message(device, net)), 0, what).await
    }

    /// All addresses of the namespace.
    pub async fn addresses(&self) -> Result<Vec<Address>> {
        let get = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        self.query(get, true, || "list addresses".to_owned(), pick).await
    }
}

fn message(device: u32, net: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(net.addr());
    message.header.prefix_len = net.prefix_len();
    message.header.index = device;
    message.attributes.extend([AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())]);
    message
}

pub(super) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn pick(message: RouteNetlinkMessage) -> Option<Address> {
    let RouteNetlinkMessage::NewAddress(message) = message else {
        return None;
    };
    let (mut local, mut address) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Address(ip) => address = Some(*ip),
            _ => {}
        }
    }
    // IPv6 messages have only `Address`. IPv4 messages have both, which differ on point-to-point links.
    let net = IpNet::new(local.or(address)?, message.header.prefix_len).ok()?;
    Some(Address { device: message.header.index, net })
}
