//! Compose files: reads them, and describes a stack as requests of the Engine API.
//!
//! [`load`] makes one document of all files: it replaces variables, follows `include` and `extends`, and writes each short form
//! as its long form. [`Stack::new`] converts the document. [`differences`] compares what is wanted with what exists.
//!
//! The published crates for Compose files have types for the final document only. Variables, merging and `extends` come before
//! that, so this crate works on documents.
#![forbid(unsafe_code)]

mod budget;
mod difference;
mod env_file;
mod error;
mod fields;
mod load;
mod merge;
mod normalize;
mod objects;
mod ports;
mod security;
mod service;
mod stack;
mod tags;
mod variables;

pub use difference::{Difference, differences};
pub use error::Error;
pub use load::{Read, Sources, load};
pub use objects::Object;
pub use ports::{NewPort, addresses_of, replace_ports};
pub use service::{Build, Condition, Service};
pub use stack::{NAMESPACE_LABEL, Stack};
