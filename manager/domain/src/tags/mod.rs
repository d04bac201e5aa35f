//! Image tags that services follow: what a registry is asked, and which digests were tried. `skep-stacks` decides when.

pub mod attempts;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use skep_proto::v1::{AccessRole, Rights};

/// A question to a registry. All services with an equal one share a poll. It has no `Debug`, because it has a login.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TagQuery {
    /// The normalised name with its tag.
    pub image: String,
    /// The stored login of the services; empty: none.
    pub auth: String,
    /// The stack of the services, if a token has changed them. It may have chosen the registry, or set the label.
    pub restricted_stack: Option<String>,
}

impl TagQuery {
    /// The limits of the poll and of the deployment: the least with which a token can change the services.
    pub fn rights(&self) -> Option<Rights> {
        let stack = self.restricted_stack.clone()?;
        Some(Rights { role: AccessRole::Deploy.into(), stacks: vec![stack], ..Rights::default() })
    }

    /// For whom a registry's pause holds. Registries count by login, and a token must not stop the polls of others.
    pub fn account(&self) -> (String, String, Option<String>) {
        (registry(&self.image).to_owned(), self.auth.clone(), self.restricted_stack.clone())
    }
}

/// The registry of an image as `HOST[:PORT]`; empty: the default one.
pub fn registry(image: &str) -> &str {
    registry_host(image).and(image.split('/').next()).unwrap_or_default()
}

/// What a poll compares a new digest with. The digest of an index also changes with its attestations, and with its
/// images for other platforms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownImages {
    /// The digests that the services have, or have tried.
    pub digests: BTreeSet<String>,
    /// The architectures on which the services run, as `uname -m` names them.
    pub architectures: BTreeSet<String>,
}

/// What a poll has found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolledTag {
    /// The digest of the tag.
    pub digest: String,
    /// The other [known digests](KnownImages) that have the same images for the architectures in use.
    pub equivalent: BTreeSet<String>,
}

/// Why a poll has found no digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PollFailure {
    /// What has failed.
    pub error: String,
    /// For how long the registry wants no request.
    pub pause: Option<Duration>,
}

impl PollFailure {
    /// A failure without a pause.
    pub fn because(error: impl Display) -> Self {
        Self { error: error.to_string(), pause: None }
    }
}

/// The host of an image's registry, without its port. `None`: the default registry.
pub fn registry_host(image: &str) -> Option<&str> {
    let (domain, _) = image.split_once('/')?;
    let host = match domain.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => domain.split(':').next(),
    };
    host.filter(|_| domain.contains(['.', ':']) || domain == "localhost" || domain.contains(char::is_uppercase))
}
