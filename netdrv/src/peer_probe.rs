//! Finds the nodes that this one does not reach over its overlay networks. The worker calls it, and reports them.
//!
//! The balancers of two nodes exchange an ICMP echo, which takes the path of the containers' packets: VXLAN, and the
//! tunnel for an encrypted network. The other kernel answers, so a slow daemon causes no alarm. Only nodes with ready
//! tasks are probed: they are known to have the network, and are not down. A round costs the same in a cluster of any
//! size.
//!
//! A path with a lost probe is probed again at once, and a late answer counts for that round. So a slow path is not
//! silent, although a round waits only for a second.
//!
//! For each other node, one network is probed, and one more with encryption; none that has only IPv6. A round has 16
//! paths, so in a larger cluster a fault between just two nodes is found later than others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::path::{EchoId, echo};
use skep_net_plan::Desired;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::error::Result;
use crate::paths::SMALLEST_MTU;
use crate::pins::Pins;

/// The number of paths that a round probes in turn. A node that reaches none of the others finds that in any such
/// selection.
const PATHS_PER_ROUND: usize = 16;
/// The most paths with lost probes that are remembered, and probed in each round.
const MAX_SUSPECTS: usize = 32;
/// A node is silent after this many rounds in a row without an answer.
const SILENT_AFTER: u8 = 7;
/// The same for a node that has never answered. That is enough for it to learn of this node, and shorter than the
/// monitoring period of a deployment.
const NEW_SILENT_AFTER: u8 = 3;
/// How many answers make up for one lost probe. So a node also becomes silent if more than a third of its probes are
/// lost.
const ANSWERS_PER_LOSS: u8 = 2;
/// How long a round waits for answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two searches for new paths.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The nodes that don't answer, or too rarely.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SilentPeers {
    /// Ids of the nodes that don't answer over an unencrypted network, sorted.
    pub plain: Vec<String>,
    /// The same for encrypted networks.
    pub encrypted: Vec<String>,
    /// Whether several nodes are silent on one of these two paths, and none answers there.
    pub is_isolated: bool,
    /// The same, also with a single silent node. Then the fault may be that node's.
    pub is_cut_off: bool,
}

impl SilentPeers {
    /// Whether all nodes answer.
    pub fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.encrypted.is_empty()
    }

    /// Whether a node is silent on the networks with or without encryption.
    pub fn contains(&self, node_id: &str, encrypted: bool) -> bool {
        let nodes = if encrypted { &self.encrypted } else { &self.plain };
        nodes.iter().any(|silent| silent == node_id)
    }
}

/// Probes the paths to other nodes.
#[derive(Debug)]
pub struct PeerProbe {
    desired: watch::Receiver<Arc<Desired>>,
    pins: Pins,
    paths: PeerPaths,
    /// The same in all rounds, so that late answers count.
    echo_id: EchoId,
}

impl PeerProbe {
    pub(crate) fn new(mut desired: watch::Receiver<Arc<Desired>>, pins: Pins) -> Self {
        desired.mark_changed();
        Self { desired, pins, paths: PeerPaths::default(), echo_id: EchoId::unique() }
    }

    /// Whether probes were lost recently. The next round should follow soon.
    pub fn has_suspects(&self) -> bool {
        !self.paths.suspects.is_empty()
    }

