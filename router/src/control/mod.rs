//! The life of a router's process: the daemon's side, the process's side, and their messages.

mod messages;
mod ports;
pub(crate) mod process;
pub(crate) mod supervisor;
