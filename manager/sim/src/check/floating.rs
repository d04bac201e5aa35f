//! Two machines never have the floating IP, and one has it soon while a majority of its voters is connected.

use std::time::Duration;

use skep_domain::routing::floating;
use skep_proto::time::UnixTime;
use skep_proto::v1::FloatingIp;

use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::script::{ScriptStep, UserRequest};
use crate::world::NodeMachine;

/// Enough for the promises to the last holder to end, and for some split votes.
const TAKEOVER_TIME: Duration = Duration::from_secs(10);
/// Candidates that are further apart split their votes more often, and may need longer.
const MAX_LATENCY: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct FloatingCheck {
    is_used: bool,
    /// When the voters last had no connected majority, or the managers returned to an earlier list.
    last_obstacle: UnixTime,
    /// The version of the list at the last event.
    version: u64,
    /// When a restore brought an earlier list back, unless all machines have got that one since.
    list_went_back: Option<UnixTime>,
    checked_takeovers: usize,
}

impl FloatingCheck {
    pub(super) fn note_step(&mut self, step: &ScriptStep, now: UnixTime) {
        match step {
            ScriptStep::Request(UserRequest::FloatingIp) => (self.is_used, self.last_obstacle) = (true, now),
            ScriptStep::Restore => self.last_obstacle = now,
            _ => {}
        }
    }

    pub(super) fn check(&mut self, view: ClusterView<'_>, findings: &mut CheckResults) {
        if !self.is_used {
            return;
        }
        let list = floating::of(view.state).unwrap_or_default();
        if list.version < std::mem::replace(&mut self.version, list.version) {
            self.list_went_back = Some(view.now);
        }
        self.list_went_back = self.list_went_back.filter(|restored| may_have_rival_lists(*restored, view));
        let takeovers = &view.world.takeovers;
        for takeover in &takeovers[std::mem::replace(&mut self.checked_takeovers, takeovers.len())..] {
            findings.mark_if(takeover.node != takeovers[0].node, Mark::FloatingIpMoved);
            findings
                .check(Violation::TwoHolders)
                .exempt_if(self.list_went_back.is_some(), Exemption::Restore)
                .require(takeover.rivals.is_empty(), format_args!("{} and {:?}", takeover.node, takeover.rivals));
        }
        self.check_holder(&list, view, findings);
    }

    fn check_holder(&mut self, list: &FloatingIp, view: ClusterView<'_>, findings: &mut CheckResults) {
        let (machines, since) = (&view.world.machines, view.now - TAKEOVER_TIME);
        let voters = list.voters.iter().map(|voter| &machines[&voter.node_id]);
        let has_majority = |steady_since: UnixTime| {
            let connected = voters.clone().filter(|machine| machine.is_connected() && machine.reaches_peers());
            connected.filter(|machine| machine.last_event < steady_since).count() * 2 > list.voters.len()
        };
        findings.mark_if(list.version > 1, Mark::VotersChanged);
        if !has_majority(view.now) {
            self.last_obstacle = view.now;
        } else if self.last_obstacle < since && has_majority(since) {
            let was_held = machines.values().any(|machine| machine.floating.address_until > since);
            let is_far = voters.clone().any(|machine| machine.peer_latency > MAX_LATENCY);
            findings
                .check(Violation::NoHolder)
                .exempt_if(is_far && !was_held, Exemption::MachineFault)
                .require(was_held, format_args!("for {TAKEOVER_TIME:?}"));
        }
    }
}

/// The voters of a restored list need not share a node with the last ones, until all have got the restored one.
fn may_have_rival_lists(restored: UnixTime, view: ClusterView<'_>) -> bool {
    let since = view.now - TAKEOVER_TIME;
    let is_informed =
        |machine: &NodeMachine| machine.connected_since.is_some_and(|at| at < since) && machine.slow_until < since;
    restored >= since || !view.world.machines.values().all(is_informed)
}
