//! Prepares the command and the mounts of a `RUN` instruction for the sandbox.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use skep_image::{CacheMount, Workspace};

use crate::backend::{Directory, LayerMount, Memory, SecretFile};
use crate::content::CacheKey;
use crate::dockerfile::{Mount, MountKind, Run, RunNetwork, Sharing};
use crate::image::Image;
use crate::plan::Origin;
use crate::solve::{Context, Files, blocking};
use crate::step_error::StepError;
use crate::{Execution, Options, StepNetwork, dockerfile::CommandLine};
use skep_patterns::Excluded;
use skep_tree::root::{Root, clean};

/// Directory in the container for scripts of here-documents.
const SCRIPTS: &str = "/dev/pipes";
/// Default directory in the container for secrets.
const SECRETS: &str = "/run/secrets";

/// The most mounts of a step. Each may keep file descriptors of the daemon.
const MAX_MOUNTS: usize = 128;

/// A command that is ready to run, with the resources that it needs while it runs.
pub(crate) struct Prepared {
    pub(crate) command: Execution,
    /// Paths of all mounts in the container.
    pub(crate) targets: Vec<PathBuf>,
    _caches: BTreeMap<String, CacheMount>,
}

/// The command of an instruction.
pub(crate) fn command(run: &Run, image: &Image) -> Vec<String> {
    match &run.script {
        Some((name, _)) => vec![format!("{SCRIPTS}/{name}")],
        None => image.command(&run.command),
    }
}

/// Formats the instruction for the history of an image.
pub(crate) fn shown(run: &Run, image: &Image, args: &[String]) -> String {
    let command = match (&run.script, &run.command) {
        (Some((_, script)), _) => script.clone(),
        (None, CommandLine::Shell(_) | CommandLine::Exec(_)) => command(run, image).join(" "),
    };
    let args = if args.is_empty() { String::new() } else { format!("|{} {} ", args.len(), args.join(" ")) };
    format!("RUN {args}{command} # buildkit")
}

/// Adds the inputs of an instruction to the cache key, including mounted files.
pub(crate) fn digest(
    key: &mut CacheKey,
    run: &Run,
    network: &StepNetwork,
    mounted: &[Option<Files>],
) -> Result<(), StepError> {
    key.add(format!("{:?} {network:?} {}", run.script, run.insecure).as_bytes());
    for (mount, files) in run.mounts.iter().zip(mounted) {
        // The content of secrets and caches is not an input, only their existence.
        key.add(format!("{mount:?}").as_bytes());
        if let (MountKind::Bind, Some(files)) = (mount.kind, files) {
            let root = files.open()?;
            let source = PathBuf::from(clean(mount.source.as_deref().unwrap_or_default()));
            key.add_files(&root, &source, &Excluded::default(), None)?;
        }
    }
    Ok(())
}

/// Network of an instruction. A Dockerfile alone does not get the node's own network: the client has to allow it.
pub(crate) fn network(wanted: RunNetwork, options: &Options) -> Result<StepNetwork, StepError> {
    match wanted {
        RunNetwork::Default => Ok(options.network.clone()),
        RunNetwork::None => Ok(StepNetwork::None),
        RunNetwork::Host if options.allow_host_network || options.network == StepNetwork::Host => Ok(StepNetwork::Host),
        RunNetwork::Host => Err(StepError::HostNetwork),
    }
}

/// The source files of each mount.
pub(crate) async fn sources(context: &Context, stage: usize, run: &Run) -> Result<Vec<Option<Files>>, crate::Error> {
    if run.mounts.len() > MAX_MOUNTS {
        return Err(crate::Error::Invalid(format!("RUN has more than {MAX_MOUNTS} mounts: split the step")));
    }
    let mut sources = Vec::new();
    for mount in &run.mounts {
        let files = match (mount.kind, &mount.from) {
            (MountKind::Bind, None) => Some(context.files(stage, &Origin::Context(context.main())).await?),
            (MountKind::Bind | MountKind::Cache, Some(from)) => {
                Some(context.files(stage, &context.plan.origin(stage, from, &context.options)).await?)
            }
            _ => None,
        };
        sources.push(files);
    }
    Ok(sources)
}

