//! What all resources share: connections, the form of a route, API versions, parameters, filters, bodies and their
//! limits.

pub(crate) mod body;
pub(crate) mod caller;
pub(crate) mod clock;
pub(crate) mod connection;
pub(crate) mod file_mode;
pub(crate) mod filters;
pub(crate) mod json;
pub(crate) mod limits;
pub(crate) mod lists;
pub(crate) mod negotiate;
pub(crate) mod params;
pub(crate) mod pipe;
pub(crate) mod query;
pub(crate) mod registry_auth;
pub(crate) mod request_line;
pub(crate) mod route;
pub(crate) mod stream;
pub(crate) mod target;
pub(crate) mod warning;
