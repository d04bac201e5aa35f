//! Functions that a build needs from the node and from the client.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;

use crate::{Output, Repository, StepNetwork};

/// A bind mount from another file system: a stage, an image or a context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerMount {
    /// Directories of its layers, base first.
    pub layers: Vec<PathBuf>,
    /// An empty directory for changes.
    pub scratch: PathBuf,
    /// Path in this file system. Links are followed within it.
    pub source: PathBuf,
    /// Path of the mount in the container.
    pub target: PathBuf,
    /// Whether the mount is read-only.
    pub read_only: bool,
}

/// A bind mount of a directory of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// Path on the host.
    pub source: PathBuf,
    /// Path of the mount in the container.
    pub target: PathBuf,
    /// Whether the mount is read-only.
    pub read_only: bool,
}

/// A tmpfs mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Path of the mount in the container.
    pub target: PathBuf,
    /// Maximum size in bytes.
    pub size: Option<u64>,
}

/// A secret that is mounted as a file in memory.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretFile {
    /// Path of the mount in the container.
    pub target: PathBuf,
    /// Its content.
    pub content: Vec<u8>,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permissions.
    pub mode: u32,
}

impl std::fmt::Debug for SecretFile {
    /// Omits the content, because it is secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretFile").field("target", &self.target).finish_non_exhaustive()
    }
}

/// A command to run in the sandbox.
#[derive(Clone, Debug, Default)]
pub struct Execution {
    /// Directories of the layers of its file system, base first; at least one.
    pub layers: Vec<PathBuf>,
    /// Program and arguments.
    pub args: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    /// Working directory.
    pub dir: String,
    /// User.
    pub user: String,
    /// Network.
    pub network: StepNetwork,
    /// Lines of `/etc/hosts`.
    pub hosts: Vec<(String, Vec<String>)>,
    /// Bind mounts from other file systems.
    pub sources: Vec<LayerMount>,
    /// Bind mounts of directories of the host.
    pub directories: Vec<Directory>,
    /// Tmpfs mounts.
    pub memory: Vec<Memory>,
    /// Secrets.
    pub secrets: Vec<SecretFile>,
}

/// Receives the output of a command.
pub type Printer = Box<dyn FnMut(Output, &[u8]) + Send>;

/// Access to the node and to the client of a build.
pub trait BuildBackend: Send + Sync + 'static {
    /// Creates an overlay mount of layers (base first) that is not attached to a path. `upper` gets the changes.
    /// Returns its root directory.
    fn merge(&self, layers: &[PathBuf], upper: &Path, work: &Path) -> io::Result<OwnedFd>;

    /// Runs a command and returns its exit code. If it is 0, the changes of the file system are moved to `changes`.
    fn run<'a>(&'a self, command: Execution, changes: &'a Path, printer: Printer) -> BoxFuture<'a, io::Result<i32>>;

    /// Fails if the build's client may not read this image. Called before any other use of its name.
    fn admit_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>>;

    /// The id of an image that the node lists under this name, although its store does not have the name.
    fn listed_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Option<String>>;

    /// The id of the image that was last built or loaded under this name on any manager of the swarm. Copies it to this
    /// node. `None`: there is none, the name has a digest, or the image is for another architecture than this
    /// machine's.
    fn swarm_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<String>>>;

    /// Pulls an image. `always`: also if the node has it, because the registry can have a newer one. `platform`: for
    /// example `linux/arm64`; empty = that of this machine.
    fn fetch_image<'a>(&'a self, name: &'a str, always: bool, platform: &'a str) -> BoxFuture<'a, io::Result<()>>;

    /// Downloads a file to the new path `to`. Returns the file name from the server, if there is one.
    fn download<'a>(&'a self, url: &'a str, to: &'a Path) -> BoxFuture<'a, io::Result<Option<String>>>;

    /// Writes the files of a Git repository to an empty directory. Returns the id of the commit.
    fn checkout<'a>(&'a self, repository: &'a Repository, to: &'a Path) -> BoxFuture<'a, io::Result<String>>;

    /// Gets a secret of the client. `None` if the client has no secret with this id.
    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>>;

    /// A socket that forwards to an SSH agent of the client. `None` if the client does not forward an agent with this
    /// id.
    fn ssh_agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<PathBuf>>>;
}
