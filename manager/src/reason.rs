//! The reasons why the CA refuses a request. They travel in the metadata of a gRPC status, so that nodes need not parse
//! its text.

use tonic::Status;

/// Metadata key of [`Reason`].
const REASON_KEY: &str = "skep-reason";

/// The machine-readable reason of an error of the CA. The names of the variants are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Reason {
    /// The text is not a token.
    TokenMalformed,
    /// The token is for a cluster with another root certificate.
    TokenOtherCluster,
    /// The token's secret was never valid.
    TokenWrong,
    /// The token was valid, and was replaced.
    TokenRotated,
    /// The new certificate would not be valid at the time of the caller's clock.
    Clock,
    /// The caller was removed from the cluster.
    NodeRemoved,
    /// The caller's networks overlap with networks of the cluster, or its data path address can't be used.
    Network,
    /// The caller's binary is too old.
    Version,
    /// The certificate request is invalid.
    Request,
}

impl Reason {
    /// The reason in an error of the CA.
    pub fn of(status: &Status) -> Option<Self> {
        status.metadata().get(REASON_KEY)?.to_str().ok()?.parse().ok()
    }

    pub(crate) fn status(self, message: impl Into<String>) -> Status {
        let mut status = match self {
            Self::TokenMalformed | Self::Request => Status::invalid_argument(message),
            Self::TokenOtherCluster | Self::TokenWrong | Self::TokenRotated => Status::unauthenticated(message),
            Self::Clock | Self::Network | Self::Version => Status::failed_precondition(message),
            Self::NodeRemoved => Status::permission_denied(message),
        };
        status.metadata_mut().insert(REASON_KEY, tonic::metadata::MetadataValue::from_static(self.into()));
        status
    }
}
