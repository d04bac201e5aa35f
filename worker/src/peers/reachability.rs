//! Checks which other nodes are reachable while there is no connection to a manager.
//!
//! Managers report lost nodes. Without a manager, each node connects to the others itself, and removes those that no
//! longer answer from its balancers. A node that never answered is not removed, because a firewall may drop these
//! connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_net_plan::{Desired, Endpoint, Service};
use skep_netdrv::{SilentPeers, TunnelSockets, probe_machines};
use tokio::sync::watch;

/// Time between two checks without a manager, and with one. With a manager, only nodes that never answered are checked.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_WITH_MANAGER: Duration = Duration::from_secs(20);
/// A node is lost after this many checks in a row without an answer.
const MAX_MISSED: u8 = 2;

/// For each node that has answered before, the number of failed checks since then.
type FailureCounts = BTreeMap<IpAddr, u8>;

/// Checks the nodes `others`, and publishes in `lost` those that are not reachable.
pub(crate) async fn watch(
    sockets: TunnelSockets,
    mut connected: watch::Receiver<Option<String>>,
    mut others: watch::Receiver<BTreeSet<IpAddr>>,
    lost: watch::Sender<BTreeSet<IpAddr>>,
) {
    let mut known = FailureCounts::new();
    loop {
        let has_manager = connected.borrow_and_update().is_some();
        let addresses = others.borrow_and_update().clone();
        known.retain(|address, _| addresses.contains(address));
        let asked = addresses.into_iter().filter(|address| !has_manager || !known.contains_key(address)).collect();
        for (address, answered) in probe_machines(&sockets, asked).await {
            count_answer(&mut known, address, answered);
        }
        let now = if has_manager { BTreeSet::new() } else { unreachable(&known) };
        lost.send_if_modified(|before| {
            if *before == now {
                return false;
            }
            match now.is_empty() {
                true => tracing::info!("all nodes are reachable again"),
                false => tracing::warn!(
                    nodes = ?now,
                    "stopped sending requests to unreachable nodes while no manager is connected"
                ),
            }
            *before = now;
            true
        });
        let period = if has_manager { PERIOD_WITH_MANAGER } else { PERIOD };
        tokio::select! {
            () = tokio::time::sleep(period) => {}
            changed = connected.changed() => if changed.is_err() { return },
            // A new node is checked at once: if it failed before its first answer, it would never count as lost.
            changed = others.changed() => if changed.is_err() { return },
        }
    }
}

fn count_answer(known: &mut FailureCounts, address: IpAddr, answered: bool) {
    if answered {
        known.insert(address, 0);
    } else if let Some(missed) = known.get_mut(&address) {
        *missed = missed.saturating_add(1);
    }
}

fn unreachable(known: &FailureCounts) -> BTreeSet<IpAddr> {
    known.iter().filter(|(_, missed)| **missed >= MAX_MISSED).map(|(address, _)| *address).collect()
}

/// The VTEPs of other nodes with tasks of services.
pub(crate) fn others(desired: &Desired) -> BTreeSet<IpAddr> {
    let endpoints = desired.services.values().flat_map(|service| &service.endpoints);
    endpoints.map(|endpoint| endpoint.underlay).filter(|address| *address != desired.vtep()).collect()
}

/// Marks the tasks of lost nodes as not ready.
pub(crate) fn leave_out(desired: &mut Desired, lost: &BTreeSet<IpAddr>) {
    let is_lost = |service: &Service| service.endpoints.iter().any(|endpoint| lost.contains(&endpoint.underlay));
    for service in desired.services.values_mut().filter(|service| is_lost(service)) {
        let mut reduced = Service::clone(service);
        for endpoint in reduced.endpoints.iter_mut().filter(|endpoint| lost.contains(&endpoint.underlay)) {
            endpoint.ready = false;
        }
        *service = Arc::new(reduced);
    }
}

/// Marks the tasks that this node can't reach over their networks as not ready. A service without another ready task
/// keeps them: the probes may be wrong, and a lossy path is better than none.
pub(crate) fn avoid_silent(desired: &mut Desired, silent: &SilentPeers) {
    if silent.is_empty() {
        return;
    }
    let networks = &desired.networks;
    let is_reachable = |endpoint: &Endpoint| {
        let mut overlays = endpoint.addresses.keys().filter_map(|id| networks.get(id)?.overlay());
        !overlays.any(|network| silent.contains(&endpoint.node_id, network.encrypted))
    };
    for service in desired.services.values_mut() {
        let ready = service.endpoints.iter().filter(|endpoint| endpoint.ready);
        let (reachable, unreachable): (Vec<_>, Vec<_>) = ready.partition(|endpoint| is_reachable(endpoint));
        if !reachable.is_empty() && !unreachable.is_empty() {
            Arc::make_mut(service).endpoints.iter_mut().for_each(|endpoint| endpoint.ready &= is_reachable(endpoint));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_answered_before_are_lost() {
        let [first, second] = [IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])];
        let mut known = FailureCounts::new();
        for _ in 0..5 {
            count_answer(&mut known, second, false);
        }
        count_answer(&mut known, first, true);
        count_answer(&mut known, first, false);
        assert_eq!(unreachable(&known), BTreeSet::new(), "one miss, and one that never answered");
        count_answer(&mut known, first, false);
        assert_eq!(unreachable(&known), BTreeSet::from([first]));
        count_answer(&mut known, first, true);
        assert_eq!(unreachable(&known), BTreeSet::new());
    }
}
