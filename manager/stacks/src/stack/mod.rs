//! Stacks: applications whose revisions the leader deploys.
//!
//! The cluster API calls [`prepare`] for a deployment or rollback. It deploys the request on a copy of the state, which
//! validates all of it and gives the plan, and returns the actions that store the revision. The leader's loop calls
//! [`plan`], which takes the same steps on the real state: networks, secrets and configs, then each service after those
//! that it depends on, then the removals.
//!
//! Each command of [`plan`] is atomic, and records its steps in the stack. So a new leader continues where the last one
//! has stopped, and no step is taken twice, which would undo what a user has changed since.
//!
//! Cost: the start and the end of a deployment read all volumes, and the waiting tasks whose data has no node. Between
//! them, all nodes and the stack's tasks are read at intervals: twice a second with 10,000 nodes.
//!
//! # Walk: a stack
//!
//! 1. `skep stack deploy` reads the files, builds the images, and sends one document
//!    (`cli/src/commands/stack/deploy.rs`). The node resolves the images (`daemon/api/src/stacks/mod.rs`).
//! 2. The leader takes all steps of the deployment on a copy of its state (`manager/stacks/src/stack/preview.rs`). That
//!    validates the request, and what differs afterwards is the plan. One command stores the revision; parts that
//!    exceed a log entry go first (`manager/stacks/src/stack/request.rs`).
//! 3. After each round of the planner, the leader takes the steps that are due (`manager/stacks/src/stack/deploy.rs`),
//!    with the same functions (`manager/stacks/src/stack/apply.rs`). The command that takes a step also records it in
//!    the stack, so a new leader continues, and a change by a user is noticed. A step waits for a job that it would
//!    interrupt (`manager/stacks/src/stack/jobs.rs`). A new task counts as working only up to the last heartbeats of
//!    the nodes.
//! 4. Each service gets a verdict within a limited time (`manager/plan/src/verdict/mod.rs`). The command that
//!    records a failure also stores the rollback: a revision with the content of the last good one
//!    (`manager/stacks/src/stack/history.rs`).
//! 5. A failure in the next five minutes still counts against the revision (`manager/stacks/src/stack/monitoring.rs`).
//! 6. The client polls the stack and prints its result (`cli/src/commands/stack/watch.rs`).

mod apply;
mod automatic_revision;
mod batch;
mod content;
mod deploy;
mod document;
mod error;
mod failure;
mod feasibility;
mod followed_images;
mod history;
mod inputs;
mod jobs;
mod monitoring;
mod preview;
pub mod queue;
mod removal;
mod request;
mod route_check;
mod routes;
pub mod source;
mod takeover;
mod times;
mod view;

use skep_plan::secret_versions::STAGING_TIME;
use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, DeploymentResult, Stack, StackRevision};
use skep_state::State;

pub(crate) use automatic_revision::{create_automatic_revision, defined_services};
use batch::StepBatch;
pub use content::missing_services;
pub use deploy::monitored_until;
pub use error::Error;
pub use history::failed_request;
pub use inputs::settings;
pub use monitoring::MONITORING_PERIOD;
pub use removal::remove;
pub use request::{Prepared, prepare};
pub use times::RoundTimes;
pub use view::{list, view};

/// The next steps of all stacks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StackRound {
    /// Commands to propose in this order. The actions of each succeed or fail together. The next round replaces a
    /// refused one.
    pub commands: Vec<Vec<Action>>,
    /// When to plan again if nothing changes before.
    pub next_wake: Option<UnixTime>,
    /// A command had no room for all steps that are due. The next round should follow before tasks are planned, so that
    /// those do not follow an intermediate specification.
    pub continues: bool,
}

