//! The leader's loops: one computes a plan (`skep-plan`, pure) from the newest state and proposes its actions to the
//! Raft group; the other removes demoted managers from the group, and those whose join has failed.
//!
//! Level-triggered: a wake-up carries no data, and each plan compares the whole state with the state that the last plan
//! saw. The loops run while this manager leads. The first plan of a new leader also completes what the former leader
//! started.

mod autoscaling;
mod stacks;
mod tags;
mod task_log;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use skep_common::debounce::Debounce;
use skep_common::timer;
use skep_domain::round::draft::Reason;
use skep_plan::{Planner, assignment};
use skep_proto::id::{NodeId, OwnedNodeId, OwnedTaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, Role};
use tokio_util::sync::CancellationToken;

use crate::control::{Control, now};
use crate::nodes::{reachability, silent_nodes};
use crate::peers::remove_member;
use crate::{certificates, notifications, store};

/// Changes that are applied within this time are handled together by the demotion loop.
const DEBOUNCE: Duration = Duration::from_millis(2);
/// Longest time between two plans. It also limits how late the leader notices that it was suspended.
const PLAN_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The planner's memory is discarded this often, so that an error in it does not last.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The next plan reads all tasks, so the interval of a large cluster is longer.
const RESYNC_INTERVAL_PER_TASK: Duration = Duration::from_millis(10);
/// A wait that exceeds its time by this much shows that the process or its machine was suspended.
const SUSPEND_THRESHOLD: Duration = Duration::from_secs(1);
/// Pause between two attempts to confirm leadership.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time between two searches for managers to demote, while there are some and while there are none. Each change also
/// starts one.
const DEMOTION_INTERVAL: Duration = Duration::from_secs(1);
const DEMOTION_INTERVAL_IDLE: Duration = Duration::from_secs(30);
/// The pauses after failed demotions; each failure doubles the pause. A demotion fails while other managers
/// are unreachable, which may last for days.
const DEMOTION_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(DEMOTION_PAUSE_MAX)
    .without_max_times();
const DEMOTION_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A manager without a vote that has never opened a session is removed from the group this long after it got its
/// certificate. It is listed again if it still tries to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Deadline for the proposals of one plan.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(20);

/// Runs the leader's loops whenever this manager leads, until `stop` is cancelled.
pub(crate) async fn run(control: Control, stop: CancellationToken) {
    let mut leadership = control.raft.leadership();
    loop {
        tokio::select! {
            led = leadership.wait_for(|l| l.is_self) => if led.is_err() { return },
            () = stop.cancelled() => return,
        }
        let term = leadership.borrow().term;
        tracing::info!(raft.term = term, "leadership begins");
        tokio::select! {
            () = lead(&control) => {}
            _ = leadership.wait_for(|l| !l.is_self) => {}
            () = stop.cancelled() => return,
        }
        tracing::info!(raft.term = term, "leadership ends");
    }
}

async fn lead(control: &Control) {
    // A plan needs the whole committed state, so wait until this manager has applied it.
    while let Err(error) = control.raft.read_barrier(PROPOSE_DEADLINE).await {
        tracing::debug!(error = %error, "leadership is not confirmed yet");
        // The barrier may fail immediately, for example when Raft has stopped.
        tokio::time::sleep(CONFIRM_RETRY_DELAY).await;
    }
    control.liveness.reset(Instant::now());
    tokio::join!(
        plan_loop(control),
        silent_nodes::run(control),
        reachability::run(control),
        demotion_loop(control),
        certificates::run(control),
        notifications::run(control)
    );
}

