//! Decides which requests a router replays, and what their responses show. Pure: the router and the simulator send the
//! requests, and pass in the time.
//!
//! Clients choose what they send, so their errors prove nothing about a task. A router therefore keeps one successful
//! `GET` for each route, a *sample*, and replays it. A *regression* is a sample that fails several times in a row,
//! while it succeeds at the *reference*:
//!
//! | subject | samples | reference | a regression leads to |
//! |---|---|---|---|
//! | a canary | all | a task of the current version | a failed update |
//! | a task at which a request has failed | that of the route | another task | its ejection from the balancer |
//! | the service after a deployment of its stack | all | the service before that deployment | a failed deployment |
//!
//! Errors that only clients get are reported as [`FailingRoute`]s, which cause a warning.
//!
//! # Walk: a release
//!
//! 1. Routers collect samples all the time (`router/replay/src/table.rs`).
//! 2. The first new task is a canary, and gets no requests of clients (`router/src/tasks/ready.rs`). Each router
//!    replays its samples there (`router/replay/src/comparison.rs`), and reports the result in the facts of its node.
//! 3. A regression is a failed check of the canary. Otherwise it is verified after the monitoring period
//!    (`manager/domain/src/verification.rs`).
//! 4. While the tasks are replaced, each client switches to the new version once (`router/src/tasks/affinity.rs`).
//! 5. A deployment of a stack has the samples replayed before its first change and after its last one
//!    (`manager/stacks/src/stack/route_check.rs`).

#![forbid(unsafe_code)]

mod comparison;
mod report;
mod route;
mod table;
#[cfg(test)]
mod tests;
mod verifier;

pub use comparison::HttpOutcome;
pub use report::{CheckPhase, FailingRoute, Regression, ReplaySubject, Report, StackCheck};
pub use route::{HttpRoute, RouteKey};
pub use table::{MAX_SAMPLE_LATENCY, Sample};
pub use verifier::{ROUND_INTERVAL, Replay, Role, Verifier};
