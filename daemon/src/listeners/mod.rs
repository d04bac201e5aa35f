//! The sockets on which clients reach the Engine API.

pub(crate) mod api_socket;
pub(crate) mod caller;
pub(crate) mod tls_listener;
