//! Decides which sandboxes a round plans, and assigns their gateway addresses.
//!
//! The addresses that an earlier daemon assigned are only known from the sandboxes themselves. Until all of them were
//! read, no new address is assigned, and the node's namespace is not changed, because that could disconnect a sandbox.
//! A sandbox that can't be read before the deadline loses its link to the gateway bridge, and its address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use skep_net_plan::{NamespaceId, ObservedState};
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
