//! Who has sent a request.

/// The user at the other end of a connection. Empty: not known.
#[derive(Clone, Debug)]
pub(crate) struct Caller(pub(crate) String);
