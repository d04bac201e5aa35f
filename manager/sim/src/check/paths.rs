//! Two nodes of an encrypted swarm exchange packets if their direct path or a relay works. Both use the same relay,
//! keep it while their path is unreliable, and give it up after the repair.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;

use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::managers::{Commit, Proposer};
use crate::script::{ScriptStep, UserRequest};
use crate::world::{NodeMachine, carrier};

/// Enough for a turn of the probes, three losses, the report, and the assignments.
const SWITCH_TIME: Duration = Duration::from_secs(18);
/// A path that has failed counts as working again after a minute without losses.
const RECOVERY_TIME: Duration = Duration::from_secs(75);
/// While nothing else changes, a pair may get a relay, get a better one, and give that up.
const MAX_CHANGES: usize = 3;
/// Changes within this time count as one: they follow from the same probes, or from the last report of a node that has
/// just returned.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct PathCheck {
    /// By the names of two nodes.
    pairs: BTreeMap<(String, String), RelayHistory>,
    /// When a step last changed a path, a machine or the managers.
    last_change: UnixTime,
}

#[derive(Default)]
struct RelayHistory {
    current: Option<String>,
    changes: Vec<UnixTime>,
}

impl PathCheck {
    pub(super) fn note_step(&mut self, step: &ScriptStep, now: UnixTime) {
        use ScriptStep::{Elect, Machine, Nodes, Request, Restore, Settle, World};
        use UserRequest::{Encrypt, Promote};
        if matches!(step, Nodes(_) | Machine(..) | World(_) | Settle | Elect | Restore | Request(Encrypt | Promote(_)))
        {
            self.last_change = now;
        }
    }

    /// Checks the relays that the managers have chosen.
    pub(super) fn check_choices(&mut self, commit: &Commit, view: ClusterView<'_>, findings: &mut CheckResults) {
        if !is_encrypted(view) {
            return;
        }
        for [a, b] in view.state.nodes().array_combinations() {
            let (relay, history) = (a.relays.get(&b.id), self.pairs.entry((a.id.clone(), b.id.clone())).or_default());
            if relay == history.current.as_ref() && relay == b.relays.get(&a.id) {
                continue;
            }
            let pair = format_args!("{} and {}", a.id, b.id);
            // The next round completes a plan of which the log has left out a part.
            let is_complete = commit.was_current && commit.proposer == Proposer::Planner;
            findings.check(Violation::RelaysDiffer).require(relay == b.relays.get(&a.id) || !is_complete, pair);
            findings.mark_if(relay.is_some() && history.current.is_some(), Mark::RelayReplaced);
            if relay != history.current.as_ref() {
                let former = std::mem::replace(&mut history.current, relay.cloned());
                history.changes.retain(|at| *at > self.last_change);
                if history.changes.last().is_none_or(|at| view.now.since(*at) >= PROBE_INTERVAL) {
                    history.changes.push(view.now);
                }
                // A node keeps an unreliable path on its relay only once it has learned of that relay.
                let is_slow = |node: &str| view.world.machines[node].slow_until >= self.last_change;
                let is_late = is_slow(&a.id) || is_slow(&b.id);
                let is_overtaken =
                    relay.or(former.as_ref()).is_some_and(|relay| may_overtake(relay, [&a.id, &b.id], view));
                findings
                    .check(Violation::RelayFlaps)
                    .exempt_if(is_late || is_overtaken, Exemption::MachineFault)
                    .require(history.changes.len() <= MAX_CHANGES, pair);
            }
        }
    }

    /// Checks the ways that packets take, if nothing has changed for some time.
    pub(super) fn check_packets(&self, view: ClusterView<'_>, findings: &mut CheckResults) {
        if !is_encrypted(view) || view.now.since(self.last_change) < SWITCH_TIME {
            return;
        }
        let is_manager = |machine: &&NodeMachine| {
            view.state.node(NodeId::new(&machine.name)).is_some_and(|node| node.manager.is_some())
        };
        let present = view.world.machines.values().filter(|machine| machine.is_connected() && !machine.is_slow());
        for [a, b] in present.clone().array_combinations() {
            let pair = format_args!("{} and {}", a.name, b.name);
            let mut relays =
                present.clone().filter(is_manager).filter(|relay| relay.name != a.name && relay.name != b.name);
            let (is_direct, is_direct_reliable) = (carrier(a, b) == Some(&b.name), is_reliable(a, b, view));
            if is_direct_reliable {
                findings.check(Violation::NeedlessRelay).require(is_direct, pair);
            }
            if is_direct_reliable || relays.any(|relay| is_reliable(a, relay, view) && is_reliable(relay, b, view)) {
                findings.mark_if(!is_direct, Mark::Relayed);
                findings.check(Violation::NoPath).require(view.world.can_exchange(a, b, view.now), pair);
            }
        }
    }
}

/// Whether the path of a relay may recover together with the direct one, and be reported as working before that.
fn may_overtake(relay: &str, ends: [&str; 2], view: ClusterView<'_>) -> bool {
    let underlay = &view.world.underlay;
    underlay.is_flapping(ends[0], ends[1])
        && ends.iter().any(|end| underlay.is_flapping(relay, end))
        && ends.iter().any(|end| !view.world.machines[*end].latency.is_zero())
}

fn is_reliable(a: &NodeMachine, b: &NodeMachine, view: ClusterView<'_>) -> bool {
    let since = view.now - RECOVERY_TIME;
    let is_steady = |machine: &NodeMachine| machine.has_peer_network() && machine.last_event < since;
    is_steady(a) && is_steady(b) && view.world.underlay.has_worked_since(&a.name, &b.name, since)
}

fn is_encrypted(view: ClusterView<'_>) -> bool {
    view.state.cluster().is_some_and(|cluster| cluster.is_encrypted())
}