/// Removes managers from the Raft group that were demoted or whose join has failed. Not part of the plan loop, because
/// a removal may take long.
async fn demotion_loop(control: &Control) {
    let mut applied = control.store.needs_plan();
    let mut backoff = DemotionBackoff::default();
    loop {
        applied.borrow_and_update();
        let view = control.store.view();
        let members = control.raft.members();
        let has_vote = |raft_id| members.iter().any(|member| member.id == raft_id && member.voter);

        let leaves = |node: &&Arc<Node>| is_demoted(node) || has_failed_to_join(node, has_vote, now());
        let demoted: Vec<&NodeId> = view.state.managers().filter(leaves).map(|node| node.id()).collect();
        backoff.retain(&demoted);
        let now = Instant::now();
        let interval = if demoted.is_empty() { DEMOTION_INTERVAL_IDLE } else { DEMOTION_INTERVAL };
        for id in demoted {
            if !backoff.is_due(id, now) {
                continue;
            }
            if let Err(status) = remove_member(control, id).await {
                let retry_after = backoff.record_failure(id, Instant::now());
                let error = status.message();
                tracing::warn!(node.id = %id, error, ?retry_after, "the manager could not be demoted yet");
            }
        }
        drop(view);
        tokio::select! {
            _ = applied.changed() => {}
            () = tokio::time::sleep(interval) => {}
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// Whether a manager has the role of a worker now.
fn is_demoted(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.role() == Role::Worker)
}

/// Whether a manager's join was given up, for example because its machine was lost. Otherwise it would be listed for
/// ever, because only nodes that are no managers are removed when they never connect.
fn has_failed_to_join(node: &Node, has_vote: impl Fn(u64) -> bool, now: UnixTime) -> bool {
    let has_connected = node.description.as_ref().is_some_and(|description| !description.data_path_address.is_empty());
    let age = now.since(node.meta.map_or(now, |meta| meta.created_at()));
    let raft_id = node.raft_id();
    !has_connected && age > JOIN_TIMEOUT && !raft_id.is_some_and(has_vote)
}

/// The failed demotions by node: the time of the next attempt, and the pauses after further failures.
#[derive(Debug, Default)]
struct DemotionBackoff(BTreeMap<OwnedNodeId, (Instant, ExponentialBackoff)>);

impl DemotionBackoff {
    /// Forgets nodes that are not in `demoted`.
    fn retain(&mut self, demoted: &[&NodeId]) {
        self.0.retain(|id, _| demoted.contains(&&**id));
    }

    fn is_due(&self, id: &NodeId, now: Instant) -> bool {
        self.0.get(id).is_none_or(|(due, _)| *due <= now)
    }

    /// Returns the pause before the next attempt.
    fn record_failure(&mut self, id: &NodeId, now: Instant) -> Duration {
        let (due, pauses) = self.0.entry(id.to_owned()).or_insert_with(|| (now, DEMOTION_BACKOFF.build()));
        let pause = pauses.next().unwrap_or(DEMOTION_PAUSE_MAX);
        *due = now + pause;
        pause
    }
}

async fn plan_loop(control: &Control) {
    let mut applied = control.store.needs_plan();
    let mut liveness = control.liveness.changed();
    let mut debounce = Debounce::default();
    let (mut planner, mut last_resync) = (Box::<Planner>::default(), Instant::now());
    let mut events = control.store.events();
    let mut stacks = stacks::StackRounds::new();
    loop {
        let started = Instant::now();
        applied.borrow_and_update();
        liveness.borrow_and_update();
        let tasks = u32::try_from(control.store.view().state.task_count()).unwrap_or(u32::MAX);
        if started.duration_since(last_resync) > RESYNC_INTERVAL.max(RESYNC_INTERVAL_PER_TASK * tasks) {
            (planner, last_resync) = (Box::default(), started);
        }
        let mut reasons = BTreeMap::new();
        let round = async {
            let next_plan = plan_once(control, &mut planner, &mut reasons).await?;
            let next_step = stacks.run(control).await?;
            Ok::<_, store::Error>(next_step.map_or(next_plan, |next_step| next_step.min(next_plan)))
        };
        let next_plan = match round.await {
            Ok(next_plan) => next_plan,
            Err(error) => {
                // There is no quorum, or leadership is about to end; both are logged elsewhere.
                tracing::debug!(error = %error, "the plan was not committed");
                PLAN_INTERVAL_MAX
            }
        };
        task_log::write(&mut events, &reasons, control.store.view().state.task_count());
        let finished = Instant::now();
        debounce.finished(started, finished);
        let is_idle = next_plan >= PLAN_INTERVAL_MAX;
        let next_plan = match is_idle {
            true => timer::aligned(timer::epoch(), finished, PLAN_INTERVAL_MAX),
            false => finished + next_plan,
        };
        let has_changes = tokio::select! {
            _ = applied.changed() => true,
            _ = liveness.changed() => true,
            () = tokio::time::sleep_until(next_plan.into()) => !is_idle,
        };
        if has_changes {
            tokio::time::sleep_until(debounce.next_run(Instant::now()).into()).await;
        }
        let waited = finished.elapsed();
        if waited > PLAN_INTERVAL_MAX + SUSPEND_THRESHOLD {
            tracing::warn!(
                for_ms = waited.as_millis(),
                "this manager's process was suspended; restarting the heartbeat timeouts of all nodes"
            );
            control.liveness.restart_timeouts(Instant::now());
        }
    }
}

/// Computes one plan and proposes its actions. Returns the time until the next plan is due. `reasons` gets those of the
/// plan, also if only some of its actions are committed.
#[tracing::instrument(name = "plan", skip_all, fields(generation))]
async fn plan_once(
    control: &Control,
    planner: &mut Box<Planner>,
    reasons: &mut BTreeMap<OwnedTaskId, Reason>,
) -> Result<Duration, store::Error> {
    // In this order, the state has all that a node has reported before its acknowledgement.
    let inputs = control.liveness.inputs(Instant::now());
    let view = control.store.view();
    let state = &view.state;
    tracing::Span::current().record("generation", view.index);
    let now = UnixTime::from(control.clocks.now());
    control.liveness.retain(state.node_count(), |id| state.node(id).is_some());
    let (began, is_small) = (Instant::now(), assignment::is_small(state));
    let plan = {
        let (mut planner, span) = (std::mem::take(planner), tracing::Span::current());
        // The first plan of a big cluster takes long, and would block the other tasks of this thread.
        tokio::task::spawn_blocking(move || {
            let plan = planner.plan(&view.state, now, &inputs, &mut skep_proto::id::batch(view.state.task_count()));
            span.in_scope(|| silent_nodes::log_state_changes(&plan.actions));
            (plan, planner)
        })
        .await
    };
    let plan = match plan {
        Ok((plan, returned)) => {
            *planner = returned;
            plan
        }
        Err(panic) => {
            tracing::error!(error = %panic, "the orchestrator panicked; this is a bug, please report it");
            return Ok(PLAN_INTERVAL_MAX);
        }
    };
    {
        let mut work = control.planner_work.lock();
        work.plans += 1;
        work.time += began.elapsed();
        work.actions += plan.actions.len() as u64;
    }
    *reasons = plan.reasons;
    if plan.actions.is_empty() && !is_small {
        // Each report wakes the planner during an update. Plans without a result leave half of the time to the reports.
        let pause = began.elapsed().min(PLAN_INTERVAL_MAX);
        if pause > DEBOUNCE {
            tokio::time::sleep(pause).await;
        }
    }
    if !plan.actions.is_empty() {
        for refusal in store::propose_plan(&control.raft, now, plan.actions, PROPOSE_DEADLINE).await? {
            tracing::debug!(
                object.kind = refusal.kind().word(),
                object.id = refusal.id,
                reason = refusal.message,
                "a planned action was refused; the next plan replaces it"
            );
        }
    }
    Ok(plan.next_wake.map_or(PLAN_INTERVAL_MAX, |at| at.since(now)))
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{ManagerInfo, Meta, NodeDescription};

    use super::*;

    #[test]
    fn a_manager_whose_join_has_failed_is_removed() {
        let node = |age: i64, address: &str, raft_id| Node {
            meta: Some(Meta { created_ns: -age * 1_000_000_000, ..Meta::default() }),
            description: Some(NodeDescription { data_path_address: address.into(), ..NodeDescription::default() }),
            manager: Some(ManagerInfo { raft_id, ..ManagerInfo::default() }),
            ..Node::default()
        };
        for (what, node, expected) in [
            ("has just begun", node(119, "", 7), false),
            ("was given up", node(121, "", 7), true),
            ("has a vote", node(121, "", 1), false),
            ("is a promoted worker", node(121, "192.168.1.2", 7), false),
        ] {
            assert_eq!(has_failed_to_join(&node, |raft_id| raft_id == 1, UnixTime::EPOCH), expected, "{what}");
        }
    }

    #[test]
    fn failed_demotions_are_retried_with_exponential_backoff() {
        let mut backoff = DemotionBackoff::default();
        let start = Instant::now();
        assert!(backoff.is_due(NodeId::new("a"), start));
        let pauses: Vec<u64> = (0..7).map(|_| backoff.record_failure(NodeId::new("a"), start).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        assert!(!backoff.is_due(NodeId::new("a"), start + Duration::from_secs(29)));
        assert!(backoff.is_due(NodeId::new("a"), start + Duration::from_secs(30)));
        assert!(backoff.is_due(NodeId::new("b"), start));
        backoff.retain(&[NodeId::new("a")]);
        assert!(!backoff.is_due(NodeId::new("a"), start));
        backoff.retain(&[]);
        assert!(backoff.is_due(NodeId::new("a"), start));
    }
}
