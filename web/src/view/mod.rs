//! The elements of which screens are made: pure functions from values of the API to markup.

pub(crate) mod ansi;
pub(crate) mod changes;
pub(crate) mod chart;
pub(crate) mod diagram;
mod error;
pub(crate) mod health;
pub(crate) mod layout;
pub(crate) mod link;
pub(crate) mod map;
pub(crate) mod parts;
pub(crate) mod range;
