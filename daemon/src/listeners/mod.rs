//! The sockets on which clients reach the Engine API.

pub(crate) mod api_socket;
pub(crate) mod caller;
mod server_certificate;
pub(crate) mod tasks;
pub(crate) mod tls_listener;
