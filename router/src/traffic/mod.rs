//! Counts requests by service, and by route within a service.
//!
//! The process reports what it has counted since its last answer, and the daemon adds that up. So the totals continue
//! when a process is replaced, and an idle router reports nothing.

mod counts;
#[cfg(test)]
mod tests;
mod totals;
mod unreported;

pub(crate) use counts::RouteTraffic;
pub use counts::{LATENCY_BOUNDS, Traffic};
pub use totals::{ServiceTraffic, TrafficTotals};
pub(crate) use unreported::{CountedRequest, Unreported};
