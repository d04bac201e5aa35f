//! Executes the steps that can change files: `RUN`, `COPY`, `ADD` and `WORKDIR`. Results in the cache are reused.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_image::Snapshot;

use crate::content::CacheKey;
use crate::dockerfile::{Copy, Run};
use crate::image::Image;
use crate::plan::Origin;
use crate::progress::Event;
use crate::solve::{Context, Files, StageState, VERSION, blocking, merge, on_node};
use crate::step_error::StepError;
use crate::{Error, Execution, Repository, copy, files, run, variables};
use skep_tree::root::{Root, clean};

impl Context {
    pub(crate) async fn run(
        self: &Arc<Self>,
        stage: usize,
        number: usize,
        run: &Run,
        state: &mut StageState,
    ) -> Result<bool, Error> {
        if run.insecure {
            return Err(Error::Invalid(
                "--security=insecure is not allowed: steps have the rights of other containers".to_owned(),
            ));
        }
        let network = run::network(run.network, &self.options)?;
        let mounted = run::sources(self, stage, run).await?;
        let args = run::command(run, &state.image);
        let mut env = state.image.config.env.clone();
        // Environment variables have priority over build arguments with the same name.
        let of_args = state.declared.iter().filter(|name| state.image.env(name).is_none());
        let of_args: Vec<String> =
            of_args.filter_map(|name| Some(format!("{name}={}", state.args.get(name)?))).collect();
        env.extend(of_args.iter().cloned());
        let mut key = CacheKey::new(VERSION);
        key.add(b"run");
        key.add(chain(&state.files).as_bytes());
        key.add_all(&args);
        key.add_all(&env);
        key.add_all([&state.image.config.user, &state.image.config.working_dir]);
        key.add(format!("{:?}", self.options.hosts).as_bytes());
        let (of_run, of_network, of_mounts) = (run.clone(), network.clone(), mounted.clone());
        let key =
            blocking(move || run::digest(&mut key, &of_run, &of_network, &of_mounts).map(|()| key.finish())).await;
        let shown = run::shown(run, &state.image, &of_args);
        env.extend(variables::proxies(&self.options));
        let mut layers = self.workspace.layers(&state.files);
        if layers.is_empty() {
            layers.push(self.workspace.directory().map_err(|error| Error::Invalid(error.to_string()))?);
        }
        let command = Execution {
            layers,
            args,
            env,
            dir: state.image.config.working_dir.clone(),
            user: state.image.config.user.clone(),
            network,
            hosts: self.options.hosts.clone(),
            ..Execution::default()
        };
        let work = self.execute(number, run, mounted, command, &state.files);
        let key = key?;
        let key = self.options.cache.key(key);
        let (entry, cached) = self.cached(stage, key.clone(), shown.clone(), work).await?;
        state.advance(key, shown, entry);
        Ok(cached)
    }

    async fn execute(
        self: &Arc<Self>,
        number: usize,
        run: &Run,
        mounted: Vec<Option<Files>>,
        command: Execution,
        below: &Snapshot,
    ) -> Result<Snapshot, Error> {
        let _one = self.commands.acquire().await.map_err(|error| Error::Invalid(error.to_string()))?;
        let shown = command.args.join(" ");
        let prepared = run::prepare(self, run, mounted, command).await?;
        let changes = self.workspace.path();
        let progress = Arc::clone(&self.progress);
        let printer =
            Box::new(move |output, text: &[u8]| progress.event(number, Event::Printed(output, text.to_vec())));
        let (node, command, to) = (Arc::clone(&self.backend), prepared.command, changes.clone());
        let code = on_node(async move { node.run(command, &to, printer).await }).await?.map_err(StepError::from)?;
        if code != 0 {
            let message = format!("process {shown:?} did not complete successfully: exit code: {code}");
            return Err(Error::Step { line: 0, message, command: Some((shown, code)) });
        }
        let (workspace, below, targets) = (Arc::clone(&self.workspace), below.clone(), prepared.targets);
        let snapshot = blocking(move || {
            files::remove_mount_points(&changes, &workspace.layers(&below), &targets)?;
            workspace.add_layer(&below, &changes).map_err(StepError::from)
        });
        snapshot.await.map_err(Error::from)
    }