/// Prepares the command and its mounts.
pub(crate) async fn prepare(
    context: &Context,
    run: &Run,
    mounted: Vec<Option<Files>>,
    mut command: Execution,
) -> Result<Prepared, StepError> {
    let caches = open_caches(context, run, &command.dir, &mounted).await?;
    let workspace = &context.workspace;
    if let Some((name, script)) = &run.script {
        let (workspace, name, script) = (workspace.clone(), name.clone(), script.clone());
        let source = blocking(move || script_directory(&workspace, &name, &script)).await?;
        command.directories.push(Directory { source, target: SCRIPTS.into(), read_only: true });
    }
    let mut targets = Vec::new();
    for (number, (mount, files)) in run.mounts.iter().zip(mounted).enumerate() {
        let target = target(mount, &command.dir);
        let made = match mount.kind {
            MountKind::Bind => {
                let Some(files) = files else { continue };
                let scratch = workspace.directory()?;
                command.sources.push(LayerMount {
                    layers: files.layers(),
                    scratch,
                    source: clean(mount.source.as_deref().unwrap_or_default()).into(),
                    target: target.clone(),
                    read_only: mount.read_only.unwrap_or(true),
                });
                Some(target)
            }
            MountKind::Cache => {
                let Some(cache) = caches.get(&cache_id(mount, &target)) else { continue };
                let source = cache.path().to_owned();
                let read_only = mount.read_only.unwrap_or(false);
                command.directories.push(Directory { source, target: target.clone(), read_only });
                Some(target)
            }
            MountKind::Tmpfs => {
                command.memory.push(Memory { target: target.clone(), size: mount.size });
                Some(target)
            }
            MountKind::Secret => add_secret(context, mount, &target, &mut command).await?,
            MountKind::Ssh => add_ssh_agent(context, mount, number, target, &mut command).await?,
        };
        targets.extend(made);
    }
    Ok(Prepared { command, targets, _caches: caches })
}

/// Path of a mount in the container.
fn target(mount: &Mount, dir: &str) -> PathBuf {
    skep_budget::checkpoint();
    PathBuf::from(clean(&match &mount.target {
        Some(target) if target.starts_with('/') => target.clone(),
        Some(target) => format!("{dir}/{target}"),
        None => String::new(),
    }))
}

fn cache_id(mount: &Mount, target: &Path) -> String {
    mount.id.clone().unwrap_or_else(|| target.to_string_lossy().into_owned())
}

/// Opens each cache of a step once. The order by id prevents deadlocks between steps with the same caches.
async fn open_caches(
    context: &Context,
    run: &Run,
    dir: &str,
    mounted: &[Option<Files>],
) -> Result<BTreeMap<String, CacheMount>, StepError> {
    let mut wanted = BTreeMap::new();
    for (mount, files) in run.mounts.iter().zip(mounted).filter(|(mount, _)| mount.kind == MountKind::Cache) {
        wanted.entry(cache_id(mount, &target(mount, dir))).or_insert((mount, files));
    }
    let mut caches = BTreeMap::new();
    for (id, (mount, files)) in wanted {
        let cache = cache(context, mount, &id, files.clone()).await?;
        caches.insert(id, cache);
    }
    Ok(caches)
}

/// Adds a secret to the command: as a file, as a variable, or as both. Returns the path of the file.
async fn add_secret(
    context: &Context,
    mount: &Mount,
    target: &Path,
    command: &mut Execution,
) -> Result<Option<PathBuf>, StepError> {
    let id = secret_id(mount);
    let Some(content) = context.ask(&id, async |node, id| node.secret(&id).await).await?? else {
        return if mount.required { Err(StepError::NoSecret(id)) } else { Ok(None) };
    };
    // Another task has allocated it.
    skep_budget::count(content.len().cast_signed());
    if let Some(name) = &mount.env {
        let value = std::str::from_utf8(&content);
        let value = value.map_err(|_| StepError::BinarySecret(id.clone()))?;
        command.env.push(format!("{name}={value}"));
        if mount.target.is_none() {
            return Ok(None);
        }
    }
    let file = secret_file(mount, &id, target, content);
    let target = file.target.clone();
    command.secrets.push(file);
    Ok(Some(target))
}

