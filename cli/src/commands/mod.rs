//! One module for each noun of the command line. A command uses the client, `ui` and `flags`, and never another
//! command.

pub(crate) mod access;
pub(crate) mod container;
pub(crate) mod context;
#[cfg(target_os = "linux")]
pub(crate) mod daemon;
#[cfg(target_os = "linux")]
pub(crate) mod doctor;
pub(crate) mod image;
#[cfg(target_os = "linux")]
pub(crate) mod lab;
#[cfg(target_os = "linux")]
pub(crate) mod migrate;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod page;
pub(crate) mod route;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod stack;
pub(crate) mod status;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod task;
pub(crate) mod upgrade;
pub(crate) mod volume;
