//! The unix sockets of the Engine API.
//!
//! systemd keeps them while the daemon restarts: requests wait instead of failing, and containers that have mounted the
//! socket can still use it.

use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;

use anyhow::{Context, Result};
use listenfd::ListenFd;
use sd_notify::NotifyState;
use skep_common::Hinted;
use skep_worker::SocketReader;
use tokio::io::Join;
use tokio::net::unix::{OwnedWriteHalf, SocketAddr};

/// Members of this group may use Docker's socket, and this one.
const GROUP: &str = "docker";

/// Accepts clients for [`skep_api::serve`].
pub(crate) struct ApiSocket(tokio::net::UnixListener);

impl axum::serve::Listener for ApiSocket {
    type Io = Join<SocketReader, OwnedWriteHalf>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let (stream, address) = axum::serve::Listener::accept(&mut self.0).await;
        let (reader, writer) = stream.into_split();
        (tokio::io::join(SocketReader(reader), writer), address)
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// The sockets that systemd has kept.
pub(crate) struct KeptSockets(Vec<UnixListener>);

impl KeptSockets {
    /// Takes the sockets from the environment of this process.
    pub(crate) fn take() -> Self {
        let mut passed = ListenFd::from_env();
        let sockets = (0..passed.len()).filter_map(|number| passed.take_unix_listener(number).ok().flatten());
        Self(sockets.collect())
    }

    /// Returns the kept socket with this path, or binds a new one, and gives it to root and the group `docker`.
    /// Replaces the socket file of an earlier daemon.
    pub(crate) fn listen(&mut self, path: &Path) -> Result<ApiSocket> {
        let shown = path.display();
        let is_same = |socket: &UnixListener| socket.local_addr().is_ok_and(|own| own.as_pathname() == Some(path));
        let listener = match self.0.iter().position(is_same).filter(|_| path.exists()) {
            Some(kept) => self.0.swap_remove(kept),
            None => {
                let listener = bind(path)?;
                let keep = [NotifyState::FdStore, NotifyState::FdName("api")];
                // Fails without systemd. The socket then closes with this process.
                let _ = sd_notify::notify_with_fds(&keep, &[listener.as_fd()]);
                listener
            }
        };
        // Also for a kept socket: the group may be newer.
        let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
        std::os::unix::fs::chown(path, None, Some(group_id(&groups, GROUP).unwrap_or(0)))?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
        // Programs that the daemon starts must not inherit it.
        rustix::io::fcntl_setfd(&listener, rustix::io::FdFlags::CLOEXEC)?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener).map(ApiSocket).with_context(|| format!("can't listen on {shown}"))
    }
}

fn bind(path: &Path) -> Result<UnixListener> {
    let shown = path.display();
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        anyhow::bail!(Hinted::new(format!("another process serves {shown}"), "give this daemon another --host"));
    }
    let _ = std::fs::remove_file(path);
    UnixListener::bind(path).with_context(|| format!("can't listen on {shown}"))
}

/// The id of a group in the format of `/etc/group`: `name:password:id:members`.
fn group_id(groups: &str, name: &str) -> Option<u32> {
    let mut lines = groups.lines().map(|line| line.split(':'));
    lines.find_map(|mut fields| if fields.next() == Some(name) { fields.nth(1)?.parse().ok() } else { None })
}

#[cfg(test)]
mod tests {
    use super::group_id;

    #[test]
    fn the_group_is_found_by_its_name() {
        let groups = "root:x:0:\ndocker-users:x:7:\ndocker:x:998:ann,bob\ndamaged\n";
        for (name, id) in [("docker", Some(998)), ("root", Some(0)), ("ann", None), ("damaged", None), ("", None)] {
            assert_eq!(group_id(groups, name), id, "{name}");
        }
    }
}
