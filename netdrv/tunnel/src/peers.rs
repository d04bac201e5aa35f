//! The other nodes, indexed by address, by public key, and by the receiver index of their packets.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn};
use boringtun::x25519::{PublicKey, StaticSecret};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::settings::{Own, Peer};

/// Handshakes per second that are answered without a cookie, which proves the sender's address. `boringtun` counts each
/// handshake twice: when it verifies the checksum, and when it processes the message.
const HANDSHAKES_PER_SECOND: u64 = 2 * 100;

/// Another node.
pub(crate) struct Remote {
    /// Its address inside the tunnel. Packets with another source address are dropped.
    pub(crate) address: IpAddr,
    /// Destination of its encrypted packets.
    pub(crate) endpoint: SocketAddr,
    tunnel: Mutex<Tunn>,
}

impl Remote {
    pub(crate) fn tunnel(&self) -> MutexGuard<'_, Tunn> {
        self.tunnel.lock()
    }
}

#[derive(Default)]
struct Table {
    peers: HashMap<Peer, Arc<Remote>>,
    by_address: HashMap<IpAddr, Arc<Remote>>,
    by_key: HashMap<[u8; 32], Arc<Remote>>,
    by_index: HashMap<u32, Arc<Remote>>,
    last: u32,
}

/// All other nodes.
pub(crate) struct Peers {
    secret: StaticSecret,
    public: PublicKey,
    port: u16,
    pub(crate) limiter: Arc<RateLimiter>,
    table: RwLock<Table>,
}

impl Peers {
    pub(crate) fn new(own: &Own) -> Self {
        let secret = own.key.secret();
        let public = PublicKey::from(&secret);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_SECOND));
        Self { secret, public, port: own.port, limiter, table: RwLock::default() }
    }

    /// Sets the peers. Tunnels to unchanged peers are not interrupted.
    pub(crate) fn set(&self, wanted: &[Peer]) {
        let mut table = self.table.write();
        table.peers.retain(|peer, _| wanted.contains(peer));
        for peer in wanted {
            if !table.peers.contains_key(peer) {
                // Packets contain 24 bits of the index.
                table.last = (table.last + 1) & 0x00ff_ffff;
                let (index, key) = (table.last, PublicKey::from(peer.key));
                let limiter = Some(Arc::clone(&self.limiter));
                let tunnel = Tunn::new(self.secret.clone(), key, None, None, index, limiter);
                let endpoint = SocketAddr::from((peer.address, self.port));
                let remote = Arc::new(Remote { address: peer.address, endpoint, tunnel: Mutex::new(tunnel) });
                table.by_index.insert(index, Arc::clone(&remote));
                table.peers.insert(*peer, remote);
            }
        }
        let Table { peers, by_address, by_key, by_index, .. } = &mut *table;
        by_index.retain(|_, remote| peers.values().any(|known| Arc::ptr_eq(known, remote)));
        *by_address = peers.iter().map(|(peer, remote)| (peer.address, Arc::clone(remote))).collect();
        *by_key = peers.iter().map(|(peer, remote)| (peer.key, Arc::clone(remote))).collect();
    }

    fn table(&self) -> parking_lot::RwLockReadGuard<'_, Table> {
        self.table.read()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Remote>> {
        self.table().peers.values().cloned().collect()
    }

    pub(crate) fn at(&self, address: IpAddr) -> Option<Arc<Remote>> {
        self.table().by_address.get(&address).cloned()
    }

    /// The node that sent a packet.
    pub(crate) fn sender(&self, packet: Packet<'_>) -> Option<Arc<Remote>> {
        let index = match packet {
            Packet::HandshakeInit(packet) => {
                let found = parse_handshake_anon(&self.secret, &self.public, &packet).ok()?;
                return self.table().by_key.get(&found.peer_static_public).cloned();
            }
            Packet::HandshakeResponse(packet) => packet.receiver_idx,
            Packet::PacketCookieReply(packet) => packet.receiver_idx,
            Packet::PacketData(packet) => packet.receiver_idx,
        };
        self.table().by_index.get(&(index >> 8)).cloned()
    }
}
