//! Pulls images from registries, and pushes them.
//!
//! Blobs are written directly into the node's image store, which verifies their digests. An interrupted pull keeps the
//! received data, and the next one continues there. Credentials are sent only to the registry and its token service.
//! Every wait has a deadline.
//!
//! The daemon calls this crate for the Engine API, the engine for tasks.
#![forbid(unsafe_code)]

mod challenge;
mod credentials;
mod endpoint;
mod error;
mod filter;
mod locks;
mod progress;
mod pull;
mod push;
pub mod redirect;
mod retry;
mod search;
mod session;
mod tags;
mod tls;
mod transfer;

use std::path::PathBuf;
use std::sync::Arc;

use skep_image::{Digest, Store};

pub use challenge::Challenge;
pub use credentials::{Credentials, Malformed as MalformedCredentials};
pub use error::{Error, Result};
pub use locks::KeyedLocks;
pub use progress::{Progress, Pushed, Update};
pub use pull::{Distribution, Pulled, RemoteImage};
pub use search::Hit;
pub use transfer::{Chunks, Origin};

/// The administrator's settings for registries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Mirrors of Docker Hub. They are tried first.
    pub mirrors: Vec<String>,
    /// Registries, `HOST[:PORT]` or subnets, whose certificates are not verified and that may use plain HTTP. Loopback
    /// addresses are always included.
    pub insecure: Vec<String>,
    /// Directories with certificates: `HOST[:PORT]/*.crt` for authorities, `*.cert` and `*.key` for client
    /// certificates.
    pub certificates: Vec<PathBuf>,
}

/// Access to all registries, for one image store.
#[derive(Clone, Debug)]
pub struct Registries {
    store: Arc<Store>,
    settings: Settings,
    /// Locks that ensure that a blob is fetched only once from a source, although several pulls need it.
    blobs: Arc<KeyedLocks<(String, Digest)>>,
    contents: Arc<tags::KnownContents>,
    filter: Option<filter::AddressFilter>,
}

impl Registries {
    /// Pulls into and pushes from `store`.
    #[must_use]
    pub fn new(store: Arc<Store>, settings: Settings) -> Self {
        Self { store, settings, blobs: Arc::default(), contents: Arc::default(), filter: None }
    }

    /// The image store.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }
}
