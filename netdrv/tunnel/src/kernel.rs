//! Configures WireGuard in the kernel. Packets do not pass through this process.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use rtnetlink::{LinkUnspec, LinkWireguard};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl;
use tokio_util::task::AbortOnDropHandle;

use crate::device::{self, LINK};
use crate::settings::{Own, Peer};

/// The WireGuard link of this node, with the peers that are configured on it.
pub(crate) struct Kernel {
    namespace: Namespace,
    port: u16,
    peers: Vec<Peer>,
}

impl Kernel {
    /// Creates the link in the tunnel's namespace. Its encrypted packets use the namespace of this process.
    ///
    /// # Errors
    /// The kernel has no WireGuard, or it refuses the configuration.
    pub(crate) async fn start(namespace: &Path, own: &Own) -> Result<Self> {
        let kernel = Self { namespace: Namespace::open(namespace)?, port: own.port, peers: Vec::new() };
        // The link of an earlier process that was killed still exists.
        kernel.remove().await?;
        let link = LinkWireguard::new(LINK).setns_by_fd(kernel.namespace.as_fd().as_raw_fd()).build();
        rtnl::connect(None, async |handle| handle.link().add(link).execute().await.context("add the WireGuard link"))
            .await?;
        let started = async {
            let key = WireguardAttribute::PrivateKey(own.key.secret().to_bytes());
            kernel.change(vec![key, WireguardAttribute::ListenPort(own.port)]).await?;
            device::configure_link(&kernel.namespace, LinkUnspec::new_with_name(LINK), own).await
        };
        if let Err(error) = started.await {
            kernel.remove().await?;
            return Err(error);
        }
        Ok(kernel)
    }

    /// Sets the peers. Tunnels to peers that did not change are not interrupted.
    pub(crate) async fn set(&mut self, wanted: &[Peer]) -> Result<()> {
        let removed = self.peers.iter().filter(|peer| !wanted.contains(peer)).map(|peer| {
            let remove = WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
            WireguardPeer(vec![WireguardPeerAttribute::PublicKey(peer.key), remove])
        });
        let new =
            wanted.iter().filter(|peer| !self.peers.contains(peer)).flat_map(|peer| peer_messages(peer, self.port));
        let changes: Vec<WireguardPeer> = removed.chain(new).collect();
        // The size of a netlink message is limited.
        for peers in changes.chunks(PEERS_PER_MESSAGE) {
            self.change(vec![WireguardAttribute::Peers(peers.to_vec())]).await?;
        }
        self.peers = wanted.to_vec();
        Ok(())
    }

    /// Removes the link.
    pub(crate) async fn remove(&self) -> Result<()> {
        Ok(rtnl::connect(Some(&self.namespace), async |handle| rtnl::remove_link(handle, LINK).await).await?)
    }

    async fn change(&self, mut attributes: Vec<WireguardAttribute>) -> Result<()> {
        attributes.insert(0, WireguardAttribute::IfName(LINK.to_owned()));
        let runtime = tokio::runtime::Handle::current();
        let opened = self.namespace.run(|| {
            let _context = runtime.enter();
            genetlink::new_connection()
        })?;
        let (connection, mut handle, _) = opened.context("open the netlink socket for WireGuard")?;
        let _served = AbortOnDropHandle::new(tokio::spawn(connection));
        let message = GenlMessage::from_payload(WireguardMessage { cmd: WireguardCmd::SetDevice, attributes });
        let mut message = NetlinkMessage::from(message);
        message.header.flags = NLM_F_REQUEST | NLM_F_ACK;
        let mut answers = handle.request(message).await.context("the kernel does not support WireGuard")?;
        while let Some(answer) = answers.next().await {
            if let NetlinkPayload::Error(error) = answer?.payload
                && error.code.is_some()
            {
                bail!("the kernel refuses the WireGuard configuration: {}", error.to_io());
            }
        }
        Ok(())
    }
}

/// Maximum number of peers in one netlink message.
const PEERS_PER_MESSAGE: usize = 100;

/// Adds a peer, whose only allowed source address is its own, and starts a handshake with it. The peer may still use a
/// session of the previous link, and would notice that only after 15 seconds.
fn peer_messages(peer: &Peer, port: u16) -> [WireguardPeer; 2] {
    let (family, bits) = match peer.address {
        IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
        IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
    };
    let own = WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(family),
        WireguardAllowedIpAttr::IpAddr(peer.address),
        WireguardAllowedIpAttr::Cidr(bits),
    ]);
    // The kernel sends the first keepalive at once. Further ones are not needed.
    let added = WireguardPeer(vec![
        WireguardPeerAttribute::PublicKey(peer.key),
        WireguardPeerAttribute::Endpoint(SocketAddr::new(peer.address, port)),
        WireguardPeerAttribute::AllowedIps(vec![own]),
        WireguardPeerAttribute::PersistentKeepalive(1),
    ]);
    [
        added,
        WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(peer.key),
            WireguardPeerAttribute::PersistentKeepalive(0),
        ]),
    ]
}
