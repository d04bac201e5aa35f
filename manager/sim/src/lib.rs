//! Simulates a whole cluster in one thread, with simulated time.
//!
//! The decisions are real: the state, the planner, stacks, moves, conditions, the life cycle of containers, the
//! leases, and the probes of paths. What surrounds them is a model, and that model is the truth against which they
//! are checked.
//!
//! ```text
//! seed --generate--> script --> simulation --> violations --shrink--> a short script
//!                                 |- managers   a log, its leader, and the requests of users
//!                                 |- world      machines, disks, processes, clocks and networks
//!                                 '- check      the promises, and how often each was checked
//! ```
//!
//! Only [`generate`] uses random numbers, so a script always has the same outcome. [`script`] describes the language.
//! Tests that scripts can't express drive the same managers and machines with a [`Stepper`].
#![forbid(unsafe_code)]

mod check;
mod generate;
mod managers;
pub mod script;
mod search;
mod show;
mod shrink;
mod simulation;
mod stepper;
mod world;

pub use check::{Coverage, Violation};
pub use generate::{Feature, generate};
pub use managers::Log;
pub use search::{SeedSearch, Summary};
pub use shrink::shrink;
pub use simulation::{Outcome, RunOptions, run};
pub use stepper::Stepper;
pub use world::ImageFault;
