//! The current identity of a running node. A new certificate applies to new connections only. A new root certificate
//! also closes the connections of nodes that it does not accept.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_proto::id::OwnedNodeId;
use skep_worker::netdrv::TunnelSockets;
use tokio::sync::{Notify, watch};

use super::{Clock, Error, Identity};
use crate::data_dir::seal::Seal;

/// Holds the current identity and replaces it, in memory and on disk. Clones share the identity.
#[derive(Debug, Clone)]
pub struct Holder(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    clock: Clock,
    current: watch::Sender<Arc<Identity>>,
    /// The ids of the nodes that were removed from the swarm.
    removed: watch::Sender<BTreeSet<OwnedNodeId>>,
    wake: Notify,
    seal: Seal,
    /// Held while the files are written.
    writing: Mutex<()>,
    /// See [`Holder::set_detour`].
    detour: Mutex<Option<(String, String)>>,
    tunnel: Mutex<TunnelSockets>,
}

impl Holder {
    /// Holds `identity`, which the caller has stored in `dir`. Later identities are written there.
    pub fn new(dir: PathBuf, identity: Identity, clock: Clock) -> Self {
        let current = watch::Sender::new(Arc::new(identity));
        let (seal, writing, detour) = (Seal::default(), Mutex::default(), Mutex::default());
        Self(Arc::new(Inner {
            dir,
            clock,
            current,
            removed: watch::Sender::default(),
            wake: Notify::new(),
            seal,
            writing,
            detour,
            tunnel: Mutex::default(),
        }))
    }

    /// The current identity.
    pub fn current(&self) -> Arc<Identity> {
        Arc::clone(&self.0.current.borrow())
    }

    /// Subscribes to changes of the identity.
    pub fn watch(&self) -> watch::Receiver<Arc<Identity>> {
        self.0.current.subscribe()
    }

    /// Sets the ids of the nodes that were removed from the swarm. Their open connections are closed.
    pub(crate) fn set_removed_nodes(&self, ids: BTreeSet<OwnedNodeId>) {
        self.0.removed.send_replace(ids);
    }

    pub(super) fn removed_nodes(&self) -> watch::Receiver<BTreeSet<OwnedNodeId>> {
        self.0.removed.subscribe()
    }

    /// Writes a new identity of this node to disk, then makes it the current one. Blocks while it writes.
    ///
    /// # Errors
    /// The identity belongs to another node or cluster, or can't be written. The old identity then stays current.
    pub fn replace(&self, identity: Identity) -> Result<(), Error> {
        let _guard = self.0.writing.lock();
        let current = self.current();
        let (new, old) = (&identity.subject, &current.subject);
        if new.node_id != old.node_id || new.cluster_id != old.cluster_id {
            let (new_node_id, new_cluster_id) = (new.node_id.clone(), new.cluster_id.clone());
            return Err(Error::OtherNode { node_id: old.node_id.clone(), new_node_id, new_cluster_id });
        }
        identity.save_sealed(&self.0.dir, &self.0.seal)?;
        self.0.current.send_replace(Arc::new(identity));
        Ok(())
    }

    /// Lets the servers and connections that start afterwards use the node's tunnel.
    pub(crate) fn set_tunnel(&self, tunnel: TunnelSockets) {
        *self.0.tunnel.lock() = tunnel;
    }

    pub(crate) fn tunnel(&self) -> TunnelSockets {
        self.0.tunnel.lock().clone()
    }

    /// Sets the advertised address of this node's manager and the one to connect to instead, if the machine does not
    /// have the first one: behind NAT, a machine often can't reach itself there.
    pub(crate) fn set_detour(&self, detour: Option<(String, String)>) {
        *self.0.detour.lock() = detour;
    }

    /// Where to connect for the manager with this address.
    pub(crate) fn detour(&self, address: &str) -> String {
        let detour = self.0.detour.lock();
        detour.as_ref().filter(|(own, _)| own == address).map_or(address, |(_, listen)| listen).to_owned()
    }

    /// Encrypts the private key on disk if autolock is on.
    pub(crate) fn seal(&self) -> &Seal {
        &self.0.seal
    }

    /// Writes the identity to disk again, after a change of [`Holder::seal`].
    pub(crate) fn save_again(&self) -> Result<(), Error> {
        let _guard = self.0.writing.lock();
        self.current().save_sealed(&self.0.dir, &self.0.seal)
    }

    /// Requests a new certificate at once, for example after a change of the role.
    pub fn renew_now(&self) {
        self.0.wake.notify_one();
    }

    /// The clock for the validity of certificates.
    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Waits for the next call of [`Holder::renew_now`].
    pub(super) async fn renewal_requested(&self) {
        self.0.wake.notified().await;
    }
}