    /// Waits until a node has got a ready task that had none before.
    pub async fn new_path(&mut self) {
        while self.desired.changed().await.is_ok() {
            if self.update_targets() {
                return;
            }
            // Each update goes through all tasks.
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Returns whether there are new paths.
    fn update_targets(&mut self) -> bool {
        let desired = Arc::clone(&self.desired.borrow_and_update());
        self.paths.set_targets(targets(&desired))
    }

    /// Probes some paths. Takes a second if a node does not answer.
    pub async fn round(&mut self) -> SilentPeers {
        if self.desired.has_changed().unwrap_or(false) {
            self.update_targets();
        }
        let mut by_network: BTreeMap<String, Vec<(PeerPath, Ipv4Addr)>> = BTreeMap::new();
        for (path, target) in self.paths.take_due() {
            by_network.entry(target.network).or_default().push((path, target.balancer));
        }
        let results = join_all(by_network.iter().map(|(network, due)| self.answering(network, due))).await;
        for ((network, due), result) in by_network.into_iter().zip(results) {
            match result {
                Ok(found) => due.into_iter().for_each(|(path, at)| self.paths.record(path, found.contains(&at))),
                // The balancer may not exist yet, or was removed.
                Err(error) => tracing::debug!(network.id = %network, %error, "other nodes were not probed"),
            }
        }
        self.paths.silent()
    }

    /// The balancers on a network that answer.
    async fn answering(&self, network: &str, due: &[(PeerPath, Ipv4Addr)]) -> Result<BTreeSet<Ipv4Addr>> {
        let (pin, id) = (self.pins.balancer(network)?, self.echo_id);
        let addresses: Vec<Ipv4Addr> = due.iter().map(|(_, address)| *address).collect();
        let probe = move || echo(&Namespace::open(&pin)?, id, &addresses, &[SMALLEST_MTU], ANSWER_TIMEOUT);
        Ok(spawn_blocking(probe).await??.into_keys().collect())
    }
}

/// The way to another node. All networks with the same encryption share it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PeerPath {
    node_id: String,
    encrypted: bool,
}

/// Where a path is probed.
#[derive(Debug, Clone)]
struct ProbeTarget {
    network: String,
    balancer: Ipv4Addr,
    has_ready_task: bool,
}

/// A target for each path, on a network on which the node has a ready task if there is one.
fn targets(desired: &Desired) -> BTreeMap<PeerPath, ProbeTarget> {
    let endpoints = desired.services.values().flat_map(|service| &service.endpoints).filter(|endpoint| endpoint.ready);
    let ready: BTreeSet<(&String, &String)> =
        endpoints.flat_map(|endpoint| endpoint.addresses.keys().map(|network| (network, &endpoint.node_id))).collect();
    let overlays = desired.networks.values().filter_map(|network| network.overlay());
    let mut targets: BTreeMap<PeerPath, ProbeTarget> = BTreeMap::new();
    for network in overlays.filter(|network| network.ipv6.as_ref().is_none_or(|ipv6| !ipv6.only)) {
        for (node_id, peer) in &network.peers {
            let path = PeerPath { node_id: node_id.clone(), encrypted: network.encrypted };
            if targets.get(&path).is_none_or(|known| !known.has_ready_task) {
                let has_ready_task = ready.contains(&(&network.id, node_id));
                targets
                    .insert(path, ProbeTarget { network: network.id.clone(), balancer: peer.balancer, has_ready_task });
            }
        }
    }
    targets
}

/// The recent losses of a path.
#[derive(Debug, Clone, Copy, Default)]
struct PathLoss {
    /// The number of answers that would make up for them.
    debt: u8,
    is_silent: bool,
}

impl PathLoss {
    const MAX_DEBT: u8 = SILENT_AFTER * ANSWERS_PER_LOSS;

    /// The state of a path that has never answered.
    const UNTESTED: Self = Self { debt: (SILENT_AFTER - NEW_SILENT_AFTER) * ANSWERS_PER_LOSS, is_silent: false };

