//! Certificates, rights of nodes, and hostile input.

pub(crate) mod access;
pub(crate) mod assignments;
pub(crate) mod autolock;
pub(crate) mod certificates;
pub(crate) mod foreign_input;
pub(crate) mod hostile_worker;
pub(crate) mod node_removal;
pub(crate) mod root_ca;
