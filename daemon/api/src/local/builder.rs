//! Builds images in the image store, with the engine's sandbox for commands.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use futures::future::BoxFuture;
use skep_build::{
    Built, Execution, Facilities, Network, Options, Outgoing, Output, Plan, Printer, Progress, Repository, context,
};
use skep_engine::{BuildStep, StepLimits, spec};
use skep_image::{CacheItem, Digest, Limits, Platform, Pruned, Reference, Store, Workspace};
use skep_proto::time::unix_ns;
use skep_proto::v1::{self, LocalNetworkMode};
use skep_registry::Progress as Transfer;
use skep_runtime::{InjectedFile, Mount, Resources, Stream, Tree};
use tokio::task::spawn_blocking;

use super::Node;
use super::download::download;
use super::git;
use crate::ApiError;
use crate::build::client::Client;
use crate::convert::inspect;
use crate::facilities::{Event, Scope, Upload};
use crate::pipe;

/// A received build context.
#[derive(Clone, Debug)]
pub(crate) struct BuildContext {
    /// Owns the files; they are deleted when it is dropped.
    pub(crate) workspace: Arc<Workspace>,
    /// The directory with the files of the build context.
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
fn extract(workspace: &Workspace, archive: impl io::Read) -> Result<PathBuf, ApiError> {
    let directory = workspace.directory()?;
    let target = std::fs::File::open(&directory).map_err(|error| ApiError::internal(error.to_string()))?;
    workspace.extract(archive, target.into(), Some((0, 0)), &Limits::default())?;
    Ok(directory)
}

/// Parameters of `docker commit`: creating an image from a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Commit {
    /// Name or id of the container.
    pub(crate) container: String,
    /// Name of the image; empty: none.
    pub(crate) reference: String,
    /// Author.
    pub(crate) author: String,
    /// Comment in the image's history.
    pub(crate) comment: String,
    /// Changes to the image's configuration as Dockerfile instructions.
    pub(crate) changes: Vec<String>,
    /// Settings that replace those of the container, in the form of its `Config`.
    pub(crate) config: serde_json::Value,
    /// Whether the container is paused during the commit.
    pub(crate) pause: bool,
}

/// Builds images on this node.
#[derive(Clone)]
pub(crate) struct Builder(pub(super) Arc<Node>);

impl Builder {
    /// Creates a directory for the files of a build.
    pub(crate) async fn workspace(&self) -> Result<Arc<Workspace>, ApiError> {
        let store = Arc::clone(&self.0.store);
        spawn_blocking(move || store.workspace().map(Arc::new).map_err(ApiError::from)).await?
    }

