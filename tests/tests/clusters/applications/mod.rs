//! Applications: stacks with real programs and data, and updates that lack nodes.

mod examples;
pub(crate) mod rollouts;
pub(crate) mod shop;
