//! The files at which namespaces are pinned: `netns/SANDBOX` and `balancers/NETWORK` below the run directory. They are
//! the only record of open namespaces after a restart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_net_kernel::link::Handle;
use skep_net_kernel::ns::{self, Namespace};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::open_namespace::OpenNamespace;

/// The directories of one driver.
#[derive(Debug, Clone)]
pub(crate) struct Pins {
    sandboxes: PathBuf,
    balancers: PathBuf,
    tunnel: PathBuf,
}

impl Pins {
    pub(crate) fn new(run_dir: &Path) -> Self {
        Self { sandboxes: run_dir.join("netns"), balancers: run_dir.join("balancers"), tunnel: run_dir.join("tunnel") }
    }

    /// Creates the directories.
    pub(crate) fn prepare(&self) -> Result<()> {
        for path in [&self.sandboxes, &self.balancers, &self.tunnel] {
            std::fs::create_dir_all(path).map_err(|source| Error::Directory { path: path.clone(), source })?;
        }
        Ok(())
    }

    /// Removes the directories if they are empty.
    pub(crate) fn discard(&self) {
        for path in [&self.sandboxes, &self.balancers, &self.tunnel] {
            // Other programs may have created files there.
            let _ = std::fs::remove_dir(path);
        }
    }

    /// The directory for the tunnel's process.
    pub(crate) fn tunnel(&self) -> &Path {
        &self.tunnel
    }

    pub(crate) fn sandbox(&self, id: &str) -> Result<PathBuf> {
        Ok(self.sandboxes.join(checked(id)?))
    }

    pub(crate) fn balancer(&self, id: &str) -> Result<PathBuf> {
        Ok(self.balancers.join(checked(id)?))
    }

    pub(crate) fn open_sandboxes(&self) -> Result<Vec<String>> {
        Ok(ns::list(&self.sandboxes)?)
    }

    pub(crate) fn open_balancers(&self) -> Result<Vec<String>> {
        Ok(ns::list(&self.balancers)?)
    }
}

/// The sandboxes that are being opened. The loop ignores them until `open_sandbox` has passed them on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Opening(Arc<Mutex<BTreeSet<String>>>);

impl Opening {
    /// Marks a sandbox as being opened until the guard is dropped.
    pub(crate) fn begin(&self, id: &str) -> OpeningGuard {
        self.0.lock().insert(id.to_owned());
        OpeningGuard { opening: self.clone(), id: id.to_owned() }
    }

    pub(crate) fn contains(&self, id: &str) -> bool {
        self.0.lock().contains(id)
    }
}

/// Marks a sandbox as being opened.
#[derive(Debug)]
pub(crate) struct OpeningGuard {
    opening: Opening,
    id: String,
}

impl Drop for OpeningGuard {
    fn drop(&mut self) {
        self.opening.0.lock().remove(&self.id);
    }
}

/// Ids are used as file names, so they must not contain a path.
fn checked(id: &str) -> Result<&str> {
    let plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    if plain && !id.starts_with('.') && (1..=128).contains(&id.len()) {
        Ok(id)
    } else {
        Err(Error::BadId(id.to_owned()))
    }
}

/// An open namespace, whose loopback interface is up.
#[derive(Debug)]
pub(crate) struct Opened {
    /// Its sockets.
    pub(crate) netns: OpenNamespace,
    /// Whether it was just created. It is empty then and needs no reading.
    pub(crate) made: bool,
}

/// Opens the namespace at `path`, or creates it.
pub(crate) async fn open_or_create(path: PathBuf) -> Result<Opened> {
    let (netns, made) = spawn_blocking(move || match Namespace::open(&path) {
        Ok(found) => Ok((OpenNamespace::open(found)?, false)),
        Err(ns::Error::NotFound(_) | ns::Error::NotANamespace(_)) => {
            let (namespace, sockets) = Namespace::create_with(&path, OpenNamespace::sockets)?;
            Ok((OpenNamespace::new(namespace, sockets?), true))
        }
        Err(error) => Err(Error::from(error)),
    })
    .await??;
    netns.loopback_up().await?;
    Ok(Opened { netns, made })
}

/// Removes the namespace at `path`. First removes its links, so that they no longer exist when this returns. Processes
/// that are still in the namespace keep it without links. `netns`: the namespace, if it is already open.
pub(crate) async fn remove(path: PathBuf, netns: Option<OpenNamespace>) -> Result<()> {
    let netns = match netns {
        Some(netns) => Some(netns),
        None => {
            let path = path.clone();
            spawn_blocking(move || Namespace::open(&path)).await?.ok().map(OpenNamespace::open).transpose()?
        }
    };
    let runtime = tokio::runtime::Handle::current();
    let remove = move || {
        if let Some(netns) = netns {
            runtime.block_on(remove_links(&netns))?;
        }
        Ok(ns::delete(&path)?)
    };
    spawn_blocking(remove).await?
}

/// Returns when the links and their peers are gone. The kernel answers the request some ten milliseconds later, when it
/// has freed their memory. Another thread waits for that, because each stop of a container on this node would wait in
/// turn.
async fn remove_links(netns: &OpenNamespace) -> Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_millis(1);
    let present = async || -> Result<Vec<u32>> {
        Ok(netns.link.links().await?.iter().filter(|link| link.name != "lo").map(|link| link.index).collect())
    };
    let indexes = present().await?;
    if indexes.is_empty() {
        return Ok(());
    }
    let (socket, runtime) = (netns.namespace.run(Handle::here)??, tokio::runtime::Handle::current());
    let removal = spawn_blocking(move || runtime.block_on(socket.delete_links(&indexes)));
    while !removal.is_finished() {
        // This thread may block, and the runtime's timers may have stopped already.
        std::thread::sleep(POLL_INTERVAL);
        if present().await.is_ok_and(|left| left.is_empty()) {
            // Any change waits for the lock that the kernel holds until it has removed the peers, and has sent its
            // notifications.
            return netns.loopback_up().await;
        }
    }
    Ok(removal.await??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_contain_no_path() {
        for bad in ["", ".", "..", "../x", "a/b", "a b", "\u{e4}", &"x".repeat(129)] {
            assert!(checked(bad).is_err(), "{bad}");
        }
        for good in ["x", "web.1.abc", "A-b_c.9"] {
            assert!(checked(good).is_ok(), "{good}");
        }
    }
}
