//! Why an image can't be brought to this node.

use std::error::Error as _;
use std::io;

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
    #[error("it was built or loaded in this swarm")]
    NotInRegistry,
    // The messages below follow the name of another node.
    #[error("{0:?} is not an address")]
    Address(String),
    #[error(transparent)]
    Connect(Box<dyn std::error::Error + Send + Sync>),
    #[error("it is unreachable")]
    Silent,
    #[error("{0}")]
    Refused(String),
    #[error("it sent another image")]
    OtherImage,
}

impl FetchError {
    /// The error of this node's disk, if that is full. Another source of the image would not help then.
    pub(crate) fn full_disk(&self) -> Option<&io::Error> {
        let causes = std::iter::successors(self.source(), |cause| (*cause).source());
        let is_full =
            |error: &&io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).find(is_full)
    }

    /// The message of a task or a deployment that needs the image.
    pub(crate) fn explain(&self, image: &str) -> String {
        match self.full_disk() {
            Some(why) => format!(
                "the node's disk is full, so image {image} can't be stored: {why}; free space there, for example: skep system prune"
            ),
            None => format!(
                "No such image: {image}: {self}; push it to a registry, or load it: skep image load --input ARCHIVE"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_not_reported_as_a_missing_image() {
        for (kind, start) in
            [(io::ErrorKind::StorageFull, "the node's disk is full"), (io::ErrorKind::Other, "No such image: web")]
        {
            let store = skep_image::Error::Io { action: "write", path: "layer".into(), source: kind.into() };
            let message = FetchError::Registry(store.into()).explain("web");
            assert!(message.starts_with(start), "{message}");
        }
    }
}
