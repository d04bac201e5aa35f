//! Decides which sandboxes a round plans, and assigns their gateway addresses.
//!
//! The addresses that an earlier daemon assigned may be known only from the sandboxes themselves. Until all were
//! read, no new address is assigned, and the node's namespace is not changed, because that could disconnect a sandbox.
//! A sandbox that can't be read before the deadline loses its link to the gateway bridge, and its address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use skep_net_plan::{NamespaceId, ObservedState, allocated_at};
use tokio::time::Instant;

use super::Reconciler;
use crate::apply::Failure;
use crate::error::{Error, Result};

/// How long unreadable sandboxes delay the others.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sandboxes of an earlier daemon that were not read yet.
#[derive(Debug)]
pub(super) struct UnreadSandboxes {
    ids: BTreeSet<String>,
    /// The deadline; `None`: no sandbox has been delayed yet.
    until: Option<Instant>,
}

impl UnreadSandboxes {
    pub(super) fn new(found: Vec<String>) -> Self {
        Self { ids: found.into_iter().collect(), until: None }
    }

    /// The sandbox was read or created, or its namespace doesn't exist.
    pub(super) fn forget(&mut self, id: &str) {
        self.ids.remove(id);
    }

    /// Removes all other sandboxes from the list.
    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.ids.retain(|id| keep(id));
    }

    /// The sandboxes that must be read before others get addresses. Empty after the deadline.
    fn pending(&mut self, wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let found: Vec<_> = self.ids.iter().filter(|id| wanted(id)).cloned().collect();
        let late = !found.is_empty() && {
            let now = Instant::now();
            *self.until.get_or_insert(now + UNREADABLE_TIMEOUT) <= now
        };
        if late { Vec::new() } else { found }
    }
}

impl Reconciler {
    /// Takes over the gateway addresses that an earlier daemon assigned. A container can give itself the address of
    /// another one, so its own addresses count only if the node's table has none for it.
    pub(super) fn adopt_leases(&mut self, observed: &BTreeMap<NamespaceId, Arc<ObservedState>>) {
        let (node, mut claimed) = (observed.get(&NamespaceId::Host), Vec::new());
        for (namespace, found) in observed.iter().filter(|(namespace, _)| !self.cached.contains_key(namespace)) {
            let NamespaceId::Sandbox(id) = namespace else { continue };
            match node.and_then(|node| allocated_at(node, &self.planner.config().gateway_link(id))) {
                Some(address) => self.addresses.leases.adopt(id, address),
                None => claimed.extend(found.addresses.iter().map(|(_, address)| (id, address.addr()))),
            }
        }
        for (id, address) in claimed {
            if let IpAddr::V4(address) = address {
                self.addresses.leases.adopt(id, address);
            }
        }
    }

    /// The open sandboxes with their gateway addresses, and whether the node's namespace may be changed.
    pub(super) fn lease(
        &mut self,
        observed: &BTreeMap<NamespaceId, Arc<ObservedState>>,
        failures: &mut Vec<Failure>,
    ) -> (BTreeMap<String, Option<Ipv4Addr>>, bool) {
        let desired = self.desired.clone();
        let wants = |id: &str| desired.attachments.get(id).is_some_and(|s| s.gateway);
        let pending = self.addresses.unread_sandboxes.pending(wants);
        if !pending.is_empty() {
            let error = Error::UnreadSandboxes(pending.join(", "));
            failures.push(Failure::of(NamespaceId::Host, error));
        }
        let open = self.open_namespaces.keys().filter_map(|namespace| match namespace {
            NamespaceId::Sandbox(id) => Some(id.clone()),
            _ => None,
        });
        let mut given = BTreeMap::new();
        // An unreadable sandbox still exists, so it is part of the plan.
        for id in open.chain(self.addresses.unread_sandboxes.ids.iter().cloned()).collect::<BTreeSet<_>>() {
            let namespace = NamespaceId::Sandbox(id.clone());
            let held = self.addresses.leases.held(&id);
            let new = wants(&id) && held.is_none() && observed.contains_key(&namespace);
            let lease: Result<_> = match new {
                true if pending.is_empty() => self.addresses.leases.lease(&id).map(Some),
                true => Err(Error::UnreadSandboxes(pending.join(", "))),
                false => Ok(held.filter(|_| wants(&id))),
            };
            let lease = lease.unwrap_or_else(|error| {
                failures.push(Failure::of(namespace, error));
                None
            });
            given.insert(id, lease);
        }
        (given, pending.is_empty())
    }
}
