//! Paths of Docker's engine that programs expect on each node: its socket and its volumes.
//!
//! Stack files of web interfaces and proxies mount them. While the daemon runs, they are symbolic links to Skep's own
//! socket and volumes. On a machine with Docker, nothing is created.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Where Docker's engine may be installed, below the root directory.
const PROGRAMS: [&str; 4] = ["usr/bin/dockerd", "usr/sbin/dockerd", "usr/local/bin/dockerd", "snap/bin/docker"];

/// The links, until they are dropped.
#[derive(Debug, Default)]
pub(crate) struct DockerPaths(Vec<PathBuf>);

impl DockerPaths {
    /// Creates the links below `root`. `None`: the settings disable them.
    pub(crate) fn create(root: Option<&Path>, socket: Option<&Path>, volumes: &Path) -> Self {
        let Some(root) = root else { return Self::default() };
        if PROGRAMS.iter().any(|program| root.join(program).exists()) {
            tracing::info!("Docker is installed; its socket and volumes stay as they are");
            return Self::default();
        }
        let mut created = Vec::new();
        for (path, target) in links(root, socket, volumes) {
            match link(&path, &target) {
                Ok(true) => created.push(path),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to symlink a Docker path")
                }
            }
        }
        Self(created)
    }
}

/// The paths, and where they lead.
fn links(root: &Path, socket: Option<&Path>, volumes: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let socket = socket.map(|socket| (root.join("var/run/docker.sock"), socket.to_owned()));
    socket.into_iter().chain([(root.join("var/lib/docker/volumes"), volumes.to_owned())])
}

/// The links that exist, for `info`.
pub(crate) fn existing(root: Option<&Path>, socket: Option<&Path>, volumes: &Path) -> Vec<String> {
    let links = root.into_iter().flat_map(|root| links(root, socket, volumes));
    let exists = |(path, target): &(PathBuf, PathBuf)| fs::read_link(path).is_ok_and(|found| found == *target);
    links.filter(exists).map(|(path, _)| path.display().to_string()).collect()
}

impl Drop for DockerPaths {
    fn drop(&mut self) {
        for path in &self.0 {
            // A missing link is no error. Docker can be installed while the daemon is stopped.
            let _ = fs::remove_file(path);
        }
    }
}

/// Creates a symbolic link, or replaces a link that is dangling or has the same target. Returns false if something else
/// is there.
fn link(path: &Path, target: &Path) -> io::Result<bool> {
    match fs::read_link(path) {
        Ok(found) if found == target => return Ok(true),
        Ok(_) if path.exists() => return Ok(false),
        Ok(_) => fs::remove_file(path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // The path is not a symbolic link.
        Err(_) => return Ok(false),
    }
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    std::os::unix::fs::symlink(target, path).map(|()| true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn links_exist_while_the_daemon_runs_and_replace_nothing_of_docker() {
        let root = tempfile::tempdir().unwrap();
        let (socket, own) = (root.path().join("skep.sock"), root.path().join("own"));
        fs::create_dir_all(&own).unwrap();
        fs::write(&socket, "").unwrap();
        let create = || DockerPaths::create(Some(root.path()), Some(&socket), &own);
        let count = || existing(Some(root.path()), Some(&socket), &own).len();
        let (offered, volumes) = (root.path().join("var/run/docker.sock"), root.path().join("var/lib/docker/volumes"));

        let links = create();
        assert_eq!(count(), 2);
        assert_eq!((fs::read_link(&offered).unwrap(), fs::read_link(&volumes).unwrap()), (socket.clone(), own.clone()));
        // After a crash, the links are still there.
        std::mem::forget(links);
        drop(create());
        assert!(!offered.exists() && !volumes.exists());

        fs::write(&offered, "of another engine").unwrap();
        let links = create();
        assert_eq!(count(), 1);
        drop(links);
        assert_eq!(fs::read_to_string(&offered).unwrap(), "of another engine");

        fs::create_dir_all(root.path().join("usr/bin")).unwrap();
        fs::write(root.path().join("usr/bin/dockerd"), "").unwrap();
        let links = create();
        assert!(links.0.is_empty() && !volumes.exists());
    }
}
