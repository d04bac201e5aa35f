//! The daemon's side: creates, watches and removes containers through their shims.
//!
//! The state of a container is derived from its shim's socket, or from its stored exit status. All state is on disk or
//! in the shims, so a restarted daemon or a second reader sees the same. Every wait except [`Runtime::wait`] has a
//! deadline.

mod blocking;
mod cgroup_limits;
mod error;
mod files;
mod resources;
mod shim_socket;
mod streams;
mod unblock;
mod zygote;

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cdi;
use crate::cgroup::Cgroups;
use crate::rootfs::make_skeleton;
use crate::security::selinux::{self, Labels};
use crate::shim::protocol::{Request, ShimResponse, line};
use crate::spec::{ContainerSpec, Device, Ids, valid_id};
use crate::state::{AskedToStop, Exit, Record, read, write_atomic};
use crate::workloads::{Reserve, Workloads};
use blocking::{Inner, Layer, Liveness, bounding_set, read_only_binary, subdirectories};
pub use cgroup_limits::LimitHit;
pub use error::Error;
use error::{Result, io_error};
use shim_socket::{ask, connect};

/// The longest that creating or starting a container may take. This and the next deadlines are for busy CPUs.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// A suitable [`Config::answer_timeout`] for a node with busy CPUs.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Without an answer of its shim in this time, a container that is ending or has to stop counts as running.
const STOP_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest that killed processes may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// Name prefix of directories in the state directory that are being removed.
const REMOVED_PREFIX: &str = ".removing-";

/// Paths and settings of a [`Runtime`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory on a tmpfs for sockets and process ids. Created if it is missing.
    pub run_dir: PathBuf,
    /// Directory on disk for records, writable layers, logs and exit statuses. Created if it is missing. Must not be on
    /// an overlay.
    pub state_dir: PathBuf,
    /// The binary that calls [`crate::shim_main`].
    pub shim_exe: PathBuf,
    /// Name of the parent cgroup of all containers, for example `skep`.
    pub cgroup_parent: String,
    /// What containers don't get of the machine.
    pub reserve: Reserve,
    /// Directories with Container Device Interface (CDI) files; usually [`crate::DEVICE_DESCRIPTIONS`].
    pub device_descriptions: Vec<PathBuf>,
    /// The host's user and group ids to which containers' ids are mapped; `None`: no user namespaces.
    pub users: Option<Ids>,
    /// Whether containers get SELinux labels.
    pub selinux: bool,
    /// The longest that a shim may take to answer, and the zygote to fork a shim.
    pub answer_timeout: Duration,
}

impl Config {
    /// The lowest layer of every container.
    fn skeleton(&self) -> PathBuf {
        self.state_dir.join(".skeleton")
    }
}

/// A container whose process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// Process id of process 1 on the host.
    pub pid: i32,
    /// When it was started.
    pub started_at: Option<Timestamp>,
}

/// The state of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// Created, but not started.
    Created,
    /// Its process runs.
    Running {
        /// Process id of process 1 on the host.
        pid: i32,
        /// When it was started.
        started_at: Option<Timestamp>,
    },
    /// The process has ended. The record, writable layer and logs exist until the container is removed.
    Exited(Exit),
    /// No container has this id.
    Missing,
}

/// All containers in one pair of run and state directories. Cheap to clone.
#[derive(Clone)]
pub struct Runtime {
    inner: Arc<Inner>,
}

/// Reserves a container id, so that only one call at a time creates or removes the container.
struct Reservation {
    inner: Arc<Inner>,
    id: String,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.inner.reserved.lock().remove(&self.id);
    }
}