/// Adds the socket of the client's SSH agent to the command. Returns its path.
async fn add_ssh_agent(
    context: &Context,
    mount: &Mount,
    number: usize,
    target: PathBuf,
    command: &mut Execution,
) -> Result<Option<PathBuf>, StepError> {
    let id = mount.id.clone().unwrap_or_else(|| "default".to_owned());
    let Some(source) = context.ask(&id, async |node, id| node.ssh_agent(&id).await).await?? else {
        return if mount.required { Err(StepError::NoSshKey(id.to_owned())) } else { Ok(None) };
    };
    let target = if mount.target.is_some() { target } else { format!("/run/buildkit/ssh_agent.{number}").into() };
    command.env.push(format!("SSH_AUTH_SOCK={}", target.display()));
    command.directories.push(Directory { source, target: target.clone(), read_only: false });
    Ok(Some(target))
}

fn script_directory(workspace: &Workspace, name: &str, script: &str) -> Result<PathBuf, StepError> {
    // The name is a word of the Dockerfile. As a path, it would lead to any file of the node.
    if name.contains('/') {
        return Err(StepError::ScriptName(name.to_owned()));
    }
    let directory = workspace.directory()?;
    let path = directory.join(name);
    let written = std::fs::write(&path, script);
    written
        .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)))
        .map_err(|error| StepError::Script { name: name.to_owned(), error })?;
    Ok(directory)
}

/// Id of a secret. The default is the name of its file.
fn secret_id(mount: &Mount) -> String {
    let name = |path: &String| path.rsplit('/').next().map(str::to_owned);
    let id = mount.id.clone().or_else(|| mount.source.clone());
    id.or_else(|| mount.target.as_ref().and_then(name)).or_else(|| mount.env.clone()).unwrap_or_default()
}

fn secret_file(mount: &Mount, id: &str, target: &Path, content: Vec<u8>) -> SecretFile {
    let name = id.rsplit('/').next().unwrap_or(id);
    SecretFile {
        target: if mount.target.is_some() { target.to_owned() } else { Path::new(SECRETS).join(name) },
        content,
        uid: mount.access.uid.unwrap_or(0),
        gid: mount.access.gid.unwrap_or(0),
        mode: mount.access.mode.unwrap_or(0o400),
    }
}

/// Opens a cache directory. A new one gets initial files if the mount has `from`.
async fn cache(context: &Context, mount: &Mount, id: &str, files: Option<Files>) -> Result<CacheMount, StepError> {
    let access = skep_image::DirectoryAccess {
        uid: mount.access.uid.unwrap_or(0),
        gid: mount.access.gid.unwrap_or(0),
        mode: mount.access.mode.unwrap_or(0o755),
    };
    let (private, alone) = (mount.sharing == Sharing::Private, mount.sharing == Sharing::Locked);
    loop {
        let (workspace, id) = (context.workspace.clone(), context.options.cache.name(id));
        let opened = blocking(move || {
            let opened = workspace.cache_mount(&id, private, alone, access);
            opened.map_err(StepError::from)
        });
        match opened.await? {
            Some(cache) => {
                let source = mount.source.clone().unwrap_or_default();
                return blocking(move || fill(cache, files, &source)).await;
            }
            // Another step uses the cache.
            None => tokio::time::sleep(CACHE_POLL).await,
        }
    }
}

/// Time between two attempts to open a cache that another step uses.
const CACHE_POLL: std::time::Duration = std::time::Duration::from_millis(50);

fn fill(cache: CacheMount, files: Option<Files>, source: &str) -> Result<CacheMount, StepError> {
    let is_new = std::fs::read_dir(cache.path())?.next().is_none();
    if let Some(files) = files.filter(|_| is_new) {
        let into = Root::open_path(cache.path())?;
        let rules = crate::files::CopyRules::default();
        skep_tree::copy(&files.open()?, Path::new(&clean(source)), &into, "/", &rules)?;
    }
    Ok(cache)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dockerfile_gets_the_network_of_the_node_only_if_the_client_allows_it() {
        let bridge = StepNetwork::Bridge("net".to_owned());
        for (wanted, network, allowed, expected) in [
            (RunNetwork::Default, &bridge, false, Some(&bridge)),
            (RunNetwork::None, &StepNetwork::Host, true, Some(&StepNetwork::None)),
            (RunNetwork::Host, &StepNetwork::Default, false, None),
            (RunNetwork::Host, &StepNetwork::Default, true, Some(&StepNetwork::Host)),
            (RunNetwork::Host, &StepNetwork::Host, false, Some(&StepNetwork::Host)),
        ] {
            let options = Options { network: network.clone(), allow_host_network: allowed, ..Options::default() };
            assert_eq!(super::network(wanted, &options).ok().as_ref(), expected, "{wanted:?} {network:?} {allowed}");
        }
    }
}
