//! Creates, pins, opens and enters network namespaces.
//!
//! A thread of the caller never changes its namespace: [`Namespace::run`] starts a short-lived thread that enters the
//! namespace.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with, sockopt};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

/// Magic number of the kernel's namespace file system (`NSFS_MAGIC`).
const NSFS_MAGIC: u64 = 0x6e73_6673;

/// Why a call on a namespace failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A namespace is already pinned at this path.
    #[error("a network namespace is already mounted at {0}")]
    AlreadyExists(PathBuf),
    /// The path does not exist.
    #[error("no network namespace is mounted at {0}")]
    NotFound(PathBuf),
    /// The path exists, but is not a network namespace. For example, the file of a pinned namespace after a reboot.
    #[error("{0}: not a network namespace; remove the file if it is left over from before a reboot")]
    NotANamespace(PathBuf),
    /// The kernel parameter does not belong to a network namespace.
    #[error("kernel parameter {0:?}: expected a path below net/, such as net/ipv4/ip_forward")]
    BadSysctl(String),
    /// A kernel parameter could not be read or written.
    #[error("kernel parameter {key}: {source}")]
    Sysctl {
        /// The name.
        key: String,
        /// The kernel's error; `NotFound` if the kernel does not have the parameter.
        source: io::Error,
    },
    /// Any other error of the operating system.
    #[error("{what}: {source}")]
    Os {
        /// The step that failed, with its object.
        what: String,
        /// The kernel's error.
        source: io::Error,
    },
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

fn os(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let what = what.into();
    move |source| Error::Os { what, source }
}

pub(crate) fn os_errno(what: impl Into<String>) -> impl FnOnce(rustix::io::Errno) -> Error {
    let what = what.into();
    move |errno| Error::Os { what, source: errno.into() }
}

/// Identity of a namespace. Equal ids mean the same namespace, also if it was opened by different paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id {
    /// Device number of the namespace file system.
    pub device: u64,
    /// Inode number of the namespace.
    pub inode: u64,
}

/// An open network namespace. Clones share the file descriptor, which keeps the namespace alive.
#[derive(Debug, Clone)]
pub struct Namespace {
    fd: Arc<OwnedFd>,
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Namespace {
    /// The namespace of the calling thread.
    pub fn current() -> Result<Self> {
        let file = File::open("/proc/thread-self/ns/net").map_err(os("open the current network namespace"))?;
        Ok(Self { fd: Arc::new(file.into()) })
    }

    /// Creates a namespace that is not pinned. The kernel removes it when no process, socket or file descriptor uses
    /// it.
    pub fn create_unnamed() -> Result<Self> {
        on_thread(|| {
            unshare_network()?;
            Self::current()
        })?
    }

    /// Creates a namespace and pins it at `path` (a bind mount over an empty file, in the caller's mount namespace).
    /// The directory must exist. Blocks for some milliseconds.
    pub fn create(path: &Path) -> Result<Self> {
        Ok(Self::create_with(path, || ())?.0)
    }

    /// Like [`Namespace::create`], and runs `work` in the namespace.
    pub fn create_with<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> Result<(Self, T)> {
        let made = OpenOptions::new().write(true).create_new(true).open(path);
        match made {
            Ok(_) => {}
            // After a reboot, the empty file of a pinned namespace remains without its mount. It can be used again.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => match Self::open(path) {
                Ok(_) => {
                    return Err(Error::AlreadyExists(path.to_owned()));
                }
                Err(Error::NotANamespace(_)) if is_empty_file(path) => {}
                Err(e) => return Err(e),
            },
            Err(e) => return Err(os(format!("create {}", path.display()))(e)),
        }
        let pinned = on_thread(|| {
            unshare_network()?;
            mount_bind("/proc/thread-self/ns/net", path)
                .map_err(os_errno(format!("pin a network namespace at {}", path.display())))?;
            Ok((Self::current()?, work()))
        });
        let made = pinned.and_then(|inner| inner);
        if made.is_err() {
            // Ignore errors: the caller gets the first one.
            let _ = delete(path);
        }
        made
    }