    pub(crate) async fn copy(
        self: &Arc<Self>,
        stage: usize,
        mut copy: Copy,
        is_add: bool,
        state: &mut StageState,
    ) -> Result<bool, Error> {
        let name = if is_add { "ADD" } else { "COPY" };
        let destination = destination(&state.image, &copy.destination);
        let shown = shown_copy(name, &copy);
        let downloads = if is_add { self.download_sources(&mut copy).await? } else { Vec::new() };
        let origin = match &copy.from {
            Some(from) => self.plan.origin(stage, from, &self.options),
            None => Origin::Context(self.main()),
        };
        let source = self.files(stage, &origin).await?;
        // Files of a context get the owner root. Files of a stage or an image keep their owners.
        let owner = matches!(source, Files::Directory(_)).then(skep_tree::Owner::default);
        let link = copy.link
            && copy.chown.as_deref().is_none_or(|owner| !owner.contains(|character: char| character.is_alphabetic()));
        let below = if link { Snapshot::default() } else { state.files.clone() };
        let task = Arc::new(copy::Task::new(copy, downloads, destination, is_add)?);
        let mut key = CacheKey::new(VERSION);
        key.add(b"copy");
        key.add(chain(&below).as_bytes());
        let (of_task, of_source) = (Arc::clone(&task), source.clone());
        let found = blocking(move || {
            let root = of_source.open()?;
            let found = of_task.find(&root)?;
            of_task.digest(&mut key, &root, &found, owner)?;
            Ok((found, key.finish()))
        });
        let (found, key) = found.await?;
        let work = {
            let (workspace, backend, below) = (Arc::clone(&self.workspace), Arc::clone(&self.backend), below.clone());
            blocking(move || {
                let upper = workspace.directory()?;
                let into = Root::new(merge(&workspace, &*backend, &below, &upper)?);
                task.execute(&source.open()?, &found, &into, owner)?;
                drop(into);
                workspace.add_layer(&below, &upper).map_err(StepError::from)
            })
        };
        let work = async { work.await.map_err(Error::from) };
        let key = self.options.cache.key(key);
        let (mut entry, cached) = self.cached(stage, key.clone(), shown.clone(), work).await?;
        if link {
            entry.snapshot = self.rebase(entry.snapshot, state.files.clone()).await?;
        }
        state.advance(key, shown, entry);
        if link {
            // Cache metadata can't describe a `--link` step, because its layers do not start at the base of the image.
            state.steps.pop();
        }
        Ok(cached)
    }

    /// Removes the URLs from the sources, and downloads the files.
    async fn download_sources(&self, copy: &mut Copy) -> Result<Vec<PathBuf>, Error> {
        let (urls, others) =
            std::mem::take(&mut copy.sources).into_iter().partition::<Vec<_>, _>(|source| is_url(source));
        if copy.checksum.is_some() && urls.is_empty() {
            return Err(Error::Invalid(
                "--checksum works only with URL sources, not with files from the build context".to_owned(),
            ));
        }
        copy.sources = others;
        let mut downloads = Vec::new();
        for url in &urls {
            let found = match Repository::parse(url) {
                Some(_) if copy.keep_git_dir => Err(StepError::KeepGitDir),
                Some(repository) => self.checkout(&repository, copy.checksum.as_deref()).await,
                None => self.download(url, copy.checksum.as_deref()).await,
            };
            downloads.push(found?);
        }
        Ok(downloads)
    }

    /// Puts the layers of `linked` on top of those of `below`.
    async fn rebase(&self, linked: Snapshot, below: Snapshot) -> Result<Snapshot, Error> {
        let workspace = Arc::clone(&self.workspace);
        let rebased =
            blocking(move || skep_budget::exempt(|| workspace.rebase(&linked, &below)).map_err(StepError::from));
        rebased.await.map_err(Error::from)
    }

