//! Jobs: a task in each slot has to succeed once. A change of the task specification starts a new run of the job, once the
//! tasks of the last one have ended.

use std::sync::Arc;

use skep_proto::v1::{ReplicatedJob, Service, Task};

use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, create_task};
use crate::retire::drain::stop;
use crate::round::draft::Draft;
use crate::round::slot_key::SlotKey;

/// Stops tasks of earlier runs and surplus tasks, and removes them from `tasks`. Returns those of earlier runs that may still work.
pub(crate) fn stop_outdated<'a>(
    draft: &mut Draft<'_>,
    service: &Service,
    tasks: &mut Vec<&'a Arc<Task>>,
) -> Vec<&'a Arc<Task>> {
    let is_earlier = |task: &&Arc<Task>| task.spec_version != service.spec_version && task.occupies_node();
    let earlier = tasks.iter().copied().filter(is_earlier).collect();
    tasks.retain(|task| {
        let current = service.is_in_run(task);
        if !current && !task.observed().is_terminal() {
            stop(draft, task, "the job or its number of tasks has changed");
        }
        current
    });
    earlier
}

/// Creates tasks until `total_completions` of them have succeeded, at most `max_concurrent` at a time.
pub(crate) fn run(
    draft: &mut Draft<'_>,
    service: &Service,
    spec: ReplicatedJob,
    slots: &mut Slots<'_>,
    ids: &mut Ids<'_>,
) {
    let is_busy =
        |slot: &&Slot<'_>| matches!(slot.state, SlotState::Live | SlotState::Restart { .. } | SlotState::Stopping);
    let busy = slots.values().filter(is_busy).count() as u64;
    for slot in slots.values_mut() {
        if let SlotState::Restart { not_before } = slot.state {
            create_task(draft, service, slot, Some(not_before), ids);
        }
    }
    let mut to_start = spec.max_concurrent.saturating_sub(busy);
    for number in 1..=spec.total_completions {
        if to_start == 0 {
            break;
        }
        let key = SlotKey::Number(number);
        let slot = slots.entry(key).or_insert_with(|| Slot::empty(key));
        if slot.state == SlotState::Empty {
            create_task(draft, service, slot, None, ids);
            to_start -= 1;
        }
    }
}
