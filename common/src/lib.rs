//! Helpers that several crates use. They do not depend on managers, workers or the API.
#![forbid(unsafe_code)]

pub mod container;
pub mod debounce;
pub mod env_file;
pub mod file;
pub mod frames;
mod hint;
pub mod image_name;
mod ipv6;
pub mod labels;
pub mod log_driver;
mod mac;
pub mod names;
pub mod path;
pub mod phrases;
pub mod reach;
pub mod record;
pub mod source;
mod subnet;
pub mod template;
pub mod text;
pub mod timer;
pub mod token;
pub mod tunnel;
pub mod units;

pub use hint::{Hinted, error_chain, inline_hints, shortened};
pub use ipv6::{Ipv6Range, PrefixError};
pub use mac::Mac;
pub use subnet::Subnet;
