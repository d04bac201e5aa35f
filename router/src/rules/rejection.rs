//! The reasons for which the router answers instead of a task.

use http::StatusCode;

/// Why a request gets no response of a task. The text is the page for the client, and names nothing of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("The length or the encoding of the request is invalid or ambiguous.")]
    Framing,
    #[error("The request needs exactly one valid host name.")]
    Host,
    #[error("The path is invalid or ambiguous.")]
    Path,
    #[error("The request asks for an invalid protocol upgrade.")]
    Upgrade,
    #[error("A user name and a password are required.")]
    Password,
    #[error("Requests from your address are not allowed.")]
    Address,
    #[error("No service has this host name and path.")]
    NoRoute,
    #[error("This server is no forward proxy.")]
    Connect,
    #[error("The body of the request did not arrive in time.")]
    SlowClient,
    #[error("The body of the request is too large.")]
    TooLarge,
    #[error("Too many passwords are being checked. Try again later.")]
    TooManyPasswords,
    #[error("The service can't be reached, or its response is invalid.")]
    TaskFailed,
    #[error("The service has no ready task. Try again later.")]
    NoTask,
    #[error("The server has too many requests. Try again later.")]
    Overloaded,
    #[error("The service did not answer in time.")]
    SlowTask,
}

impl Rejection {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Framing | Self::Host | Self::Path | Self::Upgrade => StatusCode::BAD_REQUEST,
            Self::Password => StatusCode::UNAUTHORIZED,
            Self::Address => StatusCode::FORBIDDEN,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::Connect => StatusCode::METHOD_NOT_ALLOWED,
            Self::SlowClient => StatusCode::REQUEST_TIMEOUT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooManyPasswords => StatusCode::TOO_MANY_REQUESTS,
            Self::TaskFailed => StatusCode::BAD_GATEWAY,
            Self::NoTask | Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::SlowTask => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    /// Whether the following bytes of an HTTP/1 connection can't be trusted to be a request.
    pub(crate) fn closes(self) -> bool {
        self.status() == StatusCode::BAD_REQUEST || matches!(self, Self::Connect | Self::SlowClient | Self::TooLarge)
    }
}
