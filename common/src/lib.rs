//! Helpers that several crates use. They do not depend on managers, workers or the API.
#![forbid(unsafe_code)]

pub mod callers;
pub mod container;
pub mod debounce;
pub mod env_file;
pub mod file;
pub mod frames;
mod hint;
pub mod host_ips;
mod ipv6;
pub mod log_driver;
mod mac;
pub mod names;
pub mod readiness;
pub mod record;
pub mod schedule_labels;
mod subnet;
pub mod template;
pub mod text;
pub mod timer;
pub mod units;
pub mod versions;

pub use hint::{Hinted, error_chain};
pub use ipv6::Ipv6Range;
pub use mac::Mac;
pub use subnet::Subnet;