    /// Receives a build context: a tar archive, possibly compressed. `dockerfile` is a path in it.
    pub(crate) async fn receive(&self, context: Upload, dockerfile: String) -> Result<BuildContext, ApiError> {
        let (store, reader) = (Arc::clone(&self.0.store), pipe::reader(context));
        spawn_blocking(move || {
            let workspace = store.workspace()?;
            let directory = extract(&workspace, reader)?;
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
        client: &dyn Client,
    ) -> Result<BuildContext, ApiError> {
        let workspace = self.workspace().await?;
        let (directory, is_whole) = fetch(&workspace, url, client).await?;
        spawn_blocking(move || {
            if is_whole {
                return prepared(workspace, directory, &dockerfile);
            }
            let text = context::read(&directory, SINGLE_FILE).map_err(ApiError::bad_request)?.unwrap_or_default();
            let directory = workspace.directory()?;
            Ok(BuildContext { workspace, directory, dockerfile: text })
        })
        .await?
    }

    /// Fetches the files of an address into a directory of the workspace.
    pub(crate) async fn fetch_files(
        &self,
        workspace: &Arc<Workspace>,
        url: &str,
        client: &dyn Client,
    ) -> Result<PathBuf, ApiError> {
        fetch(workspace, url, client).await.map(|(directory, _)| directory)
    }

    /// Builds an image. Dropping the future cancels the build.
    pub(crate) async fn build(
        &self,
        received: BuildContext,
        plan: Plan,
        options: Options,
        progress: Arc<dyn Progress>,
        client: Arc<dyn Client>,
    ) -> Result<Built, skep_build::Error> {
        let BuildContext { workspace, directory, .. } = received;
        let (node, limits) = (Arc::clone(&self.0), step_limits(&options.limits));
        let facilities = Arc::new(Sandbox { node, client, workspace: Arc::clone(&workspace), limits });
        let built = skep_build::build(plan, options, directory, workspace, facilities, progress).await?;
        let name = built.names.first().unwrap_or(&built.id);
        self.0.images.emit("tag", &built.id, name).await;
        Ok(built)
    }

    /// The file system of an image, for sending single files.
    pub(crate) async fn files(&self, id: String) -> Result<Outgoing, ApiError> {
        let store = Arc::clone(&self.0.store);
        spawn_blocking(move || open(&store, &id).map(|(root, workspace)| Outgoing::new(root, workspace))).await?
    }

    /// The file system of an image as a tar archive.
    pub(crate) async fn archive(&self, id: String) -> Result<Upload, ApiError> {
        let store = Arc::clone(&self.0.store);
        let (root, workspace) = spawn_blocking(move || open(&store, &id)).await??;
        Ok(pipe::download(|writer| async move {
            spawn_blocking(move || {
                let packed = skep_image::pack_files(&root, (0, 0), writer);
                drop(workspace);
                packed.map_err(|error| ApiError::internal(error.to_string()))
            })
            .await?
        }))
    }

    /// Creates an image from a container. Returns the image's id.
    pub(crate) async fn commit(&self, commit: Commit) -> Result<String, ApiError> {
        let reference = Some(&commit.reference).filter(|name| !name.is_empty()).map(|name| Reference::parse(name));
        let reference = reference.transpose().map_err(|error| ApiError::bad_request(error.to_string()))?;
        let found = self.0.engine.inspect(&commit.container);
        let container =
            found.map_err(|_| ApiError::not_found(format!("No such container: {}", commit.container)))?.record;
        let (store, image_id) = (Arc::clone(&self.0.store), container.image_id.clone());
        let image = spawn_blocking(move || store.resolve(&image_id).map_err(ApiError::from)).await??;
        let wanted = skep_build::Commit {
            settings: inspect::committed(inspect::config(&container, &image.config, ""), &commit.config),
            changes: commit.changes,
            author: commit.author,
            comment: commit.comment.clone(),
        };
        let comment = commit.comment;
        // A container that was never started has no writable layer.
        let changes = self.0.engine.runtime().writable_layer(&container.id).ok();
        let workspace = self.workspace().await?;
        let guard = workspace.cancel_on_drop();
        let container_id = container.id.clone();
        let (store, image_id) = (Arc::clone(&self.0.store), container.image_id.clone());
        let create = move || -> Result<_, ApiError> {
            let (_, mut files, document) = workspace.image(&image_id)?;
            if let Some(changes) = changes {
                files = workspace.copy_layer(&files, &changes)?;
            }
            let document = skep_build::commit(&document, &wanted, files.diff_ids(), jiff::Timestamp::now());
            let document = document.map_err(ApiError::bad_request)?;
            let names: Vec<Reference> = reference.into_iter().collect();
            let made = workspace.create_image(&document, &files, &names)?;
            store.set_parent(&made.id, &image_id, container_id)?;
            Ok(made)
        };
        // In a separate task, so that the container is resumed even if the client disconnects.
        let (engine, id) = (self.0.engine.clone(), container.id.clone());
        let made = tokio::spawn(async move {
            // Fails if the container does not run or is paused already.
            let paused = commit.pause && engine.pause(&id, true).await.is_ok();
            let made = spawn_blocking(create).await.map_err(ApiError::from).flatten();
            // The container may have ended just before the pause.
            if paused
                && let Err(error) = engine.pause(&id, false).await
                && engine.runtime().is_paused(&id)
            {
                return Err(ApiError::internal(error.to_string()));
            }
            made
        });
        let made = made.await.map_err(|error| ApiError::internal(error.to_string()))??;
        guard.disarm();
        if let Some(name) = made.references.first() {
            self.0.images.emit("tag", &made.id, name).await;
        }
        let reference = made.references.first().cloned().unwrap_or_default();
        let spec = container.spec.clone().unwrap_or_default();
        let more = [
            ("name", container.name.clone()),
            ("image", spec.image),
            ("comment", comment),
            ("imageID", made.id.clone()),
            ("imageRef", reference),
        ];
        self.0.events.publish(Event {
            at_ns: unix_ns(SystemTime::now()),
            kind: "container".to_owned(),
            action: "commit".to_owned(),
            id: container.id.clone(),
            attributes: spec.labels.into_iter().chain(more.map(|(name, value)| (name.to_owned(), value))).collect(),
            scope: Scope::Local,
        });
        Ok(made.id)
    }

    /// Entries of the build cache.
    pub(crate) async fn cache(&self) -> Result<Vec<CacheItem>, ApiError> {
        let store = Arc::clone(&self.0.store);
        spawn_blocking(move || store.cache().map_err(ApiError::from)).await?
    }

    /// Removes the given entries of the build cache, then the oldest others until at most `keep` bytes are left. `all`: also
    /// removes the directories of cache mounts.
    pub(crate) async fn prune(&self, keys: Vec<String>, keep: u64, all: bool) -> Result<Pruned, ApiError> {
        let store = Arc::clone(&self.0.store);
        spawn_blocking(move || {
            let keys: Vec<Digest> = keys.iter().filter_map(|key| Digest::parse(key).ok()).collect();
            if all {
                store.prune_cache_mounts()?;
            }
            store.prune_cache(|item| keys.contains(&item.key), keep).map_err(ApiError::from)
        })
        .await?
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
    let root = root.map_err(|error| ApiError::internal(format!("the layers of {id} can't be mounted: {error}")))?;
    Ok((root, workspace))
}

/// Name of a file that is no archive, and the secret for private Git repositories.
const SINGLE_FILE: &str = "context";
const GIT_TOKEN: &str = "GIT_AUTH_TOKEN";

/// Fetches the files of an address. Returns their directory, and whether they are a whole build context: otherwise there is one
/// file, [`SINGLE_FILE`].
async fn fetch(workspace: &Arc<Workspace>, url: &str, client: &dyn Client) -> Result<(PathBuf, bool), ApiError> {
    let directory = workspace.directory()?;
    if let Some(repository) = Repository::parse(url) {
        checkout(workspace, &repository, client, &directory).await.map_err(ApiError::bad_request)?;
        return Ok((directory, true));
    }
    let path = directory.join(SINGLE_FILE);
    download(url, &path).await.map_err(ApiError::bad_request)?;
    let workspace = Arc::clone(workspace);
    spawn_blocking(move || {
        let file = std::fs::File::open(&path).map_err(|error| ApiError::internal(error.to_string()))?;
        let is_archive = skep_image::is_archive(&file).map_err(|error| ApiError::internal(error.to_string()))?;
        if is_archive { Ok((extract(&workspace, file)?, true)) } else { Ok((directory, false)) }
    })
    .await?
}

async fn checkout(
    workspace: &Workspace,
    repository: &Repository,
    client: &dyn Client,
    to: &Path,
) -> Result<String, String> {
    let token = client.secret(GIT_TOKEN).await?.and_then(|token| String::from_utf8(token).ok());
    let scratch = workspace.directory().map_err(|error| error.to_string())?;
    git::checkout(repository, token.as_deref(), &scratch, to).await
}

/// The node's facilities for builds.
struct Sandbox {
    node: Arc<Node>,
    client: Arc<dyn Client>,
    workspace: Arc<Workspace>,
    /// The resource limits of each command.
    limits: StepLimits,
}

fn step_limits(limits: &skep_build::Limits) -> StepLimits {
    let resources = Resources {
        memory_bytes: limits.memory,
        memory_swap: limits.memory_swap,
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

impl Facilities for Sandbox {
    fn merge(&self, layers: &[PathBuf], upper: &Path, work: &Path) -> io::Result<OwnedFd> {
        skep_runtime::merge(layers, upper, work)
    }

    fn run<'a>(
        &'a self,
        command: Execution,
        changes: &'a Path,
        mut printer: Printer,
    ) -> BoxFuture<'a, Result<i32, String>> {
        Box::pin(async move {
            let exit = self.node.engine.run_step(
                BuildStep { limits: self.limits.clone(), ..step(command) },
                changes,
                move |line| {
                    let output = if line.stream == Stream::Stderr { Output::Stderr } else { Output::Stdout };
                    let end: &[u8] = if line.partial { b"" } else { b"\n" };
                    printer(output, &[&line.bytes, end].concat());
                },
            );
            exit.await.map(|exit| exit.code).map_err(|error| error.to_string())
        })
    }

    /// Pulls an image from its registry, or else from a manager. Uses the local image if the registry can't be asked
    /// for a newer version.
    fn fetch_image<'a>(&'a self, name: &'a str, always: bool, platform: &'a str) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let registries = &self.node.registries;
            let pulled = async {
                let reference = Reference::parse(name).map_err(|error| error.to_string())?;
                let credentials = self.client.credentials(reference.domain()).await;
                let platform = (!platform.is_empty()).then(|| Platform::parse(platform)).transpose();
                let platform = platform.map_err(|error| error.to_string())?;
                let found = registries.find(&reference, platform.as_ref(), &credentials).await;
                let found = found.map_err(|error| error.to_string())?;
                registries.pull(found, &Transfer::default()).await.map(drop).map_err(|error| error.to_string())
            };
            match pulled.await {
                // The user has requested the registry's version of the image.
                Err(error) if always && registries.store().resolve(name).is_ok() => {
                    Err(format!("{error}; this node has {name}: build without --pull to use it"))
                }
                Err(error) => match self.node.cluster.find_image(name).await {
                    Some(found) => self.node.cluster.fetch_image(name, &found.descriptor.digest).await,
                    None => Err(error),
                },
                pulled => pulled,
            }
        })
    }

    fn download<'a>(&'a self, url: &'a str, to: &'a Path) -> BoxFuture<'a, Result<Option<String>, String>> {
        Box::pin(download(url, to))
    }

    fn checkout<'a>(&'a self, repository: &'a Repository, to: &'a Path) -> BoxFuture<'a, Result<String, String>> {
        Box::pin(checkout(&self.workspace, repository, &*self.client, to))
    }

    fn secret<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, String>> {
        self.client.secret(id)
    }

    fn ssh_agent<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Option<PathBuf>, String>> {
        Box::pin(async move {
            let directory = self.workspace.directory().map_err(|error| error.to_string())?;
            self.client.ssh_agent(id, &directory).await
        })
    }
}

/// Converts a command of the builder to the engine's form.
fn step(command: Execution) -> BuildStep {
    let (network, bridge) = match command.network {
        Network::Default => (LocalNetworkMode::Bridge, String::new()),
        Network::Bridge(name) => (LocalNetworkMode::Bridge, name),
        Network::Host => (LocalNetworkMode::Host, String::new()),
        Network::None => (LocalNetworkMode::None, String::new()),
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
