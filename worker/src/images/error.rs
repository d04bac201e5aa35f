//! Why an image can't be brought to this node.

/// Why an image can't be brought to this node. Tasks show the text.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum FetchError {
    #[error(transparent)]
    Name(#[from] skep_image::reference::ParseError),
    #[error(transparent)]
    Credentials(#[from] skep_registry::MalformedCredentials),
    #[error(transparent)]
    Store(#[from] skep_image::Error),
    #[error(transparent)]
    Registry(#[from] skep_registry::Error),
    #[error(transparent)]
    Aborted(#[from] tokio::task::JoinError),
    #[error("the service has no login for {0}: update it with --with-registry-auth")]
    NoLogin(String),
    #[error("no node has the image, and the registry doesn't provide it: {0}")]
    Nowhere(Box<Self>),
    #[error("the registry doesn't provide the image: {registry}; timed out while waiting for {awaited}")]
    Timeout { registry: Box<Self>, awaited: String },
    // The messages below follow the name of another node.
    #[error("{0:?} is not an address")]
    Address(String),
    #[error(transparent)]
    Connect(Box<dyn std::error::Error + Send + Sync>),
    #[error("it does not answer")]
    Silent,
    #[error("{0}")]
    Refused(String),
    #[error("it sent another image")]
    OtherImage,
}