    /// Opens the namespace that is pinned at `path` (or any `/proc/<pid>/ns/net`).
    pub fn open(path: &Path) -> Result<Self> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(Error::NotFound(path.to_owned()));
            }
            Err(e) => return Err(os(format!("open {}", path.display()))(e)),
        };
        let info = rustix::fs::fstatfs(&file).map_err(os_errno(format!("inspect {}", path.display())))?;
        if u64::try_from(info.f_type).ok() != Some(NSFS_MAGIC) {
            return Err(Error::NotANamespace(path.to_owned()));
        }
        Ok(Self { fd: Arc::new(file.into()) })
    }

    /// Opens the namespace at `path`, or creates it.
    pub fn open_or_create(path: &Path) -> Result<Self> {
        match Self::open(path) {
            Err(Error::NotFound(_) | Error::NotANamespace(_)) => Self::create(path),
            other => other,
        }
    }

    /// Identity of this namespace.
    pub fn id(&self) -> Result<Id> {
        let stat = fstat(&*self.fd).map_err(os_errno("inspect a network namespace"))?;
        Ok(Id { device: stat.st_dev, inode: stat.st_ino })
    }

    /// Runs `work` on a short-lived thread in this namespace and waits for it. The thread costs about 50 µs. Processes
    /// and sockets that `work` creates belong to this namespace. A panic of `work` is passed on to the caller.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        on_thread(|| {
            self.enter()?;
            Ok(work())
        })?
    }

    /// Sets a kernel parameter of this namespace. `key` is a path below `/proc/sys`, such as
    /// `net/ipv4/conf/eth0/rp_filter` (with slashes, because names of links can contain dots).
    pub fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        self.set_sysctls(&[(key, value)])
    }

    /// Sets several kernel parameters. Stops at the first error.
    pub fn set_sysctls(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.run(|| {
            for (key, value) in settings {
                let path = sysctl_path(key)?;
                let written =
                    OpenOptions::new().write(true).open(path).and_then(|mut file| file.write_all(value.as_bytes()));
                written.map_err(|source| Error::Sysctl { key: (*key).to_owned(), source })?;
            }
            Ok(())
        })?
    }

    /// Reads a kernel parameter of this namespace, without the final newline.
    pub fn sysctl(&self, key: &str) -> Result<String> {
        let path = sysctl_path(key)?;
        self.run(|| {
            let mut text = String::new();
            let read = File::open(path).and_then(|file| file.take(4096).read_to_string(&mut text));
            read.map_err(|source| Error::Sysctl { key: key.to_owned(), source })?;
            Ok(text.trim_end().to_owned())
        })?
    }

    /// A non-blocking UDP socket on `address` in this namespace.
    pub fn udp_socket(&self, address: SocketAddr) -> Result<UdpSocket> {
        let made = self.run(|| {
            let socket = UdpSocket::bind(address)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        })?;
        made.map_err(os(format!("bind UDP {address}")))
    }

    /// A non-blocking UDP socket and a non-blocking TCP listener, both on `address` in this namespace.
    pub fn listeners(&self, address: SocketAddr) -> Result<(UdpSocket, TcpListener)> {
        let made = self.run(|| {
            let (udp, tcp) = (UdpSocket::bind(address)?, TcpListener::bind(address)?);
            udp.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            Ok((udp, tcp))
        })?;
        made.map_err(os(format!("bind {address}")))
    }

    /// A non-blocking TCP listener on `address` in this namespace.
    pub fn tcp_listener(&self, address: SocketAddr) -> Result<TcpListener> {
        let made = self.run(|| {
            let listener = TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        })?;
        made.map_err(os(format!("listen on TCP {address}")))
    }

    /// Connects to `address` by TCP from this namespace. The socket is blocking.
    pub fn tcp_connect(&self, address: SocketAddr, timeout: Duration) -> Result<TcpStream> {
        self.run(|| TcpStream::connect_timeout(&address, timeout))?.map_err(os(format!("connect to TCP {address}")))
    }

    /// Whether a server accepts TCP connections at an address of this namespace. The server's program does not see the
    /// connection, because the handshake is not completed. Returns false if there is no answer within `timeout`.
    pub fn accepts_tcp(&self, address: SocketAddr, timeout: Duration) -> Result<bool> {
        self.run(|| accepts_tcp(address, timeout))?
            .map_err(os_errno(format!("check whether {address} accepts TCP connections")))
    }

    fn enter(&self) -> Result<()> {
        move_into_link_name_space(self.fd.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(os_errno("enter a network namespace"))
    }
}