impl Runtime {
    /// Opens the directories, and finishes removals that a crash interrupted.
    pub fn new(config: Config) -> Result<Self> {
        for directory in [&config.run_dir, &config.state_dir] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io_error("make", directory))?;
        }
        let skeleton = config.skeleton();
        make_skeleton(&skeleton).map_err(io_error("create the lowest layer in", &skeleton))?;
        for name in subdirectories(&config.state_dir)?.iter().filter(|name| name.starts_with(REMOVED_PREFIX)) {
            let path = config.state_dir.join(name);
            // A directory that remains has no effect on new containers.
            if let Err(error) = skep_tree::remove(&path) {
                tracing::warn!(path = %path.display(), error = %error, "a removed container's files can't be removed");
            }
        }
        let exe = read_only_binary(&config.shim_exe).map_err(io_error("mount read-only", &config.shim_exe))?;
        let cgroup_parent = Path::new("/").join(config.cgroup_parent.trim_matches('/'));
        let cgroups = Cgroups::detect()?;
        let labels = if config.selinux { Some(selinux::policy().map_err(Error::NoSeLinux)?) } else { None };
        let inner = Arc::new(Inner {
            workloads: Workloads::new(cgroups.clone(), cgroup_parent.clone(), config.reserve),
            hits: Mutex::default(),
            new_hit: tokio::sync::Notify::new(),
            config,
            cgroup_parent,
            filters_devices: cgroups.filters_devices(),
            cgroups,
            exe,
            zygote: Mutex::default(),
            reserved: Mutex::default(),
            filters: Mutex::default(),
            bounding: bounding_set(),
            default_profile: OnceLock::new(),
            labels,
        });
        // In the background, so that the first container starts faster. Errors are reported when that container is
        // created.
        let background = Arc::clone(&inner);
        let _ = std::thread::Builder::new().name("containers".into()).spawn(move || {
            let _ = background.zygote(|_| Ok(()));
            // Compiling the default seccomp filter takes about 20 ms.
            let _ = background.security(&ContainerSpec::default());
            background.remove_orphaned_cgroups(blocking::ORPHAN_AGE);
        });
        Ok(Runtime { inner })
    }

    /// The security features that containers on this node use, besides seccomp, as the Engine API names them.
    pub fn confinement(&self) -> Vec<&'static str> {
        let users = self.inner.config.users.is_some();
        [
            ("name=apparmor", crate::security::apparmor::is_enabled()),
            ("name=selinux", self.inner.labels.is_some()),
            ("name=userns", users),
        ]
        .into_iter()
        .filter_map(|(name, is_used)| is_used.then_some(name))
        .collect()
    }

    /// The SELinux labels of a container; `None`: the daemon's label.
    pub fn labels(&self, spec: &ContainerSpec) -> Option<Labels> {
        self.inner.labels(spec).ok().flatten()
    }

    /// Creates a container: file systems, namespaces, limits, and a process 1 that waits for [`Runtime::start`].
    ///
    /// After an error nothing is left. If the returned future is dropped, the creation continues, and the container can
    /// be removed afterwards.
    pub async fn create(&self, spec: &ContainerSpec) -> Result<()> {
        let resolved = self.resolve_spec(spec).await?;
        self.exclusively(&spec.id, |inner| inner.create(resolved)).await
    }

    /// Replaces the names of CDI devices, applies the node's defaults and validates the specification.
    async fn resolve_spec(&self, spec: &ContainerSpec) -> Result<ContainerSpec> {
        let mut spec = spec.clone();
        if spec.security.devices.iter().any(Device::is_name) {
            spec = self
                .blocking(move |inner| {
                    cdi::resolve(&mut spec, &inner.config.device_descriptions)?;
                    Ok(spec)
                })
                .await?;
        }
        if spec.namespaces.users.is_none() && !spec.namespaces.host_users {
            spec.namespaces.users = self.inner.config.users;
        }
        spec.validate()?;
        self.inner.workloads.place(&mut spec);
        Ok(spec)
    }

    /// Creates an ended container again with an empty writable layer. Its log continues, and its record counts one more
    /// restart. The container then waits for [`Runtime::start`].
    ///
    /// After an error the container has exited with code 255 and the error as the reason; its log stays.
    pub async fn renew(&self, spec: &ContainerSpec) -> Result<()> {
        let resolved = self.resolve_spec(spec).await?;
        self.exclusively(&spec.id, |inner| inner.renew(resolved, Layer::New)).await
    }

    /// Creates the process of an ended container again; its writable layer and log stay. The container then waits for
    /// [`Runtime::start`].
    ///
    /// After an error the container has exited with code 255 and the error as the reason.
    pub async fn recreate(&self, spec: &ContainerSpec) -> Result<()> {
        let resolved = self.resolve_spec(spec).await?;
        self.exclusively(&spec.id, |inner| inner.renew(resolved, Layer::Kept)).await
    }

    /// Starts the process of a created container. Does nothing if the process already runs.
    ///
    /// An error says why the program can't be executed (not found, not executable, wrong architecture). The container
    /// has then exited with code 127 or 126 and the same reason.
    pub async fn start(&self, id: &str) -> Result<Started> {
        match self.request(id, Request::Start, START_TIMEOUT).await? {
            ShimResponse::Running { pid, started_at } => Ok(Started { pid, started_at }),
            ShimResponse::Failed { reason } => Err(Error::Failed { id: id.into(), reason }),
            ShimResponse::Created | ShimResponse::Done => Err(Error::Unresponsive(id.into())),
        }
    }

    /// Sends a signal (1 to 64) to process 1.
    ///
    /// The kernel ignores signals to process 1 for which it has no handler, except SIGKILL and SIGSTOP.
    pub async fn signal(&self, id: &str, signal: i32) -> Result<()> {
        let (liveness, init) = (self.read_liveness(id).await?, self.inner.dirs(id).init_pid());
        if signal == libc::SIGKILL
            && let Some(process) = self.init(id)
        {
            // Not awaited, because a signal does not wait for its effect. The task has a deadline and no result.
            tokio::spawn(self.unblock(id, process));
        }
        // Directly, because a container that holds the lock of a pipe blocks its shim. If that fails, the shim has the
        // reason.
        let directly = self.blocking(move |_| Ok(blocking::signal_process(&init, signal)));
        if !(matches!(liveness, Liveness::Alive) && directly.await?) {
            self.command(id, Request::Signal(signal)).await?;
        }
        if signal == libc::SIGKILL { self.unpause_signalled(id).await } else { Ok(()) }
    }

    /// Sends the stop signal, and kills the container after `grace`. Returns how the container ended. Afterwards
    /// [`Runtime::asked_to_stop`] is true, also in a later daemon.
    ///
    /// The future can be dropped and the call repeated, also by another daemon: the signal is sent once, and the first
    /// grace period applies.
    pub async fn stop(&self, id: &str, grace: Duration) -> Result<Exit> {
        self.stop_with(id, None, grace).await
    }

    /// Like [`Runtime::stop`]. `signal` replaces the container's stop signal.
    pub async fn stop_with(&self, id: &str, signal: Option<i32>, grace: Duration) -> Result<Exit> {
        let left = match self.state_within(id, STOP_ANSWER_TIMEOUT).await {
            Ok(State::Missing) => return Err(Error::NotFound(id.into())),
            Ok(State::Exited(exit)) => return Ok(exit),
            Ok(State::Created) => None,
            Ok(State::Running { .. }) | Err(Error::Unresponsive(_)) => Some(self.ask_to_stop(id, signal, grace).await?),
            Err(error) => return Err(error),
        };
        // Paused processes don't handle signals.
        if left.is_some() {
            self.unpause_signalled(id).await?;
        }
        if let Some(left) = left
            && let Ok(exit) = tokio::time::timeout(left, self.wait(id)).await
        {
            return exit;
        }
        match self.signal(id, libc::SIGKILL).await {
            Ok(()) | Err(Error::NotRunning(_)) => {}
            Err(error) => return Err(error),
        }
        tokio::time::timeout(KILL_TIMEOUT, self.wait(id)).await.unwrap_or_else(|_| Err(Error::Stuck(id.into())))
    }

    /// Sends the stop signal unless it was sent before. Returns the rest of the grace period.
    async fn ask_to_stop(&self, id: &str, signal: Option<i32>, grace: Duration) -> Result<Duration> {
        let path = self.inner.dirs(id).stopped();
        if let Ok(Some(asked)) = read::<AskedToStop>(&path) {
            return Ok(Duration::try_from(asked.kill_at.duration_since(Timestamp::now())).unwrap_or_default());
        }
        // The stop signal is in the record. Without a record the container is killed.
        let own = self.inspect(id).await.map_or(libc::SIGKILL, |record| record.stop_signal);
        let signal = signal.unwrap_or(own);
        let note = |noted: io::Result<()>| {
            if let Err(error) = noted {
                tracing::warn!(
                    container.id = id, error = %error,
                    "failed to save the container's stop request to disk"
                );
            }
        };
        // Written before the signal: if the container ends in between, that counts as requested.
        note(fs::File::create(&path).map(drop));
        match self.signal(id, signal).await {
            Ok(()) | Err(Error::NotRunning(_)) => {}
            Err(error) => return Err(error),
        }
        let kill_at = Timestamp::now().checked_add(grace).unwrap_or(Timestamp::MAX);
        note(write_atomic(&path, &AskedToStop { kill_at }));
        Ok(grace)
    }

    /// Waits without a deadline until a container has ended. Returns at once if it ended before.
    pub async fn wait(&self, id: &str) -> Result<Exit> {
        let mut again = false;
        loop {
            match self.read_liveness(id).await {
                // Another call is creating or removing the container.
                Err(Error::Busy(_)) => {}
                Err(error) => return Err(error),
                Ok(Liveness::Missing) => return Err(Error::NotFound(id.into())),
                Ok(Liveness::Exited(exit)) => {
                    self.inner.note_exit(id, &exit);
                    return Ok(exit);
                }
                Ok(Liveness::Alive) => {}
            }
            // The shim is starting or exiting, or has too many clients.
            if std::mem::replace(&mut again, true) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            if let Ok(mut stream) = connect(&self.inner.dirs(id)).await
                && stream.write_all(&line(&Request::Wait)).await.is_ok()
            {
                // The connection closes when the shim exits.
                let mut byte = [0u8; 1];
                tokio::select! {
                    _ = stream.read(&mut byte) => {}
                    () = Box::pin(self.unblock_after_exit(id)) => {}
                }
            }
        }
    }

    /// The state of a container. If its shim was killed, this kills the container and reports it as exited, with an
    /// error. Returns [`Error::Busy`] while another call creates or removes the container.
    pub async fn state(&self, id: &str) -> Result<State> {
        self.state_within(id, self.inner.config.answer_timeout).await
    }

    async fn state_within(&self, id: &str, answer_timeout: Duration) -> Result<State> {
        match self.read_liveness(id).await? {
            Liveness::Missing => return Ok(State::Missing),
            Liveness::Exited(exit) => return Ok(State::Exited(exit)),
            Liveness::Alive => {}
        }
        // A container that has started can block its shim. That is asked only if the exit status is about to be known.
        let answer = match read::<ShimResponse>(&self.inner.dirs(id).running()) {
            Ok(Some(stored)) if self.init(id).is_some_and(|init| init.alive()) => Ok(stored),
            Ok(Some(stored)) => match self.request(id, Request::State, STOP_ANSWER_TIMEOUT).await {
                Err(Error::Unresponsive(_)) => Ok(stored),
                answer => answer,
            },
            Ok(None) | Err(_) => self.request(id, Request::State, answer_timeout).await,
        };
        match answer {
            Ok(ShimResponse::Running { pid, started_at }) => Ok(State::Running { pid, started_at }),
            Ok(ShimResponse::Created) => Ok(State::Created),
            // The start failed, and the shim is about to exit.
            Ok(_) | Err(Error::NotRunning(_)) => Ok(State::Exited(self.wait(id).await?)),
            Err(Error::NotFound(_)) => Ok(State::Missing),
            Err(error) => Err(error),
        }
    }

    /// Whether [`Runtime::stop`] was called while the container was running.
    pub fn asked_to_stop(&self, id: &str) -> bool {
        self.inner.checked_dirs(id).is_ok_and(|dirs| dirs.stopped().exists())
    }

    /// The stored record of a container.
    pub async fn inspect(&self, id: &str) -> Result<Record> {
        let dirs = self.inner.checked_dirs(id)?;
        dirs.read_record().map_err(io_error("read", &dirs.record()))?.ok_or_else(|| Error::NotFound(id.into()))
    }

    /// The ids of all containers in any state, sorted.
    pub async fn list(&self) -> Result<Vec<String>> {
        self.blocking(|inner| {
            let mut ids = subdirectories(&inner.config.state_dir)?;
            ids.extend(subdirectories(&inner.config.run_dir)?);
            ids.retain(|id| valid_id(id));
            ids.sort_unstable();
            ids.dedup();
            Ok(ids)
        })
        .await
    }

    /// Mounts the network namespaces of running containers again. Needed when this daemon has another mount namespace
    /// than the previous one.
    pub async fn restore_network_mounts(&self) -> Result<()> {
        let ids = self.list().await?;
        self.blocking(move |inner| ids.iter().try_for_each(|id| inner.restore_network_mount(&inner.dirs(id)))).await
    }

    /// Kills the container if it runs, and removes its processes, cgroups, mounts and files. Succeeds if the container
    /// doesn't exist.
    pub async fn remove(&self, id: &str) -> Result<()> {
        self.inner.checked_dirs(id)?;
        let owned = id.to_owned();
        self.exclusively(id, move |inner| inner.remove(&owned)).await
    }

    fn reserve(&self, id: &str) -> Result<Reservation> {
        let mut reserved = self.inner.reserved.lock();
        if !reserved.insert(id.to_owned()) {
            return Err(Error::Busy(id.into()));
        }
        Ok(Reservation { inner: Arc::clone(&self.inner), id: id.into() })
    }

    /// Runs blocking work that holds the container's reservation until it ends, also if the future is dropped.
    async fn exclusively(&self, id: &str, work: impl FnOnce(&Inner) -> Result<()> + Send + 'static) -> Result<()> {
        let reservation = self.reserve(id)?;
        self.blocking(move |inner| {
            let _reservation = reservation;
            work(inner)
        })
        .await
    }

    /// Runs blocking work on a separate thread, in the span of the caller.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Inner) -> Result<T> + Send + 'static) -> Result<T> {
        let inner = Arc::clone(&self.inner);
        let run_dir = self.inner.config.run_dir.clone();
        let span = tracing::Span::current();
        match tokio::task::spawn_blocking(move || span.in_scope(|| work(&inner))).await {
            Ok(result) => result,
            Err(error) => Err(io_error("run a blocking operation on", &run_dir)(io::Error::other(error))),
        }
    }

    /// The container's state according to its files.
    async fn read_liveness(&self, id: &str) -> Result<Liveness> {
        let dirs = self.inner.checked_dirs(id)?;
        if self.inner.reserved.lock().contains(id) {
            return Err(Error::Busy(id.into()));
        }
        let (runtime, id) = (self.clone(), id.to_owned());
        let look = move |inner: &Inner| match blocking::found(&dirs)? {
            Some(look) => Ok(look),
            // Another call may be removing the container: killing it needs the reservation.
            None => runtime.reserve(&id).and_then(|_reservation| inner.read_liveness(&id, &dirs)),
        };
        self.blocking(look).await
    }

    /// Sends a request whose answer is only a success or a failure.
    async fn command(&self, id: &str, request: Request) -> Result<()> {
        match self.request(id, request, self.inner.config.answer_timeout).await? {
            ShimResponse::Failed { reason } => Err(Error::Failed { id: id.into(), reason }),
            _ => Ok(()),
        }
    }

    /// Sends one request to the shim. Repeats it until the shim answers, the container has ended, or the deadline has
    /// passed.
    async fn request(&self, id: &str, request: Request, limit: Duration) -> Result<ShimResponse> {
        let dirs = self.inner.checked_dirs(id)?;
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            match self.read_liveness(id).await? {
                Liveness::Missing => return Err(Error::NotFound(id.into())),
                Liveness::Exited(exit) => {
                    return match (request, exit.error) {
                        (Request::Start, Some(reason)) => Err(Error::Failed { id: id.into(), reason }),
                        _ => Err(Error::NotRunning(id.into())),
                    };
                }
                Liveness::Alive => {}
            }
            match tokio::time::timeout_at(deadline, ask(&dirs, request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                // The shim may have exited: the next check of its files detects that.
                Ok(Err(_)) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(10)).await
                }
                _ => return Err(Error::Unresponsive(id.into())),
            }
        }
    }
}
