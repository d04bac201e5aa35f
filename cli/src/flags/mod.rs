//! Flags that several commands share, and parsers for the values of flags.

#[cfg(target_os = "linux")]
pub(crate) mod daemon;
pub(crate) mod health;
pub(crate) mod input;
pub(crate) mod parse;
pub(crate) mod verification;
