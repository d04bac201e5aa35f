//! Decides whose turn it is in a stack that deploys automatically: that of a commit, or that of a new image.
//!
//! One of them is deployed at a time, so that each failure has one cause and one way back. A commit that is due goes
//! first, because a user waits for it, and a tag may never stop moving.

use std::time::Duration;

use skep_domain::source::due_at;
use skep_proto::id::{StackId, StackSourceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{DeploymentResult, Stack, StackSource};
use skep_state::State;

use super::history;

/// How long a commit keeps its turn after the last poll. Git sync does not poll while it builds, for at most this long.
const MAX_BUILD_TIME: Duration = Duration::from_hours(2);

/// What a poll has found for a stack.
#[derive(Clone, Copy)]
pub enum AutomaticUpdate<'a> {
    /// The newest commit of this repository.
    Commit(&'a StackSource),
    /// A new image of a followed tag.
    Image,
}

/// What an update waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// A deployment that the update must not replace.
    Deployment,
    /// The monitoring period of a new image. A commit would prevent its rollback.
    MonitoringPeriod,
    /// A commit that is due, or whose images are being built.
    Commit,
}

/// What an update for the stack with this name waits for. `None`: it is its turn.
pub fn wait_reason(state: &State, name: &str, update: AutomaticUpdate<'_>, now: UnixTime) -> Option<WaitReason> {
    let stack = state.stack(StackId::new(name)).unwrap_or_default();
    match update {
        AutomaticUpdate::Commit(source) => before_commit(&stack, source, now),
        AutomaticUpdate::Image if stack.deploying().is_some() => Some(WaitReason::Deployment),
        AutomaticUpdate::Image => {
            let source = state.stack_source(StackSourceId::new(name))?;
            let is_due = due_at(&source).is_some_and(|due| due <= now);
            let is_in_progress = now.since(UnixTime::from_ns(source.polled_ns)) < MAX_BUILD_TIME;
            (is_due && is_in_progress).then_some(WaitReason::Commit)
        }
    }
}

/// A commit replaces the deployment of other files. One that a user has asked for skips the monitoring period.
fn before_commit(stack: &Stack, source: &StackSource, now: UnixTime) -> Option<WaitReason> {
    let newest = stack.newest().filter(|deployment| history::delays_commits(deployment))?;
    if newest.result() == DeploymentResult::Deploying {
        return Some(WaitReason::Deployment);
    }
    let is_monitored = history::is_automatic_revision(newest) && now < UnixTime::from_ns(newest.monitored_until_ns);
    (is_monitored && !source.attempt().is_requested).then_some(WaitReason::MonitoringPeriod)
}
