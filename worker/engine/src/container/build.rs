//! Runs a build step in an unlisted container, which has a network and limits like other containers.
//!
//! The container is removed when [`Containers::run_step`] returns or is dropped. The caller keeps its file changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_common::reach::Reach;
use skep_proto::v1::{ContainerSpec, LocalAttachment, LocalContainer, LocalNetworkMode};
use skep_runtime::{Exit, FileSystem, LogLine, Names, Namespaces, ProcessSpec, Tree};
use skep_tree::DiskUsage;
use tokio::task::spawn_blocking;

use crate::DEFAULT_NETWORK;
use crate::container::Containers;
use crate::container::runtime_spec::HOST_NETWORK;
use crate::container::spec;
use crate::error::{Error, Result};
use crate::network::attach;
use crate::new_id;

/// How often the disk is checked while a step runs. A fast disk writes less than the reserve in this time.
const DISK_INTERVAL: Duration = Duration::from_millis(100);
/// Marks the containers of build steps.
const STEP_LABEL: &str = "io.skep.build.step";
/// Bytes of a step's output that wait for a slow reader; the oldest are dropped first.
const OUTPUT: u64 = 64 << 20;

/// A program that changes a file system.
#[derive(Debug, Default)]
pub struct BuildStep {
    /// Directories of the layers, the base first; at least one.
    pub layers: Vec<PathBuf>,
    /// Program and arguments.
    pub args: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    /// Absolute working directory; empty: `/`.
    pub dir: String,
    /// User; empty: root.
    pub user: String,
    /// `Container` counts as `None`.
    pub network: LocalNetworkMode,
    /// Name of the bridge network; empty: the default one.
    pub bridge: String,
    /// For the step of a token: the grants of its stack. It gets the network of a task instead of `bridge`.
    pub reach: Option<Reach>,
    /// `name` -> address, for `/etc/hosts`.
    pub hosts: Vec<(String, Vec<String>)>,
    /// Mounts of the container.
    pub mounts: Vec<skep_runtime::Mount>,
    /// Parts of other file systems that are mounted.
    pub trees: Vec<Tree>,
    /// Secrets, which exist in memory only.
    pub files: Vec<skep_runtime::InjectedFile>,
    /// Apply to this step alone.
    pub limits: StepLimits,
}

/// Resource limits of a step.
#[derive(Clone, Debug, Default)]
pub struct StepLimits {
    /// Limits for all processes together.
    pub resources: skep_runtime::Resources,
    /// Limits for each process.
    pub ulimits: Vec<skep_runtime::Ulimit>,
    /// Size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
}

/// Removes the container and network of a step on drop, also if the build is cancelled.
struct Cleanup {
    containers: Containers,
    id: String,
    done: bool,
}

impl Cleanup {
    async fn run(mut self) -> Result<()> {
        let removed = remove(&self.containers, &self.id).await;
        self.done = true;
        removed
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let (containers, id) = (self.containers.clone(), self.id.clone());
        self.containers.0.jobs.tasks.spawn(async move {
            if let Err(error) = remove(&containers, &id).await {
                tracing::error!(container.id = id, %error, "the container of a build step can't be removed");
            }
        });
    }
}

async fn remove(containers: &Containers, id: &str) -> Result<()> {
    let removed = containers.0.runtime.remove(id).await;
    containers.close_local_sandbox(id).await;
    removed.map_err(|error| Error::failed("the container of a build step can't be removed", &error))
}

impl Containers {
    /// Runs a program and waits for its end. `output` is called for each line that it prints. On success, its writable
    /// layer is moved to `changes`, a path that must not exist yet.
    ///
    /// # Errors
    /// The program can't be started, or the disk has only its reserve left. A non-zero exit code is not an error.
    pub async fn run_step(
        &self,
        step: BuildStep,
        changes: &Path,
        mut output: impl FnMut(LogLine) + Send,
    ) -> Result<Exit> {
        let id = new_id();
        let cleanup = Cleanup { containers: self.clone(), id: id.clone(), done: false };
        let netns = match step.network {
            LocalNetworkMode::Bridge => Some(self.attach_step(&id, &step).await?),
            LocalNetworkMode::Host => Some(PathBuf::from(HOST_NETWORK)),
            LocalNetworkMode::None | LocalNetworkMode::Container => None,
        };
        let wanted = self.step_spec(&id, step, netns);
        let runtime = &self.0.runtime;
        let failed = |error: skep_runtime::Error| match error {
            skep_runtime::Error::Failed { reason, .. } => Error::Invalid(reason),
            other => Error::failed("the build step can't be run", &other),
        };
        runtime.create(&wanted).await.map_err(failed)?;
        runtime.start(&id).await.map_err(failed)?;
        let follow = async {
            let mut lines = runtime.logs(&id).follow(true);
            while let Some(line) = lines.next().await {
                output(line.map_err(|error| Error::failed("the output of the build step can't be read", &error))?);
            }
            runtime.wait(&id).await.map_err(failed)
        };
        let exit = tokio::select! {
            exit = follow => exit?,
            error = reserve_reached(runtime.state_dir()) => return Err(error),
        };
        if exit.code == 0 {
            let (layer, changes) = (runtime.writable_layer(&id).map_err(failed)?, changes.to_owned());
            let moved = spawn_blocking(move || std::fs::rename(layer, changes)).await?;
            moved.map_err(|error| Error::failed("the files of the build step can't be kept", &error))?;
        }
        cleanup.run().await?;
        Ok(exit)
    }

