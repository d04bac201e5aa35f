//! Processes without privileges that outlive the daemon: what the resolver, the proxy and the router have in common.
//!
//! Each process listens on a socket in a directory. That is how the next daemon finds it.

mod connection;
mod inside;
mod outside;

pub use connection::Connection;
pub use inside::{detach, drop_privileges, forbid_children, removed};
pub use outside::{Detached, Host, RESPONSE_TIMEOUT, binary_name};
