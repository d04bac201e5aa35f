//! Derives the progress of an update from the slots of its service.

use std::sync::Arc;

use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Task, TaskState, UpdateConfig};

use super::is_ready;
use super::target::Target;
use crate::nodes::is_lost;
use crate::orchestrate::restart;
use crate::orchestrate::slots::{Slot, SlotState};
use crate::schedule::is_refused;

/// The progress of an update. Slots are indexes in the list of replicas.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Number of slots that the service should have.
    pub(super) total: u64,
    /// Outdated slots, except those in `refused`. Slots without a ready task come first.
    pub(super) outdated: Vec<usize>,
    /// Outdated slots for whose newest task the scheduler has found no node.
    pub(super) refused: Vec<usize>,
    /// Number of slots whose new task is not ready yet.
    pub(super) starting: u64,
    /// Those of the starting slots whose new task is not on a node yet.
    pub(super) unassigned: Vec<usize>,
    /// Those of the starting slots whose new task is tied to a node that is down.
    pub(super) lost: Vec<usize>,
    /// Number of slots that are neither outdated nor settled. Includes `starting`.
    pub(super) unsettled: u64,
    /// Number of slots in which a task with the new specification failed.
    failed: u64,
    pub(super) failed_task: OwnedTaskId,
    /// Slots whose new task failed while the old one still runs, because of the order start-first.
    pub(super) to_restart: Vec<usize>,
    /// When the latest new task became ready or failed.
    pub(super) last_ready: UnixTime,
    /// When the next unsettled slot is settled.
    pub(super) next_settled: Option<UnixTime>,
}

impl Survey {
    /// `resting`: the number of further slots. Each has a task that works, and is settled or comes after the outdated
    /// ones in `list`.
    pub(super) fn of(
        target: &mut Target<'_>,
        config: &UpdateConfig,
        list: &[&mut Slot<'_>],
        resting: u64,
        now: UnixTime,
    ) -> Self {
        let (view, service) = (target.state, target.service);
        let mut survey = Self { total: list.len() as u64 + resting, ..Self::default() };
        let mut serving = Vec::new();
        for (at, slot) in list.iter().enumerate() {
            let failed_at = slot.newest.and_then(|newest| restart::failed_at(service, newest));
            if failed_at.is_some() {
                let failed = slot.ended.iter().rfind(|t| t.has_failed() && t.spec_version == service.spec_version);
                survey.failed += 1;
                survey.failed_task =
                    failed.or(slot.newest.as_ref()).map(|task| task.id().to_owned()).unwrap_or_default();
            }
            let current = current_task(slot);
            let is_outdated = current.is_some_and(|task| target.is_outdated(task));
            let since = match current {
                _ if failed_at.is_some() => failed_at,
                Some(task) if slot.state == SlotState::Done || (task.is_ready() && slot.live.len() == 1) => {
                    Some(task.meta().updated_at())
                }
                _ => None,
            };
            match since {
                _ if is_outdated && failed_at.is_none() => match current {
                    Some(task) if is_refused(task) => survey.refused.push(at),
                    _ if is_ready(slot) => serving.push(at),
                    _ => survey.outdated.push(at),
                },
                Some(since) => {
                    if is_outdated {
                        survey.to_restart.push(at);
                    }
                    survey.last_ready = survey.last_ready.max(since);
                    let settled = since + config.delay();
                    if settled > now {
                        survey.unsettled += 1;
                        survey.next_settled = Some(survey.next_settled.map_or(settled, |earlier| earlier.min(settled)));
                    }
                }
                // The task of a global service has ended on a node that gets no new tasks.
                None if matches!(slot.state, SlotState::Restart { .. }) => {}
                None => {
                    survey.starting += 1;
                    survey.unsettled += 1;
                    match current.filter(|task| task.observed() >= TaskState::Assigned) {
                        None => survey.unassigned.push(at),
                        Some(task) if is_lost(view, task) => survey.lost.push(at),
                        Some(_) => {}
                    }
                }
            }
        }
        survey.outdated.append(&mut serving);
        survey
    }

    pub(super) fn has_outdated(&self) -> bool {
        !self.outdated.is_empty() || !self.refused.is_empty()
    }

    /// Whether more tasks failed than the configuration allows.
    pub(super) fn has_failed(&self, config: &UpdateConfig) -> bool {
        #[expect(clippy::cast_precision_loss, reason = "a ratio of counts far below 2^52")]
        let ratio = self.failed as f64 / self.total.max(1) as f64;
        ratio > config.max_failure_ratio
    }
}

/// The task that a slot keeps if it is not outdated.
pub(super) fn current_task<'a>(slot: &Slot<'a>) -> Option<&'a Arc<Task>> {
    match slot.state {
        _ if slot.created => None,
        SlotState::Live => slot.live.last().copied(),
        SlotState::Done => slot.newest,
        _ => None,
    }
}
