//! What keeps a handler from answering, and the deadlines of calls.

use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use http::StatusCode;

use crate::need::Need;

/// Longer than an election.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(15);
/// For a call that asks a registry, a Git server or a backup repository.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_mins(2);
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
    #[error("there is no page at this address")]
    NoScreen,
    #[error("this request is not valid")]
    Address(#[source] serde_urlencoded::de::Error),
    #[error("this needs {0}")]
    Lacks(Need),
    /// The request makes no sense, or its work has failed.
    #[error("{0}")]
    Refused(String),
    #[error("the form has errors")]
    Fields(Vec<FieldError>),
}

/// What is wrong with one field of a form. The browser shows it beside the field.
#[derive(Debug)]
pub(crate) struct FieldError {
    pub(crate) field: String,
    /// In a field with many lines, from 1.
    pub(crate) line: Option<usize>,
    pub(crate) text: String,
}

impl FieldError {
    pub(crate) fn new(field: &str, text: impl Into<String>) -> Self {
        Self { field: field.to_owned(), line: None, text: text.into() }
    }
}

impl Error {
    pub(crate) fn field(field: &str, text: impl Into<String>) -> Self {
        Self::Fields(vec![FieldError::new(field, text)])
    }

    /// Another user has changed what a dialog has shown.
    pub(crate) fn outdated(what: &str) -> Self {
        Self::Refused(format!("{what} has changed since this dialog was opened, so nothing was changed; open it again"))
    }

    /// Whether the API has refused the content of a request, and not its sender.
    pub(crate) fn is_about_input(&self) -> bool {
        matches!(self, Self::Api(_)) && matches!(self.status(), StatusCode::BAD_REQUEST | StatusCode::CONFLICT)
    }

    /// Puts an error about the content of a request beside the field that it has come from.
    pub(crate) fn beside(self, field: &str) -> Self {
        if self.is_about_input() { Self::field(field, self.text()) } else { self }
    }

    /// Like [`Self::beside`], for a request from several fields. The API names no field, so the first of some words
    /// that its message has decides.
    pub(crate) fn beside_by_word(self, fields: &[(&str, &str)], otherwise: &str) -> Self {
        let text = self.text();
        self.beside(fields.iter().find(|(word, _)| text.contains(word)).map_or(otherwise, |(_, field)| field))
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Api(error) => {
                error.status().filter(|status| status.as_u16() >= 400).unwrap_or(StatusCode::BAD_GATEWAY)
            }
            Self::Timeout | Self::Uncertain => StatusCode::GATEWAY_TIMEOUT,
            Self::NoScreen => StatusCode::NOT_FOUND,
            Self::Lacks(_) => StatusCode::FORBIDDEN,
            Self::Address(_) | Self::Refused(_) | Self::Fields(_) => StatusCode::BAD_REQUEST,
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

/// Waits for a call that changes something. Without an answer, the change may or may not be stored.
pub(crate) fn change<T, E: Into<Error>>(call: impl Future<Output = Result<T, E>>) -> impl Future<Output = Result<T>> {
    change_within(API_TIMEOUT, call)
}

pub(crate) fn change_within<T, E: Into<Error>>(
    limit: Duration,
    call: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T>> {
    within(limit, call).map_err(|error| if matches!(error, Error::Timeout) { Error::Uncertain } else { error })
}

/// The call moves to the heap, because a handler holds many of them.
pub(crate) fn within<T, E: Into<Error>>(
    limit: Duration,
    call: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T>> {
    tokio::time::timeout(limit, Box::pin(call)).map(|result| result.map_err(|_| Error::Timeout)?.map_err(Into::into))
}
