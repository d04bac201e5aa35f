//! Opens, closes and removes the namespaces of sandboxes and balancers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::{Config as Names, Family, NamespaceId, ObservedState};
use tokio::task::spawn_blocking;

use super::{Reconciler, without};
use crate::apply::Failure;
use crate::bridges;
use crate::error::{Error, Result};
use crate::open_namespace::OpenNamespace;
use crate::pins::{self, Opened};

impl Reconciler {
    /// Opens the pinned namespaces, creates missing balancers, removes unused balancers, and forgets closed sandboxes.
    pub(super) async fn open_namespaces(&mut self) -> Result<Vec<Failure>> {
        let mut failures = Vec::new();
        let pins = self.sandboxes.pins.clone();
        let (sandboxes, balancers) =
            spawn_blocking(move || Ok::<_, Error>((pins.open_sandboxes()?, pins.open_balancers()?))).await??;
        let known = self.desired.generation > 0;
        let desired = self.desired.clone();
        let overlays: BTreeSet<&String> =
            desired.networks.iter().filter(|(_, network)| network.overlay().is_some()).map(|(id, _)| id).collect();
        for id in balancers.iter().filter(|id| known && !overlays.contains(id)) {
            let namespace = NamespaceId::Balancer(id.clone());
            let netns = self.open_namespaces.remove(&namespace);
            self.forget(&namespace);
            let removed = pins::remove(self.sandboxes.pins.balancer(id)?, netns).await;
            // The kernel also removed the other ends of its veth devices.
            self.open_namespaces.values_mut().for_each(OpenNamespace::forget);
            tracing::info!(network.id = %id, "balancer removed");
            failures.extend(removed.err().map(|error| Failure::of(namespace, error)));
        }
        let open: BTreeSet<String> = sandboxes.into_iter().collect();
        let closed: Vec<_> = self
            .open_namespaces
            .keys()
            .filter(|p| matches!(p, NamespaceId::Sandbox(id) if !open.contains(id)))
            .cloned()
            .collect();
        for namespace in closed {
            self.forget(&namespace);
        }
        self.addresses.leases.retain(|id| open.contains(id));
        self.addresses.unread_sandboxes.retain(|id| open.contains(id));
        let wanted = open.iter().map(|id| (NamespaceId::Sandbox(id.clone()), self.sandboxes.pins.sandbox(id))).chain(
            overlays.into_iter().map(|id| (NamespaceId::Balancer(id.clone()), self.sandboxes.pins.balancer(id))),
        );
        for (namespace, path) in
            wanted.filter(|(namespace, _)| known || matches!(namespace, NamespaceId::Sandbox(_))).collect::<Vec<_>>()
        {
            if let Err(error) = self.open(&namespace, path).await {
                failures.push(Failure::of(namespace, error));
            }
        }
        Ok(failures)
    }