/// Plans the next steps of all stacks. `ids` generates unique ids. Call it after each round of the
/// [`Planner`](skep_plan::Planner).
pub fn plan(state: &State, times: RoundTimes, ids: &mut dyn FnMut() -> String) -> StackRound {
    let mut round = StackRound::default();
    // Each stack sees the steps of those before it, so that their new networks get different subnets.
    let mut latest = state.clone();
    for stack in state.stacks() {
        round
            .commands
            .extend(deploy::end_monitoring(&latest, stack, times.now, ids).map(|next| vec![Action::put(next)]));
        let next_check = monitored_until(stack).map(|_| times.now + monitoring::INTERVAL);
        round.next_wake = round.next_wake.into_iter().chain(next_check).min();
        if !stack.removing && stack.deploying().is_none() && !removal::is_abandoned(state, stack) {
            continue;
        }
        let (mut batch, mut next) = (StepBatch::of_command(latest, times.now), stack.as_ref().clone());
        let exists = if stack.deploying().is_some() {
            let wake = deploy::advance(&mut batch, &mut next, times, ids);
            round.next_wake = round.next_wake.into_iter().chain(wake).min();
            true
        } else {
            removal::advance(&mut batch, &mut next)
        };
        round.continues |= batch.is_full();
        let (after, mut actions) = batch.finish();
        latest = after;
        if stack.removing && stack.work.is_some() {
            actions.extend(source::end(&latest, &stack.id));
        } else if !stack.removing && !exists {
            actions.extend(source::pause(&latest, &stack.id));
        }
        if next.deployments.is_empty() || !exists {
            let parts = state.stack_revisions().filter(|part| is_kept(stack, part));
            actions.extend(parts.map(|part| Action::remove(part.id(), part.meta().version)));
        }
        if !exists {
            actions.push(Action::remove(stack.id(), stack.meta().version));
        } else if !actions.is_empty() || next != **stack {
            // Also if only other objects change: a newer request then refuses the whole command.
            actions.push(Action::put(next));
        }
        round.commands.extend((!actions.is_empty()).then_some(actions));
    }
    if round.commands.is_empty() {
        let unused = state.stack_revisions().filter(|part| is_unused(state, part, times.now));
        let removals: Vec<Action> = unused.map(|part| Action::remove(part.id(), part.meta().version)).collect();
        round.commands.extend((!removals.is_empty()).then_some(removals));
    }
    round
}

/// Whether no kept revision has this content, and no request is about to refer to it.
fn is_unused(state: &State, part: &StackRevision, now: UnixTime) -> bool {
    now.since(part.meta().updated_at()) > STAGING_TIME
        && !state.stack(StackId::new(&part.stack)).is_some_and(|stack| is_kept(&stack, part))
}

fn is_kept(stack: &Stack, part: &StackRevision) -> bool {
    stack.deployments.iter().any(|deployment| deployment.parts.contains(&part.id))
}

/// What the newest deployment of a stack has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StackState<'a> {
    /// A revision is being deployed.
    Deploying {
        /// The number of the revision.
        revision: u64,
        /// When it was stored.
        since: UnixTime,
    },
    /// A deployment has failed, and the managers return to the last good revision.
    RollingBack {
        /// The number of the revision that has failed.
        failed: u64,
        /// Why it has failed.
        cause: &'a str,
        /// When it has failed.
        since: UnixTime,
    },
    /// The newest revision is deployed.
    Deployed,
    /// A deployment has failed, and the stack has the content of the last good revision again.
    RolledBack {
        /// The number of the revision that has failed.
        failed: u64,
        /// Why it has failed.
        cause: &'a str,
        /// When it has failed.
        since: UnixTime,
    },
    /// The newest revision was deployed, and failed during its monitoring period.
    FailedLate {
        /// The number of the revision.
        revision: u64,
        /// Why it has failed.
        cause: &'a str,
        /// When it has failed.
        since: UnixTime,
        /// The revision to which a rollback would return.
        way_back: Option<u64>,
    },
    /// A deployment or rollback has stopped before its end, and nothing continues it.
    HalfDeployed {
        /// The number of the revision.
        revision: u64,
        /// Why it has stopped.
        cause: &'a str,
        /// When it has stopped.
        since: UnixTime,
    },
    /// The stack is being removed.
    Removing,
}

/// What the newest deployment of a stack has left.
pub fn state_of(stack: &Stack) -> StackState<'_> {
    let Some(newest) = stack.newest().filter(|_| !stack.removing) else { return StackState::Removing };
    let (revision, since) = (newest.number, newest.started_at());
    match (newest.result(), stack.deployment(newest.undoes)) {
        (DeploymentResult::Deploying, None) => StackState::Deploying { revision, since },
        (DeploymentResult::Deploying, Some(failed)) => {
            StackState::RollingBack { failed: failed.number, cause: &failed.cause, since }
        }
        (DeploymentResult::Deployed, None) => StackState::Deployed,
        (DeploymentResult::Deployed, Some(failed)) => {
            StackState::RolledBack { failed: failed.number, cause: &failed.cause, since }
        }
        (DeploymentResult::Failed, _) if newest.failed_late => {
            let way_back = history::rollback_target(stack).map(|target| target.number);
            StackState::FailedLate { revision, cause: &newest.cause, since: newest.ended_at(), way_back }
        }
        (DeploymentResult::Failed | DeploymentResult::RolledBack | DeploymentResult::Replaced, _) => {
            StackState::HalfDeployed { revision, cause: &newest.cause, since: newest.ended_at() }
        }
    }
}
