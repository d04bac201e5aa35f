//! One round of the reconcile loop: read the desired state, compare it with the namespaces, and apply the difference.
//!
//! After a change, a round compares with the cached state of the last round. A resync reads the kernel. If a step
//! failed in a namespace, its cached state is dropped, so the next round reads it. There is no separate start-up:
//! without cached state, the first round reads what an earlier daemon left, and changes only what differs.

mod encryption;
mod flushes;
mod leases;
mod namespaces;
mod processes;
mod resync;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use skep_net_kernel::ns::Namespace;
use skep_net_plan::{
    Config as Names, Desired, Encapsulation, Facts, FrontendKey, Link, LinkKind, NamespaceId, Network, NodePlan,
    ObservedState, Op, Planner, Slots, Step, diff,
};

use flushes::Flushes;
use leases::UnreadSandboxes;
pub(crate) use resync::Resync;
use resync::UnderlayLink;

use crate::apply::{self, Failure, OpenNamespaces};
use crate::error::Result;
use crate::gateway::Leases;
use crate::open_namespace::OpenNamespace;
use crate::paths::{self, NarrowPaths};
use crate::pins::{Opening, Pins};
use crate::status::{SandboxState, Status};
use crate::tunnel::Tunnel;
use crate::vlan;
use crate::watches::Watches;

/// The state of the reconcile loop.
pub(crate) struct Reconciler {
    sandboxes: Sandboxes,
    pub(crate) open_namespaces: OpenNamespaces,
    pub(crate) tunnel: Option<Tunnel>,
    /// The state of each namespace after the last round. Shares memory with the plan.
    cached: BTreeMap<NamespaceId, Arc<ObservedState>>,
    planner: Planner,
    addresses: NodeAddresses,
    pub(crate) resolver: skep_resolver::Client,
    pub(crate) proxy: skep_resolver::Client,
    kernel: KernelFacts,
    flushes: Flushes,
    verification: Verification,
    pub(crate) desired: Arc<Desired>,
    status: Status,
}

/// Where the sandboxes' namespaces are pinned, and which are being opened.
struct Sandboxes {
    pins: Pins,
    opening: Opening,
}

/// Addresses that the loop assigns.
struct NodeAddresses {
    slots: Slots,
    leases: Leases,
    unread_sandboxes: UnreadSandboxes,
}

/// The node's properties, as the last round read them.
#[derive(Default)]
struct KernelFacts {
    /// The link that carries the data path.
    underlay: Option<UnderlayLink>,
    /// Whether bridged packets pass the node's IP hooks: see `Facts::bridged`.
    bridged: bool,
    /// See `Facts::router`.
    router: bool,
    /// See `Facts::routes_by_source`.
    routes_by_source: bool,
    /// See `Facts::ipv6_only`.
    ipv6_only: bool,
    /// See `Facts::tracks_vxlan`; `None`: not read yet.
    tracks_vxlan: Option<bool>,
    /// Paths to other nodes whose MTU is smaller than the underlay's.
    narrow_paths: NarrowPaths,
    /// Parent links of the networks for which VLAN links were kept; `None`: unused VLAN links were not removed yet.
    parents: Option<BTreeSet<String>>,
}

/// Which namespaces must be read again.
struct Verification {
    watches: Watches,
    /// The number of entries that the last round read from the kernel.
    read: usize,
    /// Namespaces for which the kernel reported changes by other programs.
    notified: BTreeSet<NamespaceId>,
    /// The last namespace of the previous scheduled resync. The next one continues after it.
    cursor: Option<NamespaceId>,
}

/// The result of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The kernel has the desired state.
    InSync,
    /// A step failed and must be repeated soon.
    Retry,
}

impl Reconciler {
    pub(crate) fn new(
        names: Names,
        pins: Pins,
        opening: Opening,
        node: Namespace,
        tunnel: Option<Tunnel>,
        [resolver, proxy]: [skep_resolver::Client; 2],
    ) -> Result<Self> {
        let open_namespaces = BTreeMap::from([(NamespaceId::Host, OpenNamespace::open(node)?)]);
        let desired = Arc::new(Desired::default());
        Ok(Self {
            planner: Planner::new(names),
            addresses: NodeAddresses {
                slots: Slots::new(),
                leases: Leases::new(desired.gateway),
                unread_sandboxes: UnreadSandboxes::new(pins.open_sandboxes()?),
            },
            sandboxes: Sandboxes { pins, opening },
            open_namespaces,
            tunnel,
            cached: BTreeMap::new(),
            resolver,
            proxy,
            kernel: KernelFacts::default(),
            flushes: Flushes::default(),
            verification: Verification { watches: Watches::new(), read: 0, notified: BTreeSet::new(), cursor: None },
            desired,
            status: Status::default(),
        })
    }

