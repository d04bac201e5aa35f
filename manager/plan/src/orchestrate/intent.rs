//! Says why the task of a slot should be replaced. Rollouts, drains and rebalancing only appear here; `step` treats all
//! of them alike.

use skep_domain::constraint::Class;
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::target::Target;
use skep_domain::volumes::follows_data;
use skep_proto::v1::{Availability, Node, ReplacementCause, ReplacementOrder, Task, UpdateOrder};

/// The wish to replace a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Intent {
    pub(super) cause: ReplacementCause,
    pub(super) order: ReplacementOrder,
}

impl Intent {
    /// `None`: the task stays.
    pub(super) fn of(target: &Target<'_>, task: &Task) -> Option<Self> {
        let (rollout, is_outdated) = (Rollout::of(target.service), target.is_outdated(task));
        let cause = match rollout {
            // The successor of an update leaves a drained node, too.
            Rollout::Running if is_outdated => ReplacementCause::Update,
            _ if is_evicted(target, task) => ReplacementCause::Eviction,
            Rollout::Blocked | Rollout::Done if is_outdated => ReplacementCause::Update,
            _ if target.service.relocating.contains(&task.id) => ReplacementCause::Rebalance,
            _ => return None,
        };
        let order = match starts_first(target, task, cause) {
            true => ReplacementOrder::StartFirst,
            false => ReplacementOrder::StopFirst,
        };
        Some(Self { cause, order })
    }
}

fn starts_first(target: &Target<'_>, task: &Task, cause: ReplacementCause) -> bool {
    let (state, spec) = (target.state, target.service.spec());
    let has_data = match cause {
        ReplacementCause::Update => spec.task().container().exclusive_mounts().next().is_some(),
        _ => {
            follows_data(spec)
                || state.spec_of(task).is_none_or(|task_spec| task_spec.container().exclusive_mounts().next().is_some())
        }
    };
    let is_asked_by =
        |node: &Node| node.spec().availability() == Availability::Drain && node.spec().drains_start_first();
    let is_wanted = cause == ReplacementCause::Rebalance
        || rollout::config(target.service).order() == UpdateOrder::StartFirst
        || state.node_of(task).is_some_and(|node| is_asked_by(&node));
    is_wanted && !has_data && task.slot != 0 && task.is_ready()
}

/// Whether a task has to leave its node, even if no other one suits it.
pub(super) fn is_evicted(target: &Target<'_>, task: &Task) -> bool {
    !task.observed().is_terminal()
        && target.state.node_of(task).is_some_and(|node| {
            is_unsuitable(&node, &target.class)
                && (node.spec().availability() == Availability::Drain || !target.is_displaced(task))
        })
}

/// Whether tasks of the class have to leave the node.
pub(super) fn is_unsuitable(node: &Node, class: &Class) -> bool {
    node.spec().availability() == Availability::Drain || class.check(node).is_err()
}
