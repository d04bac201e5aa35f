//! Errors of registries. Messages that other tools search for have the same text as Docker's.

use std::time::Duration;

use skep_image::Digest;

/// The result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an image can't be pulled or pushed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The connection could not be established, or was interrupted.
    #[error("cannot reach the registry {registry}: {why}")]
    Unreachable {
        /// `HOST[:PORT]`.
        registry: String,
        /// The innermost cause.
        why: String,
        /// Whether another attempt is useless: the connection was refused, or there are too many redirects.
        refused: bool,
    },
    /// The registry requires authentication.
    #[error("no basic auth credentials for {0}: log in with \"docker login {0}\"")]
    NoCredentials(String),
    /// The user name or password is wrong.
    #[error("unauthorized: {registry} refuses the user name or password: {why}")]
    Unauthorized {
        /// `HOST[:PORT]`.
        registry: String,
        /// The registry's message.
        why: String,
    },
    /// The user does not have access, or the repository does not exist. Registries do not distinguish the two.
    #[error(
        "{action} access denied for {repository}, repository does not exist or may require 'docker login': denied: {why}"
    )]
    Denied {
        /// `pull` or `push`.
        action: &'static str,
        /// Its familiar name, for instance without `docker.io/`.
        repository: String,
        /// The registry's message.
        why: String,
    },
    /// The repository has no such tag or digest.
    #[error("manifest for {0} not found: manifest unknown: manifest unknown")]
    NoManifest(String),
    /// There is no image for the platform.
    #[error("no matching manifest for {platform} in the manifest list of {name}; it offers: {offered}")]
    NoPlatform {
        /// The image.
        name: String,
        /// The requested platform.
        platform: String,
        /// The available platforms.
        offered: String,
    },
    /// The registry answered with an error status.
    #[error("the registry {registry} returned {status}: {why}")]
    Status {
        /// `HOST[:PORT]`.
        registry: String,
        /// HTTP status.
        status: u16,
        /// The registry's message.
        why: String,
        /// The value of `Retry-After`.
        after: Option<Duration>,
    },
    /// The answer does not follow the protocol.
    #[error("the registry {registry} gives an invalid answer: {why}")]
    Invalid {
        /// `HOST[:PORT]`.
        registry: String,
        /// The reason.
        why: String,
    },
    /// The digest of a layer differs from the manifest.
    #[error("layer {expected} from {registry} is corrupt: its content has the digest {actual}")]
    Corrupt {
        /// `HOST[:PORT]`.
        registry: String,
        /// The digest in the manifest.
        expected: Digest,
        /// The digest of the content.
        actual: Digest,
        /// Whether a part of the content is from an earlier attempt.
        resumed: bool,
    },
    /// A configured certificate or key can't be used.
    #[error("certificates for the registry {registry}: {why}")]
    Certificates {
        /// `HOST[:PORT]`.
        registry: String,
        /// The file and the reason.
        why: String,
    },
    /// An error of the image store.
    #[error(transparent)]
    Image(#[from] skep_image::Error),
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Image(skep_image::Error::Archive { why: format!("the transfer was ended: {error}"), source: None })
    }
}

/// The innermost cause. The outer causes of an HTTP error only repeat the address.
pub(crate) fn innermost(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
