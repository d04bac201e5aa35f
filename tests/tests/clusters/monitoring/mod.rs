//! What a cluster measures, and what it does with the metrics.

mod metrics;
mod dashboard;
mod reactions;
