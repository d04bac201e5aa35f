//! The other nodes, indexed by address, by public key, and by the receiver index of their packets.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn};
use boringtun::x25519::{self, StaticSecret};
use parking_lot::{Mutex, MutexGuard, RwLock};
use skep_net_paths::PublicKey;
use skep_net_paths::routes::{PeerChange, PeerRoute};

use crate::settings::Own;

/// Handshakes per second that are answered without a cookie, which proves the sender's address. `boringtun` counts each
/// handshake twice: when it verifies the checksum, and when it processes the message.
const HANDSHAKES_PER_SECOND: u64 = 2 * 100;

/// Where the encrypted packets of a node go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerEndpoint {
    pub(crate) remote: SocketAddr,
    /// The address of this machine to which the node has sent. Its NAT accepts answers only from there. `None`: the
    /// routes choose.
    pub(crate) local: Option<IpAddr>,
}

/// Another node.
pub(crate) struct Remote {
    pub(crate) key: PublicKey,
    endpoint: Mutex<Option<PeerEndpoint>>,
    tunnel: Mutex<Tunn>,
}

impl Remote {
    pub(crate) fn tunnel(&self) -> MutexGuard<'_, Tunn> {
        self.tunnel.lock()
    }

    /// `None`: it is behind NAT, and has not sent a packet yet.
    pub(crate) fn endpoint(&self) -> Option<PeerEndpoint> {
        *self.endpoint.lock()
    }

    /// Call only for a packet that was authenticated.
    pub(crate) fn seen_at(&self, endpoint: PeerEndpoint) {
        *self.endpoint.lock() = Some(endpoint);
    }
}

struct KnownPeer {
    remote: Arc<Remote>,
    index: u32,
    allowed: Vec<IpAddr>,
}

#[derive(Default)]
struct Table {
    by_key: HashMap<PublicKey, KnownPeer>,
    by_address: HashMap<IpAddr, Arc<Remote>>,
    by_index: HashMap<u32, Arc<Remote>>,
    last_index: u32,
}

impl Table {
    fn remove(&mut self, key: &PublicKey) {
        self.allow(key, &[]);
        if let Some(entry) = self.by_key.remove(key) {
            self.by_index.remove(&entry.index);
        }
    }

    /// Replaces the addresses of a node. Another node may already have taken one of its former addresses.
    fn allow(&mut self, key: &PublicKey, allowed: &[IpAddr]) {
        let Some(entry) = self.by_key.get_mut(key) else { return };
        for former in std::mem::replace(&mut entry.allowed, allowed.to_vec()) {
            if self.by_address.get(&former).is_some_and(|owner| owner.key == *key) {
                self.by_address.remove(&former);
            }
        }
        self.by_address.extend(allowed.iter().map(|address| (*address, Arc::clone(&entry.remote))));
    }

    /// An index that no node has. Packets contain 24 bits of it.
    fn unused_index(&mut self) -> u32 {
        loop {
            self.last_index = (self.last_index + 1) & 0x00ff_ffff;
            if !self.by_index.contains_key(&self.last_index) {
                return self.last_index;
            }
        }
    }
}

/// All other nodes.
pub(crate) struct Peers {
    secret: StaticSecret,
    public: x25519::PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
    table: RwLock<Table>,
}

impl Peers {
    pub(crate) fn new(own: &Own) -> Self {
        let secret = own.key.secret();
        let public = x25519::PublicKey::from(&secret);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_SECOND));
        Self { secret, public, limiter, table: RwLock::default() }
    }

    /// Changes one node. Returns it if it is new.
    pub(crate) fn apply(&self, key: &PublicKey, change: &PeerChange) -> Option<Arc<Remote>> {
        match change {
            PeerChange::Remove => self.table.write().remove(key),
            PeerChange::Allow(allowed) => self.table.write().allow(key, allowed),
            PeerChange::Create(route) => return Some(self.create(key, route)),
        }
        None
    }

    fn create(&self, key: &PublicKey, route: &PeerRoute) -> Arc<Remote> {
        let index = self.table.write().unused_index();
        // This computes a key, so packets of other nodes must not wait for it.
        let tunnel = Tunn::new(self.secret.clone(), (*key).into(), None, None, index, Some(Arc::clone(&self.limiter)));
        let endpoint = route.endpoint.map(|remote| PeerEndpoint { remote, local: None });
        let remote = Arc::new(Remote { key: *key, endpoint: Mutex::new(endpoint), tunnel: Mutex::new(tunnel) });
        let mut table = self.table.write();
        table.remove(key);
        table.by_index.insert(index, Arc::clone(&remote));
        table.by_key.insert(*key, KnownPeer { remote: Arc::clone(&remote), index, allowed: Vec::new() });
        table.allow(key, &route.allowed);
        remote
    }

    pub(crate) fn all(&self) -> Vec<Arc<Remote>> {
        self.table.read().by_index.values().cloned().collect()
    }

    /// The node that carries the packets of an address inside the tunnel.
    pub(crate) fn at(&self, address: IpAddr) -> Option<Arc<Remote>> {
        self.table.read().by_address.get(&address).cloned()
    }

    /// Whether a node may send packets with this source address.
    pub(crate) fn allows(&self, sender: &Remote, source: IpAddr) -> bool {
        self.table.read().by_address.get(&source).is_some_and(|owner| owner.key == sender.key)
    }

    /// The node that sent a packet.
    pub(crate) fn sender(&self, packet: Packet<'_>) -> Option<Arc<Remote>> {
        let index = match packet {
            Packet::HandshakeInit(packet) => {
                let found = parse_handshake_anon(&self.secret, &self.public, &packet).ok()?;
                return self.table.read().by_key.get(&found.peer_static_public).map(|entry| Arc::clone(&entry.remote));
            }
            Packet::HandshakeResponse(packet) => packet.receiver_idx,
            Packet::PacketCookieReply(packet) => packet.receiver_idx,
            Packet::PacketData(packet) => packet.receiver_idx,
        };
        self.table.read().by_index.get(&(index >> 8)).cloned()
    }
}
