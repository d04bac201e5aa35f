//! Maps errors to HTTP responses: a status code and `{"message": …}`, as clients of the Engine API expect.

use std::fmt::Display;

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use skep_admission::access::Denial;
use skep_model::ErrorBody;
use tonic::{Code, Status};

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// HTTP status of the response.
    pub status: StatusCode,
    /// What failed, on which object, and what to do next.
    pub message: String,
}

impl ApiError {
    /// An error with an HTTP status.
    pub fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string() }
    }

    /// 400: the request is invalid.
    pub fn bad_request(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 404: the object does not exist.
    pub fn not_found(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// 409: the object already exists or is in use.
    pub fn conflict(message: impl Display) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// 500: the node failed to execute a valid request.
    pub fn internal(message: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// 501: Skep does not support the request.
    pub fn unsupported(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    /// 503: the request is for other nodes, and this node is not a manager.
    pub(crate) fn only_managers_forward() -> Self {
        Self::unavailable(
            "This node is not a swarm manager. Only managers answer for the containers and volumes of other nodes.",
        )
    }

    /// 503: the node is not in the required state.
    pub fn unavailable(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.status == StatusCode::NOT_MODIFIED {
            return self.status.into_response();
        }
        // The extension is for the audit log.
        (self.status, axum::Extension(self.clone()), Json(ErrorBody { message: self.message })).into_response()
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Forbidden(_) | Denial::Quota(_) => Self::new(StatusCode::FORBIDDEN, denial),
            Denial::Hidden(_) => Self::not_found(denial),
        }
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Cancelled => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, status.message())
    }
}

/// For BuildKit clients, which speak gRPC.
impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let code = match error.status {
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::BAD_REQUEST => Code::InvalidArgument,
            StatusCode::NOT_IMPLEMENTED => Code::Unimplemented,
            _ => Code::Unknown,
        };
        Self::new(code, error.message)
    }
}

impl From<skep_engine::Error> for ApiError {
    fn from(error: skep_engine::Error) -> Self {
        use skep_engine::Error as E;
        let status = match error {
            E::NotFound { .. } | E::NoVolume(_) | E::NoFile { .. } => StatusCode::NOT_FOUND,
            E::Invalid(_) => StatusCode::BAD_REQUEST,
            E::Conflict(_) | E::Unavailable(_) => StatusCode::CONFLICT,
            E::Unchanged(_) => StatusCode::NOT_MODIFIED,
            E::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

impl From<skep_image::Error> for ApiError {
    fn from(error: skep_image::Error) -> Self {
        use skep_image::Error as E;
        // The message of an error often contains the message of its cause.
        let text = skep_common::error_chain(&error);
        match error {
            // Clients look for these words.
            E::NotFound(name) => Self::not_found(format!("No such image: {name}")),
            E::Conflict { .. } => Self::conflict(text),
            E::Io { .. } | E::Damaged { .. } | E::Busy { .. } => Self::internal(text),
            _ => Self::bad_request(text),
        }
    }
}

impl From<skep_registry::Error> for ApiError {
    fn from(error: skep_registry::Error) -> Self {
        use skep_registry::Error as E;
        let text = error.to_string();
        match error {
            E::Image(error) => error.into(),
            E::NoManifest(_) | E::Denied { .. } | E::NoPlatform { .. } => Self::not_found(text),
            E::Unauthorized { .. } | E::NoCredentials(_) => Self::new(StatusCode::UNAUTHORIZED, text),
            _ => Self::internal(text),
        }
    }
}

impl From<tokio::task::JoinError> for ApiError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(format!("a background task panicked or was cancelled: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn error_causes_are_not_repeated() {
        let cause = || io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends early");
        let text = |why: String| ApiError::from(skep_image::Error::Archive { why, source: Some(cause()) }).message;
        let repeats = text(cause().to_string());
        assert_eq!(repeats.matches("the archive ends early").count(), 1, "{repeats}");
        let adds = text("its third file".to_owned());
        assert!(adds.ends_with("its third file: the archive ends early"), "{adds}");
    }

    #[test]
    fn grpc_codes_map_to_http_statuses() {
        for (code, expected) in [
            (Code::InvalidArgument, 400),
            (Code::FailedPrecondition, 400),
            (Code::NotFound, 404),
            (Code::AlreadyExists, 409),
            (Code::Aborted, 409),
            (Code::PermissionDenied, 403),
            (Code::Unimplemented, 501),
            (Code::Unavailable, 503),
            (Code::DeadlineExceeded, 503),
            (Code::Internal, 500),
        ] {
            assert_eq!(ApiError::from(Status::new(code, "x")).status.as_u16(), expected, "{code:?}");
        }
    }
}
