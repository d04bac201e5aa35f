//! The Engine API of one node, with the clients and programs that people use.

pub(crate) mod api;
pub(crate) mod build;
pub(crate) mod clients;
pub(crate) mod compatibility;
pub(crate) mod containers;
pub(crate) mod daemon;
pub(crate) mod declarative;
pub(crate) mod docker;
pub(crate) mod dockerfiles;
pub(crate) mod many_containers;
pub(crate) mod programs;
pub(crate) mod read_back;
pub(crate) mod registry;
pub(crate) mod tools;
pub(crate) mod updates;