    pub(crate) fn status(&self) -> &Status {
        &self.status
    }

    /// Waits until the kernel reports changes. Then call [`Reconciler::collect_notifications`].
    pub(crate) async fn notified(&self) {
        self.verification.watches.notified().await;
    }

    /// Reads the pending notifications.
    pub(crate) fn collect_notifications(&mut self) {
        let notified = self.verification.watches.collect();
        self.verification.notified.extend(notified);
    }

    /// The number of entries that the last round read from the kernel.
    pub(crate) fn entries_read(&self) -> usize {
        self.verification.read
    }

    /// Whether the kernel reported a change that was not read yet.
    pub(crate) fn has_notifications(&self) -> bool {
        !self.verification.notified.is_empty()
    }

    /// Stores the measured paths.
    pub(crate) fn set_narrow_paths(&mut self, narrow_paths: NarrowPaths) {
        let sizes = narrow_paths.iter().map(|(path, size)| (path.address, *size));
        self.status.narrow_paths = sizes.collect();
        let encapsulation = Encapsulation::of(&self.desired);
        let outer = narrow_paths.iter().map(|(path, size)| encapsulation.outer_size(*size, path.encrypted));
        self.status.path_mtu = outer.min();
        self.kernel.narrow_paths = narrow_paths;
    }

    /// Runs one round.
    pub(crate) async fn round(&mut self, desired: Arc<Desired>, resync: Resync) -> Outcome {
        if desired.swarm == self.desired.swarm && desired.generation < self.desired.generation {
            let (older, newer) = (desired.generation, self.desired.generation);
            tracing::warn!(generation = older, current = newer, "ignored an outdated network configuration");
        } else {
            self.desired = without_unusable(desired, self.tunnel.is_some());
        }
        match self.try_round(resync).await {
            Ok(outcome) => outcome,
            Err(error) => {
                tracing::error!(generation = self.desired.generation, %error, "round given up");
                self.status.last_error = Some(error.to_string());
                Outcome::Retry
            }
        }
    }

