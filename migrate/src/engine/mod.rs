//! Reads what Docker's engine has on this machine from its data directory, usually `/var/lib/docker`.

mod bolt;
mod containers;
mod images;
mod layer;
mod networks;
mod stored_images;
mod volumes;

use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::{Error, Result};

pub use containers::Container;
pub use images::{Image, Layer};
pub use networks::Network;
pub use stored_images::StoredImage;
pub use volumes::Volume;

/// The data directory of an engine.
#[derive(Debug, Clone)]
pub struct Engine {
    root: PathBuf,
}

impl Engine {
    /// Opens a data directory.
    ///
    /// # Errors
    /// The directory does not exist, or is not that of Docker's engine.
    pub fn open(root: &Path) -> Result<Self> {
        let root = root.canonicalize().map_err(Error::io("open", root))?;
        if !root.join("volumes").is_dir() && !root.join("containers").is_dir() {
            return Err(Error::NoEngine { path: root.display().to_string() });
        }
        Ok(Self { root })
    }

    /// Returns the data directory of the engine.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory with the state of the engine's swarm, if it is a manager.
    #[must_use]
    pub fn manager(&self) -> Option<PathBuf> {
        let directory = self.root.join("swarm");
        directory.join("raft").is_dir().then_some(directory)
    }

    /// Whether the engine is in a swarm, as a manager or worker.
    #[must_use]
    pub fn is_in_swarm(&self) -> bool {
        self.root.join("swarm/certificates/swarm-node.crt").exists()
    }

    /// Addresses of the managers that the engine knows.
    ///
    /// # Errors
    /// A file that is damaged.
    pub fn managers(&self) -> Result<Vec<String>> {
        #[derive(serde::Deserialize)]
        struct Manager {
            addr: String,
        }
        let known: Option<Vec<Manager>> = crate::file::json(&self.root.join("swarm/state.json"))?;
        Ok(known.unwrap_or_default().into_iter().map(|manager| manager.addr).collect())
    }

    /// Names of the installed plugins.
    ///
    /// # Errors
    /// A file that is damaged.
    pub fn plugins(&self) -> Result<Vec<String>> {
        let directory = self.root.join("plugins");
        let mut plugins = Vec::new();
        for id in crate::file::names(&directory)? {
            let description: Option<serde_json::Value> = crate::file::json(&directory.join(id).join("config.json"))?;
            let description = description.unwrap_or_default();
            plugins.extend(description["plugin"]["Name"].as_str().map(str::to_owned));
        }
        Ok(plugins)
    }

    /// Whether an engine runs with this data directory: it holds a lock on the database of its volumes.
    ///
    /// # Errors
    /// The database can't be opened.
    pub fn is_running(&self) -> Result<bool> {
        let path = self.root.join("volumes/metadata.db");
        let file = match std::fs::File::open(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            file => file.map_err(Error::io("open", &path))?,
        };
        // Closing the file releases the lock.
        Ok(flock(&file, FlockOperation::NonBlockingLockShared).is_err())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    /// The files of an engine with the containers `solo` and `stopped` on the network `app`.
    fn sample() -> Engine {
        Engine::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/engine")).unwrap()
    }

    #[test]
    fn volumes_have_their_labels_and_options() {
        let volumes = sample().volumes().unwrap();
        let find = |name: &str| volumes.iter().find(|volume| volume.name == name).unwrap();
        assert_eq!(json!(find("data").request().labels), json!({ "v": "1" }));
        assert_eq!(find("tmp").request().driver_opts.unwrap()["type"], "tmpfs");
        assert!(find("data").content.is_some() && find("tmp").content.is_none());
        // Docker has stored no metadata for this volume.
        assert!(find("plain").is_local());
        assert!(!sample().is_running().unwrap());
    }

    #[test]
    fn networks_and_containers_are_requests_with_the_settings_of_users() {
        let networks = sample().networks().unwrap();
        let own: Vec<&Network> = networks.iter().filter(|network| !network.is_predefined()).collect();
        assert_eq!((own.len(), own[0].name.as_str(), own[0].bridge().as_str()), (1, "app", "br-98f580f1113a"));
        let request = json!(own[0].request());
        assert_eq!(
            (&request["IPAM"]["Config"][0]["Subnet"], &request["Labels"]["q"]),
            (&json!("172.31.5.0/24"), &json!("1"))
        );

        let containers = sample().containers().unwrap();
        let found: Vec<_> = containers
            .iter()
            .map(|container| (container.name.as_str(), container.is_started, container.is_task))
            .collect();
        assert_eq!(found, [("solo", true, false), ("stopped", false, false)]);
        let request = &containers[0].request;
        assert_eq!(request["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"], "9090");
        assert_eq!(request["NetworkingConfig"]["EndpointsConfig"]["app"]["Aliases"], json!(["so"]));
        assert_eq!(request.get("Hostname"), None);
    }

    #[test]
    fn another_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        assert!(Engine::open(directory.path()).unwrap_err().to_string().contains("neither volumes nor containers"));
        assert!(Engine::open(&directory.path().join("missing")).is_err());
    }
}
