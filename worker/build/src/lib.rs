//! Builds images from Dockerfiles.
//!
//! [`dockerfile`] parses the Dockerfile, `plan` selects the stages that the build needs, and `solve` executes them,
//! independent ones in parallel. Each step has a digest of its inputs: values and file contents, but not file times. If
//! the cache has a result for the digest, the step is skipped. [`BuildBackend`] provides the node's sandbox, its
//! registries and the client's secrets.
//!
//! All evaluation is charged to the budget of the build. A loop whose work the Dockerfile can multiply needs a
//! [`skep_budget::checkpoint`].
//!
//! Commands only run in the sandbox, and links in a build context or an image never lead out of it.
//!
//! # Walk: `docker build`
//!
//! 1. `daemon/api/src/build/` receives the build context into a workspace of the image store, and
//!    `worker/build/src/dockerfile/` reads the Dockerfile.
//! 2. `worker/build/src/plan.rs` decides which stages the target needs. `worker/build/src/solve/mod.rs` carries them
//!    out, independent ones at the same time.
//! 3. The inputs of a step are hashed: the layers below, its values, and the content of its source files. If the cache
//!    has a result under that digest (`worker/image/src/cache/mod.rs`), the step is done.
//! 4. A command runs in an unlisted container (`worker/engine/src/container/build.rs`). Files are copied through an
//!    overlay mount that is attached nowhere.
//! 5. The changes of a step become a layer (`worker/image/src/snapshot.rs`), the last state an image.
#![forbid(unsafe_code)]

mod backend;
mod commit;
mod content;
pub mod context;
mod copy;
pub mod dockerfile;
mod files;
mod image;
mod incoming;
mod mode;
mod outgoing;
mod outline;
mod plan;
mod progress;
mod repository;
mod run;
mod solve;
mod step_error;
mod steps;
mod variables;

use std::collections::BTreeMap;
use std::path::PathBuf;

use jiff::Timestamp;
use skep_image::Reference;

pub use backend::{BuildBackend, Directory, Execution, LayerMount, Memory, Printer, SecretFile};
pub use commit::{Commit, CommitError, commit};
pub use dockerfile::{Dockerfile, RunNetwork};
pub use incoming::{Entry, Incoming};
pub use outgoing::Outgoing;
pub use outline::{Input, Outline};
pub use plan::{Plan, PlannedStep};
pub use progress::{Event, Output, Progress};
pub use repository::Repository;
pub use skep_patterns::{Excluded, InvalidPattern, Pattern};
pub use solve::{Built, build};
pub use step_error::StepError;

/// Options of a build.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Name or number of the stage to build; empty = the last one.
    pub target: String,
    /// Values of `ARG` variables.
    pub args: BTreeMap<String, String>,
    /// Further labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Names of the image.
    pub names: Vec<Reference>,
    /// Use of the build cache.
    pub cache: CacheOptions,
    /// Look up base images in their registry, also if the node has them.
    pub pull: bool,
    /// Default network of `RUN` instructions.
    pub network: StepNetwork,
    /// Whether `RUN --network=host` is allowed. It always is if `network` is [`StepNetwork::Host`].
    pub allow_host_network: bool,
    /// Entries for `/etc/hosts`: address and names.
    pub hosts: Vec<(String, Vec<String>)>,
    /// Target platform, for example `linux/amd64`; empty = that of this machine.
    pub platform: String,
    /// Named contexts: directories or images that replace names of stages and images.
    pub contexts: BTreeMap<String, NamedContext>,
    /// Resource limits of each command.
    pub limits: Limits,
}

/// Use of the build cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheOptions {
    /// Do not use the cache.
    pub off: bool,
    /// Stages for which the cache is not used.
    pub off_for: Vec<String>,
    /// Images with cache metadata: the steps that created their layers are skipped.
    pub from: Vec<String>,
    /// Add cache metadata to the new image.
    pub inline: bool,
    /// Use the steps of the image that has the first name in the swarm, and add cache metadata for the next build. So
    /// the same files give the same image on each manager.
    pub from_swarm: bool,
    /// Builds share results and cache mounts only within a partition. Empty: that of the node's administrators.
    pub partition: String,
}

impl CacheOptions {
    /// The key of a step in the partition.
    pub(crate) fn key(&self, key: skep_image::Digest) -> skep_image::Digest {
        if self.partition.is_empty() { key } else { skep_image::Digest::of(self.name(key.as_str()).as_bytes()) }
    }

    /// The id of a cache mount in the partition.
    pub(crate) fn name(&self, id: &str) -> String {
        if self.partition.is_empty() { id.to_owned() } else { format!("{}\0{id}", self.partition) }
    }
}

/// Resource limits of a command; `None` and empty = no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Memory in bytes.
    pub memory: Option<u64>,
    /// Memory plus swap in bytes; -1 = no limit.
    pub memory_swap: Option<i64>,
    /// CPU time in billionths of a core.
    pub nano_cpus: Option<u64>,
    /// Relative CPU weight.
    pub cpu_shares: Option<u64>,
    /// Allowed CPUs.
    pub cpuset_cpus: String,
    /// Allowed memory nodes.
    pub cpuset_mems: String,
    /// Resource limits of each process.
    pub ulimits: Vec<Ulimit>,
    /// Size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
}

/// A resource limit of a process, see getrlimit(2); -1 = no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ulimit {
    /// `nofile`, `core`, …
    pub name: String,
    /// The soft limit.
    pub soft: i64,
    /// The hard limit.
    pub hard: i64,
}

/// Network of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StepNetwork {
    /// The default one.
    #[default]
    Default,
    /// A bridge network of the node.
    Bridge(String),
    /// The network of the node.
    Host,
    /// No network.
    None,
}

/// The target of a named context in `FROM` and `--from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamedContext {
    /// A directory of the build's workspace.
    Directory(PathBuf),
    /// An image.
    Image(String),
}

/// Why a build failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The Dockerfile is invalid.
    #[error(transparent)]
    Dockerfile(#[from] dockerfile::Error),
    /// The options are invalid for this Dockerfile.
    #[error("{0}")]
    Invalid(String),
    /// The build has used up its time or memory.
    #[error("the build was stopped: {0}")]
    Budget(#[from] skep_budget::Overrun),
    /// A step failed.
    #[error("{message}")]
    Step {
        /// Number of its line in the Dockerfile; 0 = unknown.
        line: usize,
        /// The error message.
        message: String,
        /// The command and its exit code, if a command failed.
        command: Option<(String, i32)>,
    },
}

impl From<StepError> for Error {
    fn from(error: StepError) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The time in `SOURCE_DATE_EPOCH`, for reproducible builds.
fn fixed_time(args: &BTreeMap<String, String>) -> Option<Timestamp> {
    Timestamp::from_second(args.get("SOURCE_DATE_EPOCH")?.parse().ok()?).ok()
}
