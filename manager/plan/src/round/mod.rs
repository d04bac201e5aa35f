//! What the steps of one round of the planner share: its inputs, the objects that have changed, and the decisions so
//! far.

pub(crate) mod dirty;
pub(crate) mod draft;
pub(crate) mod inputs;
pub(crate) mod slot_key;
pub(crate) mod timers;
