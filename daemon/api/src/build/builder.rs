//! Builds images in the image store, with the engine's sandbox for commands.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use skep_budget::Budget;
use skep_build::{
    BuildBackend, Built, Execution, Options, Outgoing, Output, Plan, Printer, Progress, Repository, StepNetwork,
    context,
};
use skep_engine::{BuildStep, StepLimits, spec};
use skep_image::{Digest, Limits, Platform, Pruned, Reference, Store, Workspace};
use skep_proto::v1::{self, ImageNaming, LocalNetworkMode};
use skep_registry::Progress as Transfer;
use skep_runtime::{InjectedFile, Mount, Resources, Stream, Tree};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::client::BuildClient;
use super::download::download;
use super::git;
use super::owner::BuildOwner;
use crate::backends::Upload;
use crate::build::buildkit::active::ActiveBuilds;
use crate::protocol::pipe;
use crate::{ApiError, Images};

/// The daemon's memory for the build of an administrator, whose Dockerfile may be foreign, too.
const MAX_BYTES: usize = 512 << 20;
/// How long the build of a token may take: more than most pipelines allow for a job.
const TOKEN_TIMEOUT: Duration = Duration::from_hours(2);

/// A received build context.
#[derive(Clone, Debug)]
pub(crate) struct BuildContext {
    /// Owns the files; they are deleted when it is dropped.
    pub(crate) workspace: Arc<Workspace>,
    pub(crate) directory: PathBuf,
    /// Content of the Dockerfile.
    pub(crate) dockerfile: String,
}

/// Prepares a build context whose files are in a directory.
fn prepared(workspace: Arc<Workspace>, directory: PathBuf, dockerfile: &str) -> Result<BuildContext, ApiError> {
    let dockerfile = context::prepare(&directory, dockerfile).map_err(ApiError::bad_request)?;
    Ok(BuildContext { workspace, directory, dockerfile })
}

/// Unpacks an archive with a build context.
fn extract(workspace: &Workspace, archive: impl io::Read, limits: &Limits) -> Result<PathBuf, ApiError> {
    let directory = workspace.directory()?;
    let target = std::fs::File::open(&directory).map_err(ApiError::internal)?;
    skep_image::extract_files(archive, target.into(), skep_image::Owners::One(0, 0), false, limits)?;
    Ok(directory)
}

/// Builds images on this node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Builder {
    pub(crate) images: Images,
    /// Builds and sessions of BuildKit clients.
    pub(crate) active: ActiveBuilds,
    /// Cancelled when the daemon stops; closes the connections of BuildKit clients.
    pub(crate) ending: CancellationToken,
    /// For whom this clone builds.
    pub(super) owner: BuildOwner,
}

impl Builder {
    pub(crate) fn new(images: Images, ending: CancellationToken) -> Self {
        Self { images, active: ActiveBuilds::default(), ending, owner: BuildOwner::default() }
    }

    /// Creates a directory for the files of a build.
    pub(crate) async fn workspace(&self) -> Result<Arc<Workspace>, ApiError> {
        self.images.blocking(Store::workspace).await.map(Arc::new)
    }

    /// Receives a build context: a tar archive, possibly compressed. `dockerfile` is a path in it.
    pub(crate) async fn receive(&self, context: Upload, dockerfile: String) -> Result<BuildContext, ApiError> {
        let (store, reader) = (self.images.store(), pipe::reader(context));
        let caller = Arc::new(());
        let limits = Limits { caller: Some(Arc::downgrade(&caller)), ..Limits::default() };
        skep_budget::blocking(move || {
            let workspace = store.workspace()?;
            let directory = extract(&workspace, reader, &limits)?;
            prepared(Arc::new(workspace), directory, &dockerfile)
        })
        .await?
    }

    /// Fetches a build context from an address: a Git repository, an archive, or a single Dockerfile. `client`
    /// provides the token for a private repository.
    pub(crate) async fn fetch(
        &self,
        url: &str,
        dockerfile: String,
        client: &dyn BuildClient,
    ) -> Result<BuildContext, ApiError> {
        let workspace = self.workspace().await?;
        let (directory, is_whole) = fetch_files(&workspace, url, client).await?;
        skep_budget::blocking(move || {
            if is_whole {
                return prepared(workspace, directory, &dockerfile);
            }
            let text = context::read(&directory, SINGLE_FILE).map_err(ApiError::bad_request)?.unwrap_or_default();
            let directory = workspace.directory()?;
            Ok(BuildContext { workspace, directory, dockerfile: text })
        })
        .await?
    }

