//! All decisions about a request, as pure functions: is it valid, where does it go, and what does the task receive?

mod certain;
pub(crate) mod decide;
pub(crate) mod escape;
pub(crate) mod etag;
pub(crate) mod framing;
pub(crate) mod headers;
mod path;
pub(crate) mod preflight;
pub(crate) mod rejection;
pub(crate) mod routes;
pub(crate) mod upgrade;
