//! What keeps a handler from answering, and the deadlines of calls.

use std::time::Duration;

use futures::FutureExt as _;
use http::StatusCode;

use crate::need::Need;

/// Longer than an election.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(15);
/// A screen is shown without a part that takes longer: what is wrong matters most while the managers are slow.
const PART_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Api(#[from] skep_client::Error),
    #[error("the managers did not respond in time")]
    Timeout,
    #[error("the managers did not respond in time; the change may have been made")]
    Uncertain,
    #[error("there is no screen at this address")]
    NoScreen,
    #[error("this address is not valid")]
    Address(#[source] serde_urlencoded::de::Error),
    #[error("this needs {0}")]
    Lacks(Need),
    /// The request makes no sense, or its work has failed.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Api(error) => {
                error.status().filter(|status| status.as_u16() >= 400).unwrap_or(StatusCode::BAD_GATEWAY)
            }
            Self::Timeout | Self::Uncertain => StatusCode::GATEWAY_TIMEOUT,
            Self::NoScreen => StatusCode::NOT_FOUND,
            Self::Lacks(_) => StatusCode::FORBIDDEN,
            Self::Address(_) | Self::Refused(_) => StatusCode::BAD_REQUEST,
        }
    }

    /// Whether the same request would fail again.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self.status(), StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND)
    }

    /// The message with its causes and hints.
    pub(crate) fn text(&self) -> String {
        skep_common::inline_hints(&skep_common::error_chain(self))
    }
}

/// Waits for a call without which there is no answer.
pub(crate) fn required<T, E: Into<Error>>(call: impl Future<Output = Result<T, E>>) -> impl Future<Output = Result<T>> {
    within(API_TIMEOUT, call)
}

/// Waits for a call whose failure costs one part of a screen.
pub(crate) fn optional<T, E: Into<Error>>(call: impl Future<Output = Result<T, E>>) -> impl Future<Output = Result<T>> {
    within(PART_TIMEOUT, call)
}

/// The call moves to the heap, because a handler holds many of them.
pub(crate) fn within<T, E: Into<Error>>(
    limit: Duration,
    call: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T>> {
    tokio::time::timeout(limit, Box::pin(call)).map(|result| result.map_err(|_| Error::Timeout)?.map_err(Into::into))
}
