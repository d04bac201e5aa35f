//! What the steps of one round of the planner share: its inputs, the objects that have changed, and the decisions so
//! far.

pub mod dirty;
pub mod draft;
pub mod inputs;
pub mod slot_key;
pub mod timers;