    async fn try_round(&mut self, resync: Resync) -> Result<Outcome> {
        let mut failures = self.open_namespaces().await?;
        self.verification.watches.follow(&self.open_namespaces);
        // Generation 0: the worker doesn't know the desired state yet, so nothing is changed.
        if self.desired.generation == 0 {
            self.report(&failures, &BTreeSet::new());
            return Ok(Outcome::InSync);
        }
        let tunnel = self.open_tunnel().await;
        failures.extend(tunnel.err().map(|error| Failure::of(NamespaceId::Tunnel, error)));
        // Set the subnet before reading the sandboxes: only addresses in this subnet count as leases.
        self.addresses.leases.set_subnet(self.desired.gateway);
        // A new namespace is empty. Steps in it are no repair.
        let new = ObservedState::default();
        let trusted: BTreeSet<NamespaceId> = self
            .cached
            .iter()
            .filter(|(_, observed)| ***observed != new)
            .map(|(namespace, _)| namespace.clone())
            .collect();
        let mut observed = self.resync(resync, &mut failures).await;
        let UnderlayLink { mtu, behind_nat, .. } = self.underlay_link(resync != Resync::None).await?;
        failures.extend(self.configure_tunnel(mtu).await);
        // Read this setting before the first plan too: isolating ports of a bridge for a short time would interrupt
        // connections.
        if resync == Resync::Scheduled || !self.cached.contains_key(&NamespaceId::Host) {
            self.kernel.bridged = self.setting("net/bridge/bridge-nf-call-iptables").await? == 1;
        }
        if resync != Resync::None || !self.cached.contains_key(&NamespaceId::Host) {
            self.read_host_routing(observed.get(&NamespaceId::Host)).await?;
        }
        let desired = self.desired.clone();
        let (sandboxes, complete) = self.lease(&observed, &mut failures);
        let facts = Facts {
            mtu,
            behind_nat,
            sandboxes,
            slots: self.addresses.slots.clone(),
            bridged: self.kernel.bridged,
            router: self.kernel.router,
            routes_by_source: self.kernel.routes_by_source,
            ipv6_only: self.kernel.ipv6_only,
            tracks_vxlan: self.tracks_vxlan(resync != Resync::None).await,
            limits: paths::limits(&desired, &self.kernel.narrow_paths),
        };
        let mut wanted = self.planner.next(&desired, &facts);
        // Namespaces that can't be read are not changed.
        wanted
            .namespaces
            .retain(|namespace, _| observed.contains_key(namespace) && (complete || *namespace != NamespaceId::Host));
        self.compare_firewalls(&mut observed, &wanted.namespaces);
        let steps = diff(&observed, &self.cached, &wanted.namespaces, self.planner.config());
        debug_assert!(
            steps.iter().all(|step| observed.contains_key(&step.namespace)),
            "a namespace that was not read would be changed"
        );
        self.count_drift(resync, &trusted, &steps);
        failures.extend(apply::apply(&mut self.open_namespaces, &steps, &wanted.namespaces).await);
        self.ignore_own_notifications(&steps);
        let removed = self.remove_vlans().await;
        failures.extend(removed.err().map(|error| Failure::of(NamespaceId::Host, error)));
        self.flush(&wanted, &steps).await;
        self.update_cache(&wanted, &failures);
        self.keep_slots(wanted.slots, &failures);
        failures.extend(self.resolve(wanted.names).await);
        self.forward().await;
        let attached = facts.sandboxes.into_keys().filter(|id| self.has_networks(id)).collect();
        self.report(&failures, &attached);
        Ok(if failures.is_empty() && self.flushes.none_failed() { Outcome::InSync } else { Outcome::Retry })
    }

    /// Removes VLAN links whose networks were removed.
    async fn remove_vlans(&mut self) -> Result<()> {
        debug_assert!(self.desired.generation > 0, "an unknown desired state would count as an empty one");
        let directs = self.desired.networks.values().filter_map(|network| network.direct());
        let parents: BTreeSet<String> = directs.map(|network| network.parent.clone()).collect();
        if self.kernel.parents.as_ref() != Some(&parents)
            && let Some(node) = self.open_namespaces.get(&NamespaceId::Host)
        {
            vlan::remove_unused(node, &parents).await?;
            self.kernel.parents = Some(parents);
        }
        Ok(())
    }

    /// Ignores notifications about this round's own steps. If another program made a change in the same namespace
    /// meanwhile, the next scheduled resync finds it.
    fn ignore_own_notifications(&mut self, steps: &[Step]) {
        if steps.is_empty() {
            return;
        }
        let mut own: BTreeSet<&NamespaceId> = steps.iter().map(|step| &step.namespace).collect();
        for step in steps {
            match &step.op {
                Op::AddLink { link: Link { kind: LinkKind::Veth { peer }, .. }, .. } => {
                    own.insert(&peer.namespace);
                }
                // Such links are created in the node's namespace and then moved.
                Op::AddLink {
                    link: Link { kind: LinkKind::Vxlan { encrypted: false, .. } | LinkKind::Shared { .. }, .. },
                    ..
                } => {
                    own.insert(&NamespaceId::Host);
                }
                _ => {}
            }
        }
        let notified = self.verification.watches.collect();
        self.verification.notified.extend(notified.into_iter().filter(|namespace| !own.contains(namespace)));
    }

    /// Counts repairs: steps in a namespace that had the desired state after the last round.
    fn count_drift(&mut self, resync: Resync, trusted: &BTreeSet<NamespaceId>, steps: &[Step]) {
        if resync == Resync::None || self.status.applied != self.desired.generation {
            return;
        }
        let mut namespaces: BTreeMap<&NamespaceId, u64> = BTreeMap::new();
        for step in steps.iter().filter(|s| trusted.contains(&s.namespace)) {
            *namespaces.entry(&step.namespace).or_default() += 1;
        }
        for (namespace, repaired) in namespaces {
            self.status.repaired += repaired;
            tracing::warn!(namespace = %namespace, steps = repaired, "drift repaired");
        }
    }

