//! Configures WireGuard in the kernel. Packets do not pass through this process.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use genetlink::GenetlinkHandle;
use genetlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use rtnetlink::{LinkUnspec, LinkWireguard};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl;
use skep_net_paths::PublicKey;
use skep_net_paths::routes::{Changes, PeerChange};
use tokio_util::task::AbortOnDropHandle;

use crate::device::{self, LINK};
use crate::endpoints::Endpoints;
use crate::settings::Own;

/// Maximum number of peers in one netlink message, whose size is limited.
const PEERS_PER_MESSAGE: usize = 100;

/// The WireGuard link of this node.
pub(crate) struct Kernel {
    namespace: Namespace,
    netlink: GenetlinkHandle,
    _connection: AbortOnDropHandle<()>,
}

impl Kernel {
    /// Creates the link in the tunnel's namespace. Its encrypted packets use the namespace of this process.
    ///
    /// # Errors
    /// The kernel has no WireGuard, or it refuses the configuration.
    pub(crate) async fn start(namespace: &Namespace, own: &Own) -> Result<Self> {
        let runtime = tokio::runtime::Handle::current();
        let opened = namespace.run(|| {
            let _context = runtime.enter();
            genetlink::new_connection()
        })?;
        let (connection, netlink, _) = opened.context("failed to open the netlink socket for WireGuard")?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let kernel = Self { namespace: namespace.clone(), netlink, _connection };
        // The link of an earlier process that was killed still exists.
        kernel.remove().await?;
        let link = LinkWireguard::new(LINK).setns_by_fd(namespace.as_fd().as_raw_fd()).build();
        rtnl::connect(None, async |handle| {
            handle.link().add(link).execute().await.context("failed to add the WireGuard link")
        })
        .await?;
        let started = async {
            let key = WireguardAttribute::PrivateKey(own.key.secret().to_bytes());
            kernel.request(WireguardCmd::SetDevice, vec![key, WireguardAttribute::ListenPort(own.port)]).await?;
            device::configure_link(namespace, LinkUnspec::new_with_name(LINK), own).await
        };
        if let Err(error) = started.await {
            kernel.remove().await?;
            return Err(error);
        }
        Ok(kernel)
    }

    pub(crate) async fn apply(&self, changes: &Changes) -> Result<()> {
        let messages: Vec<WireguardPeer> = changes.iter().flat_map(|(key, change)| messages(key, change)).collect();
        for peers in messages.chunks(PEERS_PER_MESSAGE) {
            self.request(WireguardCmd::SetDevice, vec![WireguardAttribute::Peers(peers.to_vec())]).await?;
        }
        Ok(())
    }

    pub(crate) async fn endpoints(&self) -> Result<Endpoints> {
        let mut endpoints = Endpoints::new();
        for attribute in self.request(WireguardCmd::GetDevice, Vec::new()).await? {
            if let WireguardAttribute::Peers(peers) = attribute {
                endpoints.extend(peers.iter().filter_map(endpoint_of));
            }
        }
        Ok(endpoints)
    }

    /// Removes the link.
    pub(crate) async fn remove(&self) -> Result<()> {
        Ok(rtnl::connect(Some(&self.namespace), async |handle| rtnl::remove_link(handle, LINK).await).await?)
    }

    /// Returns the attributes of all answers.
    async fn request(
        &self,
        cmd: WireguardCmd,
        mut attributes: Vec<WireguardAttribute>,
    ) -> Result<Vec<WireguardAttribute>> {
        attributes.insert(0, WireguardAttribute::IfName(LINK.to_owned()));
        let flags = NLM_F_REQUEST | if cmd == WireguardCmd::GetDevice { NLM_F_DUMP } else { NLM_F_ACK };
        let mut message = NetlinkMessage::from(GenlMessage::from_payload(WireguardMessage { cmd, attributes }));
        message.header.flags = flags;
        let mut netlink = self.netlink.clone();
        let mut answers = netlink.request(message).await.context("the kernel does not support WireGuard")?;
        let mut found = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer?.payload {
                NetlinkPayload::InnerMessage(answer) => found.extend(answer.payload.attributes),
                NetlinkPayload::Error(error) if error.code.is_some() => {
                    bail!("the kernel refuses the WireGuard configuration: {}", error.to_io());
                }
                _ => {}
            }
        }
        Ok(found)
    }
}

fn messages(key: &PublicKey, change: &PeerChange) -> Vec<WireguardPeer> {
    use WireguardPeerAttribute::{Endpoint, Flags, PersistentKeepalive};
    let message = |mut attributes: Vec<WireguardPeerAttribute>| {
        attributes.insert(0, WireguardPeerAttribute::PublicKey(*key));
        WireguardPeer(attributes)
    };
    let remove = message(vec![Flags(WireguardPeerFlags::RemoveMe)]);
    match change {
        PeerChange::Remove => vec![remove],
        PeerChange::Allow(allowed) => vec![message(vec![Flags(WireguardPeerFlags::ReplaceAllowedIps), allow(allowed)])],
        PeerChange::Create(route) => {
            // A keepalive starts a handshake at once. The peer may still use a session of the previous link, and would
            // notice that only after 15 seconds.
            let handshake = route.endpoint.into_iter().flat_map(|at| [Endpoint(at), PersistentKeepalive(1)]);
            let create = message(handshake.chain([allow(&route.allowed)]).collect());
            vec![remove, create, message(vec![PersistentKeepalive(0)])]
        }
    }
}

fn allow(addresses: &[IpAddr]) -> WireguardPeerAttribute {
    let single = |address: &IpAddr| {
        let (family, bits) = match address {
            IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
            IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
        };
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(family),
            WireguardAllowedIpAttr::IpAddr(*address),
            WireguardAllowedIpAttr::Cidr(bits),
        ])
    };
    WireguardPeerAttribute::AllowedIps(addresses.iter().map(single).collect())
}

fn endpoint_of(peer: &WireguardPeer) -> Option<(PublicKey, SocketAddr)> {
    let (mut key, mut endpoint) = (None, None);
    for attribute in &peer.0 {
        match attribute {
            WireguardPeerAttribute::PublicKey(found) => key = Some(*found),
            WireguardPeerAttribute::Endpoint(found) => endpoint = Some(*found),
            _ => {}
        }
    }
    key.zip(endpoint)
}