    /// Builds an image. Dropping the future cancels the build.
    pub(crate) async fn build(
        &self,
        received: BuildContext,
        plan: Plan,
        options: Options,
        progress: Arc<dyn Progress>,
        client: Arc<dyn BuildClient>,
    ) -> Result<Built, skep_build::Error> {
        let BuildContext { workspace, directory, .. } = received;
        let images = self.images.limited_by(self.owner.permit.as_ref());
        let limits = step_limits(&options.limits, self.owner.permit.as_ref().map(|_| self.owner.stack.clone()));
        let (owner, restricted_stack) = (self.owner.clone(), OnceLock::new());
        let sandbox =
            Arc::new(Sandbox { owner, restricted_stack, images, client, workspace: Arc::clone(&workspace), limits });
        let (budget, timeout) = match self.owner.budget.clone() {
            Some(budget) => (budget, TOKEN_TIMEOUT),
            None => (Budget::new(Duration::MAX, MAX_BYTES), Duration::MAX),
        };
        let built = skep_build::build(plan, options, directory, workspace, Arc::clone(&sandbox) as _, progress, budget);
        let late = |_| {
            format!("the build timed out: the limit for a token is {} minutes; split the build", timeout.as_secs() / 60)
        };
        let built = tokio::time::timeout(timeout, built).await.map_err(late).map_err(skep_build::Error::Invalid)??;
        let name = built.names.first().unwrap_or(&built.id);
        self.images.emit("tag", &built.id, name).await;
        let BuildOwner { stack, permit, .. } = &self.owner;
        let restricted_stack =
            permit.as_ref().map(|_| stack).or(sandbox.restricted_stack.get()).map_or("", String::as_str);
        let published =
            self.images.publish_names_for(stack, restricted_stack, &built.id, &built.names, ImageNaming::Made);
        published.await.map_err(|error| skep_build::Error::Invalid(error.message))?;
        Ok(built)
    }

    /// The file system of an image, for sending single files.
    pub(crate) async fn files(&self, id: String) -> Result<Outgoing, ApiError> {
        let store = self.images.store();
        spawn_blocking(move || open(&store, &id).map(|(root, workspace)| Outgoing::new(root, workspace))).await?
    }

    /// The file system of an image as a tar archive.
    pub(crate) async fn archive(&self, id: String) -> Result<Upload, ApiError> {
        let store = self.images.store();
        let (root, workspace) = spawn_blocking(move || open(&store, &id)).await??;
        Ok(pipe::download(|writer| async move {
            skep_budget::on_own_thread(move || {
                let packed = skep_image::pack_files(&root, (0, 0), writer);
                drop(workspace);
                packed.map_err(ApiError::internal)
            })
            .await?
        }))
    }

    /// Removes the given entries of the build cache, then the oldest others until at most `keep` bytes are left. `all`:
    /// also removes the directories of cache mounts.
    pub(crate) async fn prune(&self, keys: Vec<Digest>, keep: u64, all: bool) -> Result<Pruned, ApiError> {
        let pruned = self.images.blocking(move |store| {
            if all {
                store.prune_cache_mounts()?;
            }
            store.prune_cache(|item| keys.contains(&item.key), keep)
        });
        pruned.await
    }
}

/// The file system of an image, open for reading as long as the workspace lives.
fn open(store: &Store, id: &str) -> Result<(OwnedFd, Workspace), ApiError> {
    let workspace = store.workspace()?;
    let (_, files, _) = workspace.image(id)?;
    let mut layers = workspace.layers(&files);
    // An overlay has at least one lower directory.
    layers.insert(0, workspace.directory()?);
    let (upper, work) = (workspace.directory()?, workspace.directory()?);
    let root = skep_runtime::merge(&layers, &upper, &work);
    let root = root.map_err(|error| ApiError::internal(format!("failed to mount image {id}: {error}")))?;
    Ok((root, workspace))
}

