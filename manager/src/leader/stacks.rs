//! Proposes the steps of the deployments of stacks, after each round of the planner.
//!
//! They are commands of their own for two reasons: a step and its record have to succeed or fail together, and tasks
//! refer to the log index at which their service has changed, which is not known in the same command.

use std::time::{Duration, Instant};

use skep_domain::routing::AppliedRoutes;
use skep_proto::time::UnixTime;
use skep_stacks::stack::{self, RoundTimes, StackRound};

use super::PROPOSE_DEADLINE;
use crate::control::Control;
use crate::store;

/// The most rounds in a row. Each stores up to 1 MiB for a stack, and nodes and tasks must not wait for all of a large
/// one.
const MAX_ROUNDS: usize = 8;
/// The time between two rounds while the state does not change. They only find the parts of revisions that were never
/// committed.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A round of a deployment reads all nodes and the tasks of its stack. So a large cluster makes it at intervals, and
/// not for each report: twice a second with 10,000 nodes.
const INTERVAL_PER_NODE: Duration = Duration::from_micros(50);

/// Decides when the stacks are planned, so that those of an idle cluster cost nothing.
pub(super) struct StackRounds {
    elected: Instant,
    /// The log index and the time of the last round, if it had nothing to wait for.
    idle: Option<(u64, Instant)>,
    /// The next round does not begin earlier.
    pause_end: Instant,
}

impl StackRounds {
    /// Call when this manager was elected.
    pub(super) fn new() -> Self {
        Self { elected: Instant::now(), idle: None, pause_end: Instant::now() }
    }

    /// Takes the steps that are due. Returns the time until the next ones are.
    pub(super) async fn run(&mut self, control: &Control) -> Result<Option<Duration>, store::Error> {
        let store::View { index, state } = control.store.view();
        if self.idle.is_some_and(|(planned, at)| planned == index && at.elapsed() < IDLE_INTERVAL) {
            return Ok(None);
        }
        if let Some(left) = self.pause_end.checked_duration_since(Instant::now()) {
            return Ok(Some(left));
        }
        let next_step = advance(control, self.elected.elapsed()).await?;
        let is_at_rest = state
            .stacks()
            .all(|stack| !stack.removing && stack.deploying().is_none() && stack::monitored_until(stack).is_none());
        self.idle = (is_at_rest && next_step.is_none()).then(|| (index, Instant::now()));
        if !is_at_rest {
            self.pause_end = Instant::now() + INTERVAL_PER_NODE * u32::try_from(state.node_count()).unwrap_or(u32::MAX);
        }
        Ok(next_step)
    }
}

/// `led_for`: the time since the election.
async fn advance(control: &Control, led_for: Duration) -> Result<Option<Duration>, store::Error> {
    for _ in 0..MAX_ROUNDS {
        // In this order, the state has all that a node has reported before its acknowledgement.
        let inputs = control.liveness.inputs(Instant::now());
        let state = control.store.view().state;
        if state.stacks().next().is_none() && state.stack_revisions().next().is_none() {
            return Ok(None);
        }
        let now = UnixTime::from(control.clocks.now());
        let elected_at = now - led_for;
        // Only deployments use these, and each reads all nodes.
        let (reported_until, applied_by_routers) = match state.deploying_stacks().next().is_some() {
            true => {
                (skep_domain::nodes::reported_until(state.nodes(), &inputs, now), AppliedRoutes::of(&state, &inputs))
            }
            false => (elected_at, AppliedRoutes::ALL),
        };
        let times = RoundTimes { now, elected_at, reported_until, applied_by_routers };
        let plan = move || stack::plan(&state, times, &mut skep_proto::id::new);
        let StackRound { commands, next_wake, continues } = match tokio::task::spawn_blocking(plan).await {
            Ok(round) => round,
            Err(panic) => {
                tracing::error!(error = %panic, "the stack reconciler panicked; this is a bug, please report it");
                return Ok(None);
            }
        };
        for actions in commands {
            match store::propose(&control.raft, now, actions, PROPOSE_DEADLINE).await {
                Err(store::Error::Refused(refusal)) => tracing::debug!(
                    object.kind = refusal.kind().word(),
                    object.id = refusal.id,
                    reason = refusal.message,
                    "a step of a stack was refused; the next plan replaces it"
                ),
                result => drop(result?),
            }
        }
        if !continues {
            return Ok(next_wake.map(|at| at.since(now)));
        }
    }
    Ok(Some(Duration::ZERO))
}