    /// The container in which a step runs.
    fn step_spec(&self, id: &str, mut step: BuildStep, netns: Option<PathBuf>) -> skep_runtime::ContainerSpec {
        let bridge = self.0.networks.local.find(if step.bridge.is_empty() { DEFAULT_NETWORK } else { &step.bridge });
        let bridge = bridge.ok().filter(|_| step.network == LocalNetworkMode::Bridge);
        let node = bridge.as_ref().and_then(|bridge| bridge.gateway.split('/').next()).unwrap_or("127.0.0.1");
        let gateway = step.reach.as_ref().and(self.0.networks.node.gateway()).map(|address| address.to_string());
        let node = gateway.as_deref().unwrap_or(node);
        for (address, _) in step.hosts.iter_mut().filter(|(address, _)| address == spec::HOST_GATEWAY) {
            node.clone_into(address);
        }

        let resolv_conf = match step.network {
            LocalNetworkMode::Host => std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
            _ => spec::resolv_conf(&ContainerSpec::default(), &self.0.dns.borrow()),
        };
        skep_runtime::ContainerSpec {
            id: id.to_owned(),
            process: ProcessSpec {
                args: step.args,
                env: step.env,
                cwd: step.dir,
                user: step.user,
                ulimits: step.limits.ulimits,
                ..ProcessSpec::default()
            },
            names: Names { hostname: "buildkitsandbox".to_owned(), hosts: step.hosts, resolv_conf, ..Names::default() },
            namespaces: Namespaces { net: netns, ..Namespaces::default() },
            filesystem: FileSystem {
                layers: step.layers,
                mounts: step.mounts,
                trees: step.trees,
                files: step.files,
                shm_size: step.limits.shm_size,
                keep_hostname_file: true,
                ..FileSystem::default()
            },
            resources: step.limits.resources,
            labels: vec![(STEP_LABEL.to_owned(), String::new())],
            log: skep_runtime::LogOptions { max_size: OUTPUT, max_files: 1, ..skep_runtime::LogOptions::default() },
            ..skep_runtime::ContainerSpec::default()
        }
    }

    /// Attaches a step to its network. Returns the path of its network namespace.
    async fn attach_step(&self, id: &str, step: &BuildStep) -> Result<PathBuf> {
        let network = &self.0.networks.node;
        if let Some(reach) = &step.reach {
            network.attach_confined(id, skep_net_plan::ConfinedSandbox { reach: reach.clone() })?;
        } else {
            let bridge = if step.bridge.is_empty() { DEFAULT_NETWORK } else { &step.bridge };
            let network_id = self.0.networks.local.find(bridge)?.id.clone();
            let record = LocalContainer {
                id: id.to_owned(),
                name: format!("build-{}", &id[..12]),
                networks: vec![LocalAttachment { network_id, ..LocalAttachment::default() }],
                ..LocalContainer::default()
            };
            network.set_local(|local, publisher| attach::attach(local, publisher, &record, &self.0.networks.local))?;
        }
        let path = network.driver().open_sandbox(id).await;
        let path =
            path.map_err(|error| Error::failed("the network namespace of a build step can't be created", &error))?;
        network.attached(id).await?;
        Ok(path)
    }

    /// Removes build containers that the last daemon left, and containers without a record.
    pub(crate) async fn remove_lost_steps(&self) {
        let Ok(ids) = self.0.runtime.list().await else { return };
        for id in ids.iter().filter(|id| self.find(id).is_err()) {
            let is_lost = match self.0.runtime.inspect(id).await {
                Ok(record) => record.labels.iter().any(|(name, _)| name == STEP_LABEL),
                Err(error) if error.is_without_record() => {
                    tracing::error!(container.id = id, %error, "a container without a record is removed");
                    true
                }
                Err(_) => false,
            };
            if is_lost && let Err(error) = remove(self, id).await {
                tracing::warn!(container.id = id, %error, "the leftover container of a build step can't be removed");
            }
        }
    }
}

/// Waits until the disk of `directory` has only its reserve left, and returns the error for a build.
async fn reserve_reached(directory: &Path) -> Error {
    loop {
        tokio::time::sleep(DISK_INTERVAL).await;
        let directory = directory.to_owned();
        if let Ok(Ok(disk)) = spawn_blocking(move || DiskUsage::of(&directory)).await
            && let Err(error) = disk.check_room(0)
        {
            return Error::Invalid(format!("the build step was stopped because the node's disk is full: {error}"));
        }
    }
}