/// Name of a file that is no archive, and the secret for private Git repositories.
const SINGLE_FILE: &str = "context";
const GIT_TOKEN: &str = "GIT_AUTH_TOKEN";

/// Fetches the files of an address. Returns their directory, and whether they are a whole build context: otherwise
/// there is one file, [`SINGLE_FILE`].
pub(crate) async fn fetch_files(
    workspace: &Arc<Workspace>,
    url: &str,
    client: &dyn BuildClient,
) -> Result<(PathBuf, bool), ApiError> {
    let directory = workspace.directory()?;
    if let Some(repository) = Repository::parse(url) {
        checkout(workspace, &repository, client, &directory).await.map_err(ApiError::bad_request)?;
        return Ok((directory, true));
    }
    let path = directory.join(SINGLE_FILE);
    download(url, &path, None).await.map_err(ApiError::bad_request)?;
    let workspace = Arc::clone(workspace);
    skep_budget::blocking(move || {
        let file = std::fs::File::open(&path).map_err(ApiError::internal)?;
        let is_archive = skep_image::is_archive(&file).map_err(ApiError::internal)?;
        if is_archive { Ok((extract(&workspace, file, &Limits::default())?, true)) } else { Ok((directory, false)) }
    })
    .await?
}

async fn checkout(
    workspace: &Workspace,
    repository: &Repository,
    client: &dyn BuildClient,
    to: &Path,
) -> io::Result<String> {
    let token = client.secret(GIT_TOKEN).await?.and_then(|token| String::from_utf8(token).ok());
    let scratch = workspace.directory().map_err(io::Error::other)?;
    let access = git::GitAccess::of_build(token.as_deref());
    git::checkout(repository, access, &scratch, to).await.map_err(io::Error::other)
}

/// The node's backend for builds.
struct Sandbox {
    owner: BuildOwner,
    /// The stack whose token has built an image that this build reads.
    restricted_stack: OnceLock<String>,
    images: Images,
    client: Arc<dyn BuildClient>,
    workspace: Arc<Workspace>,
    /// The resource limits of each command.
    limits: StepLimits,
}

/// The limits that the client asks for. The commands of a restricted stack also count for its quotas.
fn step_limits(limits: &skep_build::Limits, restricted_stack: Option<String>) -> StepLimits {
    let resources = Resources {
        memory_bytes: limits.memory,
        memory_swap: limits.memory_swap,
        restricted_stack,
        nano_cpus: limits.nano_cpus,
        cpu_shares: limits.cpu_shares,
        cpuset_cpus: limits.cpuset_cpus.clone(),
        cpuset_mems: limits.cpuset_mems.clone(),
        ..Resources::default()
    };
    let ulimit = |limit: &skep_build::Ulimit| {
        spec::ulimit(&v1::Ulimit { name: limit.name.clone(), soft: limit.soft, hard: limit.hard })
    };
    StepLimits { resources, ulimits: limits.ulimits.iter().map(ulimit).collect(), shm_size: limits.shm_size }
}

impl BuildBackend for Sandbox {
    fn merge(&self, layers: &[PathBuf], upper: &Path, work: &Path) -> io::Result<OwnedFd> {
        skep_runtime::merge(layers, upper, work)
    }

