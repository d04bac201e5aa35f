//! Remembers the slots of a service that need no action until their tasks or nodes change. A round counts these
//! *resting* slots, and reads only the others. So a report costs the same in a service of any size, also during an
//! update.
//!
//! This only saves time: a round that reads all slots comes to the same result.
//!
//! Cost: a change of a service reads all its tasks, as do the start and the end of an update or of a job's run. A
//! report reads those that are stopping or being replaced. A step of an update reads the waiting tasks of all updates.
//! Each round reads the tasks that leave the balancers, and those whose monitoring only lacks a heartbeat.

use std::collections::BTreeSet;

use skep_proto::time::UnixTime;
use skep_proto::v1::Service;
use skep_state::State;

use super::slots::{self, Slot, SlotState, Slots};
use crate::round::dirty::Dirty;
use crate::round::slot_key::{OwnedSlotKey, SlotKey, SlotSet};

/// The slots of a service that the current round has not read. Each counts as a replica. The default value is empty.
#[derive(Debug, Default)]
pub(crate) struct Resting {
    pub(super) all: SlotSet,
    /// Those with [`Rest::Unfinished`].
    pub(super) unfinished: SlotSet,
    /// During an update: no new task in these slots became ready later.
    pub(super) last_ready: UnixTime,
    /// Between two rounds: the slots that do not rest.
    active: BTreeSet<OwnedSlotKey>,
}

/// How a slot rests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    Finished,
    /// Its task waits for its turn in an update, or belongs to a job and has not ended.
    Unfinished,
}

impl Resting {
    /// Begins a round. Returns the slots that still rest after the changes in `dirty`, and the part to read.
    pub(super) fn resume(last: Option<Self>, dirty: Dirty) -> (Self, Dirty) {
        // Reading numbered slots in order is quicker than looking up most of them. Reading those of a global service
        // reads all nodes.
        let are_few = |keys: &BTreeSet<OwnedSlotKey>, resting: &Self| {
            keys.len() as u64 <= resting.all.len() || matches!(keys.first(), Some(OwnedSlotKey::Node(_)))
        };
        match (last, dirty) {
            (Some(mut resting), Dirty::Slots(mut keys)) if are_few(&keys, &resting) => {
                keys.iter().for_each(|key| _ = resting.remove(key));
                keys.append(&mut resting.active);
                (resting, Dirty::Slots(keys))
            }
            _ => (Self::default(), Dirty::Service),
        }
    }

    /// Adds those of `keys` to `slots` that rest. Not for jobs, whose slots also have tasks of earlier runs.
    pub(super) fn read<'a>(
        &mut self,
        view: &'a State,
        service: &Service,
        keys: Vec<OwnedSlotKey>,
        slots: &mut Slots<'a>,
    ) {
        let part = Dirty::Slots(keys.into_iter().filter(|key| self.remove(key)).collect());
        slots.extend(slots::group(&part.tasks(view, service)).into_iter().map(|(key, slot)| {
            let state = if slot.live.is_empty() { SlotState::Done } else { SlotState::Live };
            (key, Slot { state, was_idle: true, ..slot })
        }));
    }

    /// Like [`Resting::read`], for all slots.
    pub(super) fn read_all<'a>(&mut self, view: &'a State, service: &Service, slots: &mut Slots<'a>) {
        self.read(view, service, self.all.iter().collect(), slots);
        self.last_ready = UnixTime::EPOCH;
    }

    /// Ends a round. `rest` tells how a steady slot without a decision rests; `None`: it does not.
    pub(super) fn store<'a>(&mut self, slots: &Slots<'a>, mut rest: impl FnMut(&Slot<'a>) -> Option<Rest>) {
        let (mut resting, mut active) = (Vec::new(), Vec::new());
        for slot in slots.values() {
            // A node without a task of a global service gets one only when it changes.
            let is_absent = slot.state == SlotState::Empty
                && (slot.newest.is_none() || slot.was_idle && matches!(slot.key, SlotKey::Node(_)));
            match (slot.was_idle && slot.is_steady() && !slot.created).then(|| rest(slot)).flatten() {
                Some(rest) => resting.push((slot.key, rest)),
                None if is_absent => {}
                None => active.push(slot.key.into()),
            }
        }
        self.active = active.into_iter().collect();
        self.all.add(resting.iter().map(|(key, _)| *key));
        self.unfinished.add(resting.iter().filter(|(_, rest)| *rest == Rest::Unfinished).map(|(key, _)| *key));
    }

    /// After [`Resting::store`]: lets the next round read a slot.
    pub(super) fn keep_active(&mut self, key: SlotKey<'_>) {
        self.remove(&key.into());
        self.active.insert(key.into());
    }

    fn remove(&mut self, key: &OwnedSlotKey) -> bool {
        self.unfinished.remove(key);
        self.all.remove(key)
    }
}
