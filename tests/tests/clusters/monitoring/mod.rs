//! What a cluster measures, and what it does with the metrics.

mod dashboard;
mod metrics;
mod reactions;