    fn update_cache(&mut self, wanted: &NodePlan, failures: &[Failure]) {
        let doubtful: BTreeSet<&NamespaceId> = failures.iter().flat_map(|f| [&f.namespace, &f.cause]).collect();
        self.cached = wanted
            .namespaces
            .iter()
            .filter(|(namespace, _)| self.open_namespaces.contains_key(*namespace) && !doubtful.contains(*namespace))
            .map(|(namespace, planned)| (namespace.clone(), planned.image().clone()))
            .collect();
    }

    /// Stores the slots of the new plan. For a balancer with a failed step, keeps the previous ones, so that its
    /// connections are flushed later.
    fn keep_slots(&mut self, new: Slots, failures: &[Failure]) {
        let failures: Vec<_> = failures.iter().filter(|failure| !failure.is_between_nodes()).collect();
        let doubtful = |key: &FrontendKey| {
            failures.iter().any(|f| matches!(&f.namespace, NamespaceId::Balancer(network) if *network == key.network))
        };
        if !failures.iter().any(|f| matches!(f.namespace, NamespaceId::Balancer(_))) {
            self.addresses.slots = new;
            return;
        }
        let mut slots = without(&new, doubtful);
        slots.extend(without(&self.addresses.slots, |key| !doubtful(key)));
        self.addresses.slots = slots;
    }

    fn has_networks(&self, id: &str) -> bool {
        let sandbox = self.desired.attachments.get(id);
        sandbox.is_some_and(|s| s.networks.keys().all(|n| self.desired.networks.contains_key(n)))
    }

    fn report(&mut self, failures: &[Failure], attached: &BTreeSet<String>) {
        for failure in failures {
            tracing::error!(namespace = %failure.cause, error = %failure.error, "step failed");
        }
        let why = |id: &String| {
            let own = failures.iter().find(|f| matches!(&f.cause, NamespaceId::Sandbox(s) if s == id));
            own.map(|f| f.error.to_string())
        };
        let open = self.open_namespaces.keys().filter_map(|p| match p {
            NamespaceId::Sandbox(id) => Some(id),
            _ => None,
        });
        let ids: BTreeSet<_> = self.desired.attachments.keys().chain(open).cloned().collect();
        let state = |id: &String| match why(id) {
            Some(why) => SandboxState::Failed { why },
            None if attached.contains(id) && self.open_namespaces.contains_key(&NamespaceId::Sandbox(id.clone())) => {
                let address = self.cached.get(&NamespaceId::Sandbox(id.clone())).and_then(|observed| {
                    let shown = observed.addresses.iter().filter_map(|(_, a)| match a.addr() {
                        IpAddr::V4(address) => Some(address),
                        IpAddr::V6(_) => None,
                    });
                    shown.into_iter().find(|a| self.desired.gateway.contains(a))
                });
                let shown = self.desired.attachments.get(id).cloned().unwrap_or_default();
                SandboxState::Ready { gateway_address: address, shown }
            }
            None => SandboxState::Pending,
        };
        self.status.sandboxes = ids.iter().map(|id| (id.clone(), state(id))).collect();
        self.status.last_error = failures.first().map(|f| f.error.to_string());
        // Failures in sandboxes and between nodes don't affect how connections are balanced.
        if failures.iter().all(|f| matches!(f.cause, NamespaceId::Sandbox(_)) || f.is_between_nodes()) {
            self.status.applied = self.desired.generation;
            self.status.swarm.clone_from(&self.desired.swarm);
        }
    }
}

/// Removes networks on which this node has no address yet, and encrypted networks if this node can't encrypt.
fn without_unusable(desired: Arc<Desired>, encrypts: bool) -> Arc<Desired> {
    let is_usable = |network: &Network| {
        network.overlay().is_none_or(|n| !n.balancer.is_unspecified() && (encrypts || !n.encrypted))
    };
    if desired.networks.values().all(|network| is_usable(network)) {
        return desired;
    }
    let mut less = Desired::clone(&desired);
    less.networks.retain(|_, network| is_usable(network));
    Arc::new(less)
}

/// Removes the slots of frontends for which `these` is true.
fn without(slots: &Slots, these: impl Fn(&FrontendKey) -> bool) -> Slots {
    slots.iter().filter(|(key, _)| !these(key)).map(|(key, held)| (key.clone(), held.clone())).collect()
}
