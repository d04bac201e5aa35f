//! The leader's loop and its memory. Models `manager/src/leader/` and `manager/src/liveness.rs`.

use std::time::Duration;

use skep_domain::round::draft::Plan;
use skep_domain::round::inputs::{Heartbeat, Inputs, LeaderTime};
use skep_domain::routing::AppliedRoutes;
use skep_domain::{defaults, nodes};
use skep_plan::Planner;
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeState, PortAnswer};
use skep_stacks::stack::{self, RoundTimes};

use super::{Ids, Log, Proposer};

/// The real leader plans each second. This one relies more on the times that the planner asks for.
const PLAN_INTERVAL_MAX: Duration = Duration::from_secs(3);
const DEBOUNCE: Duration = Duration::from_millis(1);
/// The silence after which the leader knows how a machine answers.
const PROBE_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Leader {
    pub(crate) planner: Planner,
    pub(crate) inputs: Inputs,
    /// The log index of the last round.
    planned_index: u64,
    pub(super) next_round: UnixTime,
    /// Whether a new planner would have made another plan in some round.
    pub(crate) has_diverged: bool,
}

impl Leader {
    pub(super) fn elected(now: UnixTime) -> Self {
        Self { inputs: Inputs { elected_at: clock(now), ..Inputs::default() }, ..Self::default() }
    }

    /// Heartbeats need no events: a connected node has sent one when it connected, and at each full second.
    pub(crate) fn record_heartbeat(&mut self, node: &NodeId, now: UnixTime) {
        let full_second = LeaderTime(Duration::from_secs(clock(now).0.as_secs()));
        if self.inputs.answers.contains_key(node) || !self.inputs.heartbeats.contains_key(node) {
            self.inputs.answers.remove(node);
            let first = Heartbeat { at: clock(now), ..Heartbeat::default() };
            self.inputs.heartbeats.entry(node.to_owned()).or_insert(first).receive(clock(now), defaults::HEARTBEAT);
            self.next_round = now;
        } else if self.inputs.heartbeats[node].at < full_second {
            self.inputs.heartbeats[node].at = full_second;
        }
    }

    pub(crate) fn record_acknowledgement(&mut self, node: &NodeId, generation: u64, now: UnixTime) {
        if self.inputs.heartbeats[node].acknowledged < generation {
            self.inputs.heartbeats[node].acknowledged = generation;
            self.next_round = now;
        }
    }

    pub(crate) fn record_silence(&mut self, node: &NodeId, answer: PortAnswer, now: UnixTime) {
        let last = self.inputs.heartbeats.get(node).map_or(self.inputs.elected_at, |heartbeat| heartbeat.at);
        if clock(now).since(last) >= PROBE_TIME && self.inputs.answers.get(node) != Some(&answer) {
            self.inputs.answers.insert(node.to_owned(), answer);
            self.next_round = now;
        }
    }

    /// Plans a round if one is due, and the last one is committed.
    pub(super) fn advance(&mut self, log: &mut Log, ids: &mut Ids, compare: bool, now: UnixTime) {
        let is_waiting = log.has_proposal_of(&Proposer::Planner) || log.has_proposal_of(&Proposer::Stacks);
        if is_waiting || (log.index == self.planned_index && now < self.next_round) {
            return;
        }
        let plan = self.plan(log, ids, compare, now);
        // Stacks see the state only after the planner has reacted to it.
        let next_step = if plan.actions.is_empty() { self.plan_stacks(log, ids, now) } else { Some(log.wall(now)) };
        log.propose(Proposer::Planner, plan.actions, now);
        let wakes = plan.next_wake.into_iter().chain(next_step).map(|wake| log.true_time(wake));
        self.next_round = wakes.fold(now + PLAN_INTERVAL_MAX, Ord::min).max(now + DEBOUNCE);
    }

    pub(crate) fn plan(&mut self, log: &Log, ids: &mut Ids, compare: bool, now: UnixTime) -> Plan {
        let disconnected = log.state.nodes().filter(|node| node.status().state() == NodeState::Disconnected);
        self.inputs.disconnected =
            disconnected.map(|node| (node.id().to_owned(), clock(log.true_time(node.status().since())))).collect();
        (self.inputs.now, self.planned_index) = (clock(now), log.index);

        let (mut same_ids, wall) = (ids.clone(), log.wall(now));
        let plan = self.planner.plan(&log.state, wall, &self.inputs, &mut || ids.generate().into());
        self.has_diverged |=
            compare && plan != skep_plan::plan(&log.state, wall, &self.inputs, &mut || same_ids.generate().into());
        plan
    }

    pub(crate) fn round_times(&self, log: &Log, now: UnixTime) -> RoundTimes {
        RoundTimes {
            now: log.wall(now),
            elected_at: log.wall(UnixTime::EPOCH + self.inputs.elected_at.0),
            reported_until: nodes::reported_until(log.state.nodes(), &self.inputs, log.wall(now)),
            applied_by_routers: AppliedRoutes::ALL,
        }
    }

    /// Returns when the next step is due, by the wall clock.
    fn plan_stacks(&self, log: &mut Log, ids: &mut Ids, now: UnixTime) -> Option<UnixTime> {
        log.state.stacks().next()?;
        let round = stack::plan(&log.state, self.round_times(log, now), &mut || ids.generate());
        for actions in round.commands {
            log.propose(Proposer::Stacks, actions, now);
        }
        if round.continues { Some(log.wall(now)) } else { round.next_wake }
    }
}

fn clock(now: UnixTime) -> LeaderTime {
    LeaderTime(now.since(UnixTime::EPOCH))
}