    async fn open(&mut self, namespace: &NamespaceId, path: Result<PathBuf>) -> Result<()> {
        let path = path?;
        if self.open_namespaces.contains_key(namespace) {
            return Ok(());
        }
        let netns = match namespace {
            // `open_sandbox` creates the namespace and passes it to the loop.
            NamespaceId::Sandbox(id) if self.sandboxes.opening.contains(id) => return Ok(()),
            NamespaceId::Sandbox(id) => match spawn_blocking(move || Namespace::open(&path)).await? {
                Ok(namespace) => OpenNamespace::open(namespace)?,
                Err(ns::Error::NotFound(_) | ns::Error::NotANamespace(_)) => {
                    self.addresses.unread_sandboxes.forget(id);
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            },
            _ => {
                let opened = pins::open_or_create(path).await?;
                self.insert(namespace, opened);
                return Ok(());
            }
        };
        self.open_namespaces.insert(namespace.clone(), netns);
        Ok(())
    }

    /// Receives a sandbox from `open_sandbox`.
    pub(crate) fn receive_sandbox(&mut self, id: &str, opened: Opened) {
        self.insert(&NamespaceId::Sandbox(id.to_owned()), opened);
    }

    fn insert(&mut self, namespace: &NamespaceId, opened: Opened) {
        if self.open_namespaces.contains_key(namespace) {
            return;
        }
        self.open_namespaces.insert(namespace.clone(), opened.netns);
        if opened.made {
            if let NamespaceId::Sandbox(id) = namespace {
                self.addresses.unread_sandboxes.forget(id);
            }
            self.cached.insert(namespace.clone(), Arc::new(ObservedState::default()));
        }
    }

    fn forget(&mut self, namespace: &NamespaceId) {
        self.open_namespaces.remove(namespace);
        self.cached.remove(namespace);
        self.verification.watches.forget(namespace);
        self.verification.notified.remove(namespace);
        if let NamespaceId::Balancer(network) = namespace {
            self.addresses.slots = without(&self.addresses.slots, |key| key.network == *network);
        }
    }

    /// Closes a sandbox. When this returns, its links and namespace are removed. The next round closes its resolver.
    pub(crate) async fn close(&mut self, id: &str) -> Result<()> {
        let path = self.sandboxes.pins.sandbox(id)?;
        let namespace = NamespaceId::Sandbox(id.to_owned());
        let netns = self.open_namespaces.remove(&namespace);
        self.forget(&namespace);
        // Earlier notifications are not caused by this removal.
        self.collect_notifications();
        let removed = pins::remove(path, netns).await;
        // The kernel also removes the other ends of its veth devices. Notifications about that are ignored.
        let attached = self.desired.attachments.get(id);
        let networks = attached.iter().flat_map(|sandbox| sandbox.networks.keys());
        let ports = networks.map(|network| self.planner.config().bridge_port(id, network));
        let ends: Vec<_> = ports.chain([self.planner.config().gateway_link(id), Names::port_link(id)]).collect();
        self.open_namespaces.values_mut().for_each(|netns| ends.iter().for_each(|end| netns.forget_link(end)));
        let own = |namespace: &NamespaceId| match namespace {
            NamespaceId::Host => true,
            NamespaceId::Balancer(network) => attached.is_some_and(|sandbox| sandbox.networks.contains_key(network)),
            NamespaceId::Sandbox(_) | NamespaceId::Tunnel => false,
        };
        let notified = self.verification.watches.collect();
        self.verification.notified.extend(notified.into_iter().filter(|namespace| !own(namespace)));
        removed
    }

    /// Removes everything that a driver created on this node.
    pub(crate) async fn teardown(mut self) -> Result<()> {
        let mut first = None;
        let mut keep = |result: Result<()>| {
            if let Err(error) = result {
                tracing::error!(%error, "teardown step failed");
                first.get_or_insert(error);
            }
        };
        keep(self.stop_processes().await);
        for id in self.sandboxes.pins.open_sandboxes()? {
            keep(self.close(&id).await);
        }
        for id in self.sandboxes.pins.open_balancers()? {
            self.forget(&NamespaceId::Balancer(id.clone()));
            keep(pins::remove(self.sandboxes.pins.balancer(&id)?, None).await);
        }
        self.desired = Arc::default();
        keep(self.open_tunnel().await);
        keep(self.clear_node().await);
        self.sandboxes.pins.discard();
        first.map_or(Ok(()), Err)
    }

    /// Removes Skep's links and tables from the node's namespace.
    async fn clear_node(&mut self) -> Result<()> {
        let Some(node) = self.open_namespaces.get_mut(&NamespaceId::Host) else { return Ok(()) };
        let config = self.planner.config();
        for link in node.links().await?.iter().filter(|link| config.owns(&link.name) || bridges::is_ours(link)) {
            skep_net_kernel::link::absent_is_fine(node.link.delete_link(link.index).await)?;
        }
        let tables = node.with_nft(|socket| socket.tables()).await?;
        for family in [Family::Ip, Family::Ip6, Family::Bridge] {
            let table = skep_net_plan::table_id(family);
            if tables.iter().any(|found| found.table == table) {
                let mut batch = skep_net_kernel::nft::Batch::new();
                batch.remove_table(&table);
                node.commit(batch).await?;
            }
        }
        Ok(())
    }
}
