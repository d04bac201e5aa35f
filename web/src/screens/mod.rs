//! One module for each screen. A handler reads the API, and pure functions turn the answers into markup.

pub(crate) mod activity;
pub(crate) mod data;
pub(crate) mod deploy;
pub(crate) mod logs;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod nodes;
pub(crate) mod operation;
pub(crate) mod overview;
pub(crate) mod revision;
pub(crate) mod search;
pub(crate) mod service;
pub(crate) mod services;
pub(crate) mod settings;
pub(crate) mod shell;
pub(crate) mod stack;
mod tasks;
pub(crate) mod tokens;
pub(crate) mod traffic;
