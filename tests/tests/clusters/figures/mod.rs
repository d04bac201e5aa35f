//! What a cluster measures, and what it does with the figures.

mod metrics;
mod page;
mod reactions;
