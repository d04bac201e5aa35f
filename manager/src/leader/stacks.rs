//! Proposes the steps of the deployments of stacks, after each round of the planner.
//!
//! They are commands of their own for two reasons: a step and its record have to succeed or fail together, and tasks refer to the log
//! index at which their service has changed, which is not known in the same command.

use std::time::Duration;

use skep_plan::stack::{self, RoundTimes, StackRound};
use skep_proto::time::UnixTime;

use super::PROPOSE_DEADLINE;
use crate::control::Control;
use crate::store;

/// The most rounds in a row. Each stores up to 1 MiB for a stack, and nodes and tasks must not wait for all of a large one.
const MAX_ROUNDS: usize = 8;

/// Takes the steps that are due. `led_for`: the time since the election. Returns the time until the next steps are due.
pub(super) async fn advance(control: &Control, led_for: Duration) -> Result<Option<Duration>, store::Error> {
    for _ in 0..MAX_ROUNDS {
        let state = control.store.view().state;
        if state.stacks().next().is_none() && state.stack_revisions().next().is_none() {
            return Ok(None);
        }
        let now = UnixTime::from(control.clocks.now());
        let plan = move || stack::plan(&state, RoundTimes { now, elected_at: now - led_for }, &mut skep_proto::id::new);
        let StackRound { commands, next_wake, continues } = match tokio::task::spawn_blocking(plan).await {
            Ok(round) => round,
            Err(panic) => {
                tracing::error!(error = %panic, "the planner of stacks panicked; this is a bug, please report it");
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