    fn run<'a>(
        &'a self,
        command: Execution,
        changes: &'a Path,
        mut printer: Printer,
    ) -> BoxFuture<'a, io::Result<i32>> {
        Box::pin(async move {
            let exit = self.images.engine.containers().run_step(
                BuildStep { reach: self.owner.reach(), limits: self.limits.clone(), ..step(command) },
                changes,
                move |line| {
                    let output = if line.stream == Stream::Stderr { Output::Stderr } else { Output::Stdout };
                    let end: &[u8] = if line.partial { b"" } else { b"\n" };
                    printer(output, &[&line.bytes, end].concat());
                },
            );
            exit.await.map(|exit| exit.code).map_err(io::Error::other)
        })
    }

    fn admit_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            if let Some(stack) = self.images.restricted_stack(name).await {
                self.restricted_stack.get_or_init(|| stack);
            }
            self.owner.admit_image(&self.images, &*self.client, name).await.map_err(io::Error::other)
        })
    }

    fn listed_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move { self.images.engine.containers().image_of_task(name).await.map(|image| image.id) })
    }

    fn swarm_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<String>>> {
        Box::pin(async move { self.images.fetch_newest(name).await.map_err(|error| io::Error::other(error.message)) })
    }

    /// Pulls an image from its registry, or else from a manager. Uses the local image if the registry can't be asked
    /// for a newer version.
    fn fetch_image<'a>(&'a self, name: &'a str, always: bool, platform: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let registries = &self.images.registries;
            let pulled = async {
                let reference = Reference::parse(name).map_err(io::Error::other)?;
                let credentials = self.client.credentials(reference.domain()).await;
                let platform = (!platform.is_empty()).then(|| Platform::parse(platform)).transpose();
                let platform = platform.map_err(io::Error::other)?;
                let found = registries.find(&reference, platform.as_ref(), &credentials).await;
                let found = found.map_err(io::Error::other)?;
                let pulled = registries.pull(found, &Transfer::default()).await.map_err(io::Error::other)?;
                let names = [name.to_owned()];
                // Other stacks then need a login of their own.
                let stack = if credentials.is_empty() { "" } else { &self.owner.stack };
                let published = self.images.publish_names_for(stack, "", &pulled.id, &names, ImageNaming::Registry);
                published.await.map_err(io::Error::other)
            };
            match pulled.await {
                // The user has requested the registry's version of the image.
                Err(error) if always && self.images.inspect(name).await.is_ok() => {
                    Err(io::Error::other(format!("{error}; this node has {name}: build without --pull to use it")))
                }
                Err(error) => match self.images.nodes.find_image(name).await {
                    Some(found) => {
                        self.images.nodes.fetch_image(name, &found.descriptor.digest).await.map_err(io::Error::other)
                    }
                    None => Err(error),
                },
                pulled => pulled,
            }
        })
    }

    fn download<'a>(&'a self, url: &'a str, to: &'a Path) -> BoxFuture<'a, io::Result<Option<String>>> {
        Box::pin(download(url, to, Some(&self.images.registries)))
    }

    fn checkout<'a>(&'a self, repository: &'a Repository, to: &'a Path) -> BoxFuture<'a, io::Result<String>> {
        Box::pin(async move {
            self.owner.admit_repository().map_err(io::Error::other)?;
            checkout(&self.workspace, repository, &*self.client, to).await
        })
    }

    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        self.client.secret(id)
    }

    fn ssh_agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, io::Result<Option<PathBuf>>> {
        Box::pin(async move {
            let directory = self.workspace.directory().map_err(io::Error::other)?;
            self.client.ssh_agent(id, &directory).await
        })
    }
}

/// Converts a command of the builder to the engine's form.
fn step(command: Execution) -> BuildStep {
    let (network, bridge) = match command.network {
        StepNetwork::Default => (LocalNetworkMode::Bridge, String::new()),
        StepNetwork::Bridge(name) => (LocalNetworkMode::Bridge, name),
        StepNetwork::Host => (LocalNetworkMode::Host, String::new()),
        StepNetwork::None => (LocalNetworkMode::None, String::new()),
    };
    let directories = command.directories.into_iter();
    let directories = directories.map(|directory| Mount::bind(directory.source, directory.target, directory.read_only));
    let memory = command.memory.into_iter().map(|memory| Mount::tmpfs(memory.target, memory.size));
    let trees = command.sources.into_iter().map(|source| Tree {
        layers: source.layers,
        scratch: source.scratch,
        source: source.source,
        target: source.target,
        read_only: source.read_only,
    });
    let files = command.secrets.into_iter().map(|secret| InjectedFile {
        path: secret.target,
        bytes: secret.content,
        uid: secret.uid,
        gid: secret.gid,
        mode: secret.mode,
    });
    BuildStep {
        layers: command.layers,
        args: command.args,
        env: command.env,
        dir: command.dir,
        user: command.user,
        network,
        bridge,
        hosts: command.hosts,
        mounts: directories.chain(memory).collect(),
        trees: trees.collect(),
        files: files.collect(),
        ..BuildStep::default()
    }
}