fn accepts_tcp(address: SocketAddr, timeout: Duration) -> std::result::Result<bool, Errno> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    // Without quick acknowledgements, the kernel delays the last packet of the handshake. Closing the socket with a
    // linger time of zero then sends a reset instead of it.
    sockopt::set_tcp_quickack(&socket, false)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    match connect(&socket, &address) {
        Ok(()) => return Ok(true),
        Err(Errno::INPROGRESS) => {}
        Err(Errno::CONNREFUSED) => return Ok(false),
        Err(error) => return Err(error),
    }
    let timeout = Timespec::try_from(timeout).map_err(|_| Errno::INVAL)?;
    match poll(&mut [PollFd::new(&socket, PollFlags::OUT)], Some(&timeout)) {
        // No answer, or interrupted by a signal. Callers try again.
        Ok(0) | Err(Errno::INTR) => Ok(false),
        Ok(_) => Ok(sockopt::socket_error(&socket)?.is_ok()),
        Err(error) => Err(error),
    }
}

/// Removes the pin at `path`. The kernel removes the namespace when nothing else uses it. Succeeds if `path` does not
/// exist.
pub fn delete(path: &Path) -> Result<()> {
    // Detach, because the mount can be busy in another mount namespace.
    loop {
        match unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => break,
            Err(e) => return Err(os_errno(format!("unmount {}", path.display()))(e)),
        }
    }
    match fs::remove_file(path) {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(os(format!("remove {}", path.display()))(e)),
    }
}

/// Sorted names of the files in `dir`, also those without a namespace, so that the caller can delete them. Empty if
/// `dir` does not exist.
pub fn list(dir: &Path) -> Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(os(format!("list {}", dir.display()))(e)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(os(format!("list {}", dir.display())))?;
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if let (true, Ok(name)) = (is_file, entry.file_name().into_string()) {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn is_empty_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
}

/// The file of a kernel parameter. Fails if the parameter does not belong to a network namespace.
fn sysctl_path(key: &str) -> Result<PathBuf> {
    let relative = Path::new(key);
    let plain = relative.components().all(|component| matches!(component, Component::Normal(_)));
    if !plain || !relative.starts_with("net") {
        return Err(Error::BadSysctl(key.to_owned()));
    }
    Ok(Path::new("/proc/sys").join(relative))
}

fn unshare_network() -> Result<()> {
    // SAFETY: the function is unsafe because it can unshare the file descriptor table. Only a new network namespace is
    // requested here, on a thread that this module started.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.map_err(os_errno("create a network namespace"))
}

/// Runs `work` on a new thread, so that a change of the namespace does not affect the caller.
fn on_thread<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T> {
    thread::scope(|scope| {
        let started = thread::Builder::new().name("netns".into()).stack_size(256 * 1024).spawn_scoped(scope, work);
        let handle = started.map_err(os("start a thread"))?;
        match handle.join() {
            Ok(value) => Ok(value),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;

    #[test]
    fn only_parameters_of_the_network_namespace_are_accepted() {
        for good in ["net/ipv4/ip_forward", "net/ipv4/conf/eth0.7/rp_filter"] {
            assert!(sysctl_path(good).is_ok(), "{good}");
        }
        for bad in
            ["kernel/core_pattern", "/net/ipv4/ip_forward", "net/../kernel/core_pattern", "../net", "", "network/x"]
        {
            assert!(matches!(sysctl_path(bad), Err(Error::BadSysctl(_))), "{bad}");
        }
    }
}