    async fn checkout(&self, repository: &Repository, checksum: Option<&str>) -> Result<PathBuf, StepError> {
        let directory = self.workspace.directory()?;
        let directory = directory.join(repository.name());
        std::fs::create_dir(&directory)?;
        let (from, to) = (repository.clone(), directory.clone());
        let commit = self.ask("", |node, _| async move { node.checkout(&from, &to).await }).await??;
        match checksum {
            Some(checksum) if !commit.starts_with(checksum) => {
                Err(StepError::Checksum { url: repository.url.clone(), actual: commit, expected: checksum.to_owned() })
            }
            _ => Ok(directory),
        }
    }

    async fn download(&self, url: &str, checksum: Option<&str>) -> Result<PathBuf, StepError> {
        let directory = self.workspace.directory()?;
        let file = directory.join("download");
        let to = file.clone();
        let named = self.ask(url, |node, url| async move { node.download(&url, &to).await }).await??;
        let name = named.map(Into::into).or_else(|| files::file_name(url));
        let name = name.ok_or_else(|| StepError::NoFileName(url.to_owned()))?;
        let target = directory.join(Path::new(&name).file_name().unwrap_or(&name));
        let (url, checksum) = (url.to_owned(), checksum.map(str::to_owned));
        blocking(move || {
            use std::os::unix::fs::PermissionsExt;
            let failed = |error| StepError::Download { url: url.clone(), error };
            if let Some(checksum) = checksum {
                let actual = skep_image::digest_of(&file).map_err(failed)?;
                if actual.as_str() != checksum {
                    return Err(StepError::Checksum { url, actual: actual.as_str().to_owned(), expected: checksum });
                }
            }
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).map_err(failed)?;
            std::fs::rename(&file, &target).map_err(failed)?;
            Ok(target)
        })
        .await
    }

    pub(crate) async fn workdir(
        self: &Arc<Self>,
        stage: usize,
        path: &str,
        state: &mut StageState,
    ) -> Result<bool, Error> {
        let path = state.image.absolute(path);
        state.image.set_working_dir(&path);
        let shown = format!("WORKDIR {path}");
        let mut key = CacheKey::new(VERSION);
        key.add_all([b"workdir", chain(&state.files).as_bytes(), path.as_bytes(), state.image.config.user.as_bytes()]);
        let (workspace, backend) = (Arc::clone(&self.workspace), Arc::clone(&self.backend));
        let (below, user) = (state.files.clone(), state.image.config.user.clone());
        let work = blocking(move || {
            let upper = workspace.directory()?;
            let into = Root::new(merge(&workspace, &*backend, &below, &upper)?);
            let is_there = into.find(Path::new(&path))?.is_some();
            if is_there {
                return Ok(below);
            }
            let owner = skep_tree::user::owner(&user, &into)?;
            into.make_directory(Path::new(&clean(&path)), owner)?;
            drop(into);
            workspace.add_layer(&below, &upper).map_err(StepError::from)
        });
        let work = async { work.await.map_err(Error::from) };
        let key = key.finish();
        let key = self.options.cache.key(key);
        let (entry, cached) = self.cached(stage, key.clone(), shown.clone(), work).await?;
        state.advance(key, shown, entry);
        Ok(cached)
    }
}

fn chain(files: &Snapshot) -> String {
    files.chain_id().map(ToString::to_string).unwrap_or_default()
}

fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://") || Repository::parse(source).is_some()
}

/// Formats a copy for the history of an image.
fn shown_copy(name: &str, copy: &Copy) -> String {
    let chown = copy.chown.iter().map(|owner| format!(" --chown={owner}"));
    let chmod = copy.chmod.iter().map(|mode| format!(" --chmod={mode}"));
    let inline = copy.inline.iter().map(|inline| format!(" <<{}", inline.name));
    let sources = copy.sources.iter().map(|source| format!(" {source}"));
    let flags: String = chown.chain(chmod).chain(inline).chain(sources).collect();
    format!("{name}{flags} {} # buildkit", copy.destination)
}

/// The absolute destination path. A directory ends with `/`.
fn destination(image: &Image, written: &str) -> String {
    let path = image.absolute(written);
    if written.ends_with('/') || written.ends_with("/.") || written == "." {
        return format!("{}/", path.trim_end_matches('/'));
    }
    path
}