    /// A single answer does not end the silence: a path that loses most packets would change with each round.
    fn after(self, has_answered: bool) -> Self {
        let debt =
            if has_answered { self.debt.saturating_sub(1) } else { (self.debt + ANSWERS_PER_LOSS).min(Self::MAX_DEBT) };
        Self { debt, is_silent: debt == Self::MAX_DEBT || (self.is_silent && debt > Self::MAX_DEBT / 2) }
    }
}

/// The results so far, and which paths come next. Pure.
#[derive(Debug, Default)]
struct PeerPaths {
    targets: BTreeMap<PeerPath, ProbeTarget>,
    /// The paths with recent losses.
    suspects: BTreeMap<PeerPath, PathLoss>,
    /// The new paths of `targets`, until they answer or are silent.
    unconfirmed: BTreeSet<PeerPath>,
    /// The number of rounds since any node has answered, without and with encryption.
    unanswered_rounds: [u8; 2],
    /// The position in `targets` at which the next round continues.
    next: usize,
}

impl PeerPaths {
    /// Returns whether there are new paths.
    fn set_targets(&mut self, mut targets: BTreeMap<PeerPath, ProbeTarget>) -> bool {
        // The tasks of a silent node may be unready because of the fault, so such a node is probed until it answers.
        let is_silent = |path: &PeerPath| self.suspects.get(path).is_some_and(|loss| loss.is_silent);
        targets.retain(|path, target| target.has_ready_task || is_silent(path));
        self.suspects.retain(|path, _| targets.contains_key(path));
        self.unconfirmed.retain(|path| targets.contains_key(path));
        let known = self.unconfirmed.len();
        self.unconfirmed.extend(targets.keys().filter(|path| !self.targets.contains_key(path)).cloned());
        self.targets = targets;
        self.unconfirmed.len() > known
    }

    /// Begins a round.
    fn take_due(&mut self) -> BTreeMap<PeerPath, ProbeTarget> {
        self.unanswered_rounds = self.unanswered_rounds.map(|rounds| rounds.saturating_add(1));
        let start = self.next.checked_rem(self.targets.len()).unwrap_or(0);
        self.next = start + PATHS_PER_ROUND;
        let in_turn = self.targets.iter().cycle().skip(start).take(PATHS_PER_ROUND.min(self.targets.len()));
        let new = self.unconfirmed.iter().filter_map(|path| self.targets.get_key_value(path)).take(PATHS_PER_ROUND);
        let suspects = self.suspects.keys().filter_map(|path| self.targets.get_key_value(path));
        in_turn.chain(new).chain(suspects).map(|(path, target)| (path.clone(), target.clone())).collect()
    }

    fn record(&mut self, path: PeerPath, has_answered: bool) {
        if has_answered {
            self.unanswered_rounds[usize::from(path.encrypted)] = 0;
        }
        let loss = match (self.suspects.remove(&path), self.unconfirmed.contains(&path)) {
            // The first losses only showed that the path was not set up yet.
            (_, true) if has_answered => PathLoss::default(),
            (None, true) => PathLoss::UNTESTED.after(has_answered),
            (known, _) => known.unwrap_or_default().after(has_answered),
        };
        if has_answered || loss.is_silent {
            self.unconfirmed.remove(&path);
        }
        if !loss.is_silent && self.targets.get(&path).is_none_or(|target| !target.has_ready_task) {
            self.targets.remove(&path);
        } else if loss.debt > 0 && self.suspects.len() < MAX_SUSPECTS {
            self.suspects.insert(path, loss);
        }
    }

