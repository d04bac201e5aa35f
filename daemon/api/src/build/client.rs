//! The requests of a build to the client that started it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use skep_registry::Credentials;

/// The client of a build: a BuildKit session, or the request itself.
pub(crate) trait BuildClient: Send + Sync + 'static {
    /// Returns a secret; `None`: the client has no secret with that id.
    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>>;

    /// Creates a socket in `directory` that forwards to the client's SSH agent. `None`: no agent with that id.
    fn ssh_agent<'a>(&'a self, id: &'a str, directory: &'a Path) -> BoxFuture<'a, io::Result<Option<PathBuf>>>;

    /// Returns the client's credentials for a registry, e.g. `registry.example:5000` or `docker.io`.
    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Credentials>;
}

/// A client without a session. Its request contained the credentials, by registry.
pub(crate) struct StoredCredentials(pub(crate) BTreeMap<String, Credentials>);

/// Keys under which clients store credentials for Docker Hub.
const DOCKER_HUB_KEYS: [&str; 3] = ["https://index.docker.io/v1/", "index.docker.io", "docker.io"];

impl BuildClient for StoredCredentials {
    fn credentials<'a>(&'a self, registry: &'a str) -> BoxFuture<'a, Credentials> {
        let found = if registry == "docker.io" {
            DOCKER_HUB_KEYS.iter().find_map(|name| self.0.get(*name))
        } else {
            self.0.get(registry).or_else(|| self.0.get(&format!("https://{registry}")))
        };
        Box::pin(std::future::ready(found.cloned().unwrap_or_default()))
    }

    fn secret<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn ssh_agent<'a>(&'a self, _: &'a str, _: &'a Path) -> BoxFuture<'a, io::Result<Option<PathBuf>>> {
        Box::pin(std::future::ready(Ok(None)))
    }
}
