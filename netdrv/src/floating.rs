//! Gives a link of the node the floating IP for a limited time. The worker calls this while it has the lease.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use skep_common::Mac;
use skep_net_kernel::link::{self, Handle, IpNet, absent_is_fine};
use skep_net_kernel::packet::FrameSocket;

/// The name under which lists of interfaces show the address. It must never become the node's own address.
pub const LABEL: &str = "skep-floating";
/// How long another machine on the link may take to answer ARP.
const ARP_TIMEOUT: Duration = Duration::from_millis(100);

/// Why this node can't have the address.
#[derive(Debug, thiserror::Error)]
pub enum FloatingError {
    /// No link fits.
    #[error("this node has no active network interface in the floating IP's subnet")]
    NoLink,
    /// Another machine has it.
    #[error("the IP address is already in use by the machine with MAC address {0}")]
    InUse(Mac),
    /// The kernel refuses a request.
    #[error(transparent)]
    Kernel(#[from] link::Error),
    /// The socket for ARP fails.
    #[error("ARP fails: {0}")]
    Arp(#[from] io::Error),
}

/// The link of this node for a floating IP.
#[derive(Debug)]
pub struct FloatingLink {
    handle: Handle,
    link: link::Link,
    address: Ipv4Addr,
}

impl FloatingLink {
    /// Finds the link whose subnet contains the address. `is_routed`: a provider routes the address to this machine, so
    /// the loopback link will do otherwise.
    pub async fn find(address: Ipv4Addr, is_routed: bool) -> Result<Self, FloatingError> {
        let (handle, ip, names) = (Handle::here()?, IpAddr::from(address), skep_net_plan::Config::default());
        let mut near = handle.addresses().await?;
        near.retain(|own| own.net.addr() != ip && own.net.contains(&ip));
        let mut links = handle.links().await?.into_iter().filter(|link| !names.is_container_link(&link.name));
        let link = match links.find(|link| near.iter().any(|own| own.device == link.index)) {
            Some(link) => link,
            None if is_routed => handle.link("lo").await?,
            None => return Err(FloatingError::NoLink),
        };
        let found = Self { handle, link, address };
        found.check_carrier().await.map(|()| found)
    }

    /// Fails if the link is down or has no carrier.
    pub async fn check_carrier(&self) -> Result<(), FloatingError> {
        if self.handle.is_running(&self.link.name).await? { Ok(()) } else { Err(FloatingError::NoLink) }
    }

    /// Fails if another machine on the link has the address (RFC 5227, 2.1).
    pub async fn check_unused(&self) -> Result<(), FloatingError> {
        let (socket, mut owner) = (self.send_arp(Ipv4Addr::UNSPECIFIED)?, None);
        let is_owner = |frame: &[u8]| {
            let sender = frame.get(22..32).and_then(<[u8]>::split_first_chunk);
            owner = sender.filter(|(_, address)| *address == self.address.octets()).map(|(mac, _)| Mac(*mac));
            owner.is_some()
        };
        tokio::time::timeout(ARP_TIMEOUT, socket.receive(is_owner)).await.unwrap_or(Ok(()))?;
        owner.map_or(Ok(()), |mac| Err(FloatingError::InUse(mac)))
    }

    /// Adds the address, or replaces its lifetime.
    pub async fn renew(&self, seconds: u32) -> Result<(), FloatingError> {
        Ok(self.handle.lease_address(self.link.index, self.net(), LABEL, seconds).await?)
    }

    /// Updates the ARP caches of the other machines on the link (RFC 5227, 2.3).
    pub fn announce(&self) -> Result<(), FloatingError> {
        Ok(self.send_arp(self.address).map(drop)?)
    }

    /// Removes the address, if the link has it.
    pub async fn remove(&self) -> Result<(), FloatingError> {
        Ok(absent_is_fine(self.handle.delete_address(self.link.index, self.net()).await)?)
    }

    /// Without a subnet, it adds no route, and is not the source of the node's own connections.
    fn net(&self) -> IpNet {
        IpAddr::from(self.address).into()
    }

    fn send_arp(&self, sender: Ipv4Addr) -> io::Result<FrameSocket> {
        /// The type of the frame, and the header of a request for IPv4 over Ethernet.
        const REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
        let socket = FrameSocket::for_arp(self.link.index)?;
        if let Some(Mac(mac)) = self.link.mac {
            let (sender, target) = (sender.octets(), self.address.octets());
            socket.send(&[&[0xff; 6][..], &mac, &REQUEST, &mac, &sender, &[0; 6], &target].concat())?;
        }
        Ok(socket)
    }
}