    fn silent(&self) -> SilentPeers {
        let nodes = [false, true].map(|encrypted| {
            let found = self.suspects.iter().filter(|(path, loss)| path.encrypted == encrypted && loss.is_silent);
            found.map(|(path, _)| path.node_id.clone()).collect::<Vec<_>>()
        });
        let is_isolated =
            nodes.iter().zip(self.unanswered_rounds).any(|(silent, rounds)| silent.len() > 1 && rounds >= SILENT_AFTER);
        let is_cut_off = nodes
            .iter()
            .zip(self.unanswered_rounds)
            .any(|(silent, rounds)| !silent.is_empty() && rounds >= SILENT_AFTER);
        let [plain, encrypted] = nodes;
        SilentPeers { plain, encrypted, is_isolated, is_cut_off }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(count: usize, has_ready_task: bool) -> BTreeMap<PeerPath, ProbeTarget> {
        let target = ProbeTarget { network: "net".into(), balancer: Ipv4Addr::UNSPECIFIED, has_ready_task };
        (0..count)
            .map(|number| (PeerPath { node_id: format!("n{number}"), encrypted: false }, target.clone()))
            .collect()
    }

    /// Makes rounds in which some nodes answer. Returns all probed paths.
    fn rounds(paths: &mut PeerPaths, count: u8, answers: impl Fn(&str) -> bool) -> BTreeSet<PeerPath> {
        let mut probed = BTreeSet::new();
        for _ in 0..count {
            let due = paths.take_due();
            assert!(due.len() <= 2 * PATHS_PER_ROUND + MAX_SUSPECTS);
            for path in due.into_keys() {
                paths.record(path.clone(), answers(&path.node_id));
                probed.insert(path);
            }
        }
        probed
    }

    #[test]
    fn a_node_is_silent_after_several_rounds_and_until_it_answers() {
        let mut paths = PeerPaths::default();
        paths.set_targets(peers(3, true));
        rounds(&mut paths, 1, |_| true);
        rounds(&mut paths, SILENT_AFTER - 1, |node| node != "n1");
        assert_eq!(paths.silent(), SilentPeers::default());
        rounds(&mut paths, 1, |node| node != "n1");
        let silent = SilentPeers { plain: vec!["n1".into()], ..SilentPeers::default() };
        assert_eq!(paths.silent(), silent);
        paths.set_targets(peers(3, false));
        assert_eq!((rounds(&mut paths, 1, |_| false).len(), paths.silent()), (1, silent), "its tasks became unready");
        rounds(&mut paths, SILENT_AFTER, |_| true);
        assert_eq!((paths.take_due().len(), paths.silent()), (0, SilentPeers::default()));
    }

    #[test]
    fn a_node_that_has_never_answered_is_silent_sooner() {
        let mut paths = PeerPaths::default();
        assert!(paths.set_targets(peers(2, true)) && !paths.set_targets(peers(2, true)));
        rounds(&mut paths, NEW_SILENT_AFTER - 1, |_| false);
        assert!(paths.silent().is_empty());
        rounds(&mut paths, 1, |node| node == "n0");
        assert_eq!(paths.silent().plain, ["n1"]);
        assert_eq!(paths.suspects.len(), 1, "the first losses of n0 don't count");
    }

    #[test]
    fn a_path_that_loses_many_probes_becomes_silent_and_stays_so() {
        // `x`: a probe is lost.
        for (pattern, expected_changes) in [("x...", 0), ("xxx.......", 0), ("x.", 1), ("xxx.", 1), ("xxxxxxxx..", 1)] {
            let (mut loss, mut changes) = (PathLoss::default(), 0);
            for probe in pattern.chars().cycle().take(200) {
                let next = loss.after(probe == '.');
                changes += u8::from(next.is_silent != loss.is_silent);
                loss = next;
            }
            assert_eq!(changes, expected_changes, "{pattern}");
        }
    }

    #[test]
    fn a_node_that_goes_down_is_not_reported() {
        let mut paths = PeerPaths::default();
        paths.set_targets(peers(1, true));
        rounds(&mut paths, 1, |_| true);
        rounds(&mut paths, SILENT_AFTER - 1, |_| false);
        paths.set_targets(peers(1, false));
        rounds(&mut paths, SILENT_AFTER, |_| false);
        assert_eq!(paths.silent(), SilentPeers::default());
    }

    #[test]
    fn in_a_large_cluster_all_nodes_are_probed_in_turn_and_isolation_is_found_as_fast() {
        let mut paths = PeerPaths::default();
        paths.set_targets(peers(1000, true));
        assert_eq!(rounds(&mut paths, 63, |_| true).len(), 1000);
        rounds(&mut paths, SILENT_AFTER, |_| false);
        assert!(paths.silent().is_isolated);
        rounds(&mut paths, 1, |_| true);
        assert!(!paths.silent().is_isolated, "the node can take tasks again");
        rounds(&mut paths, PathLoss::MAX_DEBT, |_| true);
        assert_eq!(paths.silent(), SilentPeers::default());
    }
}
