//! Executes a plan. Independent stages run in parallel, the steps of a stage in order.

mod cache;

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_budget::{Budget, exempt};
use skep_image::{CacheEntry, Digest, Limits, Snapshot, Workspace};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::dockerfile::{Arg, Dockerfile, Instruction, Step};
use crate::image::{CachedStep, Image};
use crate::plan::{Origin, Plan};
use crate::progress::{Event, Progress};
use crate::step_error::StepError;
use crate::{BuildBackend, Error, NamedContext, Options, fixed_time, variables};
use cache::Predecessor;
use skep_tree::Root;

/// Part of all cache keys. Must change when the same instruction creates other files than before.
pub(crate) const VERSION: &str = "1";
/// Number of parallel commands for each CPU. More than one, because many commands wait for the network.
const COMMANDS_PER_CPU: usize = 2;

/// The most pulls, downloads and questions to the client at a time.
const REQUESTS: usize = 4;

/// Maximum size of all variables of a stage in bytes. The kernel's limit for a program is two MiB.
const MAX_VARIABLES: usize = 2 << 20;

/// A built image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Built {
    /// `sha256:…`.
    pub id: String,
    /// Its names, in familiar form.
    pub names: Vec<String>,
    /// Build arguments that no `ARG` instruction declares.
    pub unused_args: Vec<String>,
}

/// Data for all steps of a build.
pub(crate) struct Context {
    pub(crate) plan: Plan,
    pub(crate) options: Options,
    pub(crate) workspace: Arc<Workspace>,
    pub(crate) backend: Arc<dyn BuildBackend>,
    pub(crate) progress: Arc<dyn Progress>,
    /// The build context.
    directory: PathBuf,
    stages: Mutex<Vec<Stage>>,
    /// New results for the build cache.
    results: Mutex<Vec<(Digest, CacheEntry)>>,
    /// Results from images with cache metadata (`--cache-from`).
    imported: OnceCell<HashMap<Digest, CacheEntry>>,
    predecessor: OnceCell<Option<Predecessor>>,
    pub(crate) commands: Semaphore,
    requests: Semaphore,
    budget: Budget,
}

type Stage = Shared<BoxFuture<'static, Result<Arc<StageState>, Error>>>;

/// The state of a stage after its last step.
#[derive(Clone)]
pub(crate) struct StageState {
    pub(crate) image: Image,
    pub(crate) files: Snapshot,
    pub(crate) args: HashMap<String, String>,
    /// Names of `args` in order, for the history.
    pub(crate) declared: Vec<String>,
    /// The steps that created the layers.
    pub(crate) steps: Vec<CachedStep>,
}

impl StageState {
    /// Applies the result of a step.
    pub(crate) fn advance(&mut self, key: Digest, shown: String, entry: CacheEntry) {
        self.image.add_step(shown, entry.created, entry.snapshot.diff_ids() != self.files.diff_ids());
        self.files = entry.snapshot;
        let layers = self.files.diff_ids().len();
        self.steps.push(CachedStep { key, layers, created: entry.created.to_string() });
    }
}

/// Files that a step copies or mounts.
#[derive(Clone)]
pub(crate) enum Files {
    /// A directory of the workspace.
    Directory(PathBuf),
    /// The file system of a stage or an image.
    Layers { workspace: Arc<Workspace>, backend: Arc<dyn BuildBackend>, snapshot: Snapshot },
}

impl Files {
    /// Opens the root directory.
    pub(crate) fn open(&self) -> Result<Root, StepError> {
        match self {
            Self::Directory(path) => Root::open_path(path).map_err(StepError::from),
            Self::Layers { workspace, backend, snapshot } => {
                let scratch = workspace.directory()?;
                merge(workspace, &**backend, snapshot, &scratch).map(Root::new)
            }
        }
    }

    /// Directories of their layers.
    pub(crate) fn layers(&self) -> Vec<PathBuf> {
        match self {
            Self::Directory(path) => vec![path.clone()],
            Self::Layers { workspace, snapshot, .. } => workspace.layers(snapshot),
        }
    }
}

/// Mounts a file system. `upper` gets the changes.
pub(crate) fn merge(
    workspace: &Workspace,
    backend: &dyn BuildBackend,
    files: &Snapshot,
    upper: &Path,
) -> Result<OwnedFd, StepError> {
    let mut layers = workspace.layers(files);
    if layers.is_empty() {
        layers.push(workspace.directory()?);
    }
    let merged = backend.merge(&layers, upper, &workspace.directory()?);
    merged.map_err(StepError::Mount)
}

/// Runs blocking work on another thread. Unlike with `spawn_blocking`, the work starts only when it is awaited: a step
/// that is found in the cache drops its work unstarted.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StepError> + Send + 'static,
) -> Result<T, StepError> {
    skep_budget::blocking(work).await?
}

/// Runs work of the node in a task of its own. It takes locks of the node, so it must not wait for the threads of a
/// budget.
pub(crate) async fn on_node<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Result<T, StepError> {
    AbortOnDropHandle::new(tokio::spawn(work)).await.map_err(StepError::Aborted)
}

/// Builds an image. `directory`: the build context, which must be in the workspace.
///
/// # Errors
/// The first error. The results of completed steps are kept for the next build.
pub async fn build(
    plan: Plan,
    options: Options,
    directory: PathBuf,
    workspace: Arc<Workspace>,
    backend: Arc<dyn BuildBackend>,
    progress: Arc<dyn Progress>,
    budget: Budget,
) -> Result<Built, Error> {
    let _cancellation = budget.cancel_on_drop();
    let guard = workspace.cancel_on_drop();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let context = Arc::new(Context {
        plan,
        options,
        workspace,
        backend,
        progress,
        directory,
        stages: Mutex::default(),
        results: Mutex::default(),
        imported: OnceCell::new(),
        predecessor: OnceCell::new(),
        commands: Semaphore::new(cpus * COMMANDS_PER_CPU),
        requests: Semaphore::new(REQUESTS),
        budget,
    });
    let _stages = DropStages(Arc::clone(&context));
    let mut needed = JoinSet::new();
    for (index, stage) in context.plan.stages.iter().enumerate() {
        let result = stage_result(Arc::clone(&context), index).boxed().shared();
        context.stages.lock().push(result.clone());
        if stage.needed {
            needed.spawn(async move { (index, result.await) });
        }
    }
    let mut target = Err(Error::Invalid("the target stage was not built".to_owned()));
    while let Some(done) = needed.join_next().await {
        match done {
            Ok((index, Ok(state))) if index == context.plan.target => target = Ok(state),
            Ok((_, Ok(_))) => {}
            // Abort the other stages.
            Ok((_, Err(error))) => {
                target = Err(error);
                break;
            }
            Err(error) => {
                target = Err(Error::Invalid(format!("a stage was aborted: {error}")));
                break;
            }
        }
    }
    drop(needed);
    let finished = Arc::clone(&context);
    let built = blocking(move || {
        remember(&finished.workspace, &finished.take_results());
        Ok(target.and_then(|state| finished.budget.run(|| finished.finish(&state))?))
    })
    .await;
    guard.disarm();
    built?
}

/// Drops the stages when the build ends. Needed because the stages and the context refer to each other.
struct DropStages(Arc<Context>);

impl Drop for DropStages {
    fn drop(&mut self) {
        let stages = std::mem::take(&mut *self.0.stages.lock());
        drop(stages);
        // After an aborted build, store the results, so that the next build continues from there.
        let (results, workspace) = (self.0.take_results(), Arc::clone(&self.0.workspace));
        if let (false, Ok(runtime)) = (results.is_empty(), Handle::try_current()) {
            runtime.spawn_blocking(move || remember(&workspace, &results));
        }
    }
}

/// Stores results in the build cache.
fn remember(workspace: &Workspace, results: &[(Digest, CacheEntry)]) {
    if let Err(error) = workspace.remember(results) {
        tracing::warn!(%error, "failed to write to the build cache");
    }
}

/// Builds a stage in a separate task, because nested stages in one task could overflow its stack.
async fn stage_result(context: Arc<Context>, index: usize) -> Result<Arc<StageState>, Error> {
    let stage = async move { context.budget.meter(Box::pin(context.stage(index))).await?.map(Arc::new) };
    let stage = AbortOnDropHandle::new(tokio::spawn(stage));
    stage.await.unwrap_or_else(|error| Err(Error::Invalid(format!("a stage was aborted: {error}"))))
}

impl Context {
    /// The build context as a source of files.
    pub(crate) fn main(&self) -> NamedContext {
        NamedContext::Directory(self.directory.clone())
    }

    /// Asks the node or the client about a name; see [`on_node`].
    pub(crate) async fn ask<F>(
        &self,
        name: &str,
        request: impl FnOnce(Arc<dyn BuildBackend>, String) -> F,
    ) -> Result<F::Output, StepError>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let _turn = self.requests.acquire().await;
        on_node(request(Arc::clone(&self.backend), name.to_owned())).await
    }

    /// The receiver has its own limit, and another thread frees its buffers.
    fn report(&self, step: usize, event: Event) {
        exempt(|| self.progress.event(step, event));
    }

    fn take_results(&self) -> Vec<(Digest, CacheEntry)> {
        std::mem::take(&mut *self.results.lock())
    }

    fn finish(&self, state: &StageState) -> Result<Built, Error> {
        let wrong = |error: &dyn std::error::Error| {
            Error::Invalid(format!("failed to store the image: {}", skep_common::error_chain(error)))
        };
        let configuration = |steps: &[CachedStep]| {
            let mut image = state.image.clone();
            image.add_labels(&self.options.labels);
            image.set_cached_steps(steps);
            let fixed = fixed_time(&self.options.args);
            image.finish(state.files.diff_ids(), Timestamp::now(), fixed).map_err(|error| wrong(&error))
        };
        let mut document = configuration(&[])?;
        // Cache metadata alone must not make a new image: that would replace the tasks of an unchanged project.
        let predecessor = self.predecessor.get().and_then(Option::as_ref);
        let is_unchanged = predecessor.is_some_and(|image| image.id == Digest::of(&document).as_str());
        if self.options.cache.inline || (self.options.cache.from_swarm && !is_unchanged) {
            document = configuration(&state.steps)?;
        }
        if document.len() as u64 > Limits::default().json_bytes {
            return Err(Error::Invalid("the configuration of the image is too long for a registry".to_owned()));
        }
        let created = exempt(|| self.workspace.create_image(&document, &state.files, &self.options.names));
        let created = created.map_err(|error| wrong(&error))?;
        Ok(Built { id: created.id, names: created.references, unused_args: self.unused_args() })
    }

    /// Build arguments that no `ARG` instruction declares.
    fn unused_args(&self) -> Vec<String> {
        let file = &self.plan.file;
        let steps = file.stages.iter().flat_map(|stage| &stage.steps);
        let of_stages = steps.filter_map(|step| match &step.instruction {
            Instruction::Arg(args) => Some(args),
            _ => None,
        });
        let declared: Vec<&str> = of_stages.flatten().chain(&file.args).map(|arg| arg.name.as_str()).collect();
        let known = variables::proxies(&self.options);
        let is_known = |name: &str| {
            skep_budget::checkpoint();
            declared.contains(&name)
                || name.starts_with("BUILDKIT_")
                || name == "SOURCE_DATE_EPOCH"
                || known.iter().any(|entry| entry.split('=').next() == Some(name))
        };
        self.options.args.keys().filter(|name| !is_known(name)).cloned().collect()
    }

    /// Waits until a stage is built.
    async fn finished_stage(&self, index: usize) -> Result<Arc<StageState>, Error> {
        let stage = self.stages.lock().get(index).cloned();
        stage.ok_or_else(|| Error::Invalid(format!("internal error: build stage {index} no longer exists")))?.await
    }

    /// The files of a stage, an image or a context.
    pub(crate) async fn files(&self, stage: usize, origin: &Origin) -> Result<Files, Error> {
        let snapshot = match origin {
            Origin::Context(NamedContext::Directory(path)) => return Ok(Files::Directory(path.clone())),
            Origin::Scratch => Snapshot::default(),
            Origin::Stage(index) if *index < stage => self.finished_stage(*index).await?.files.clone(),
            Origin::Stage(index) => {
                return Err(Error::Invalid(format!("stage {index} can't be used before it is defined")));
            }
            Origin::Image(name) | Origin::Context(NamedContext::Image(name)) => {
                self.image(name, &self.plan.stages[stage].platform).await?.1
            }
        };
        let (workspace, backend) = (Arc::clone(&self.workspace), Arc::clone(&self.backend));
        Ok(Files::Layers { workspace, backend, snapshot })
    }

    /// Finds an image in the swarm or on the node, or pulls it.
    async fn image(&self, name: &str, platform: &str) -> Result<(Image, Snapshot), Error> {
        self.ask(name, async |node, name| node.admit_image(&name).await).await?.map_err(StepError::from)?;
        // No registry has an image under its id, such as the result of another build.
        let is_id = name.starts_with("sha256:");
        // This node may have an older image with the name, and so may a registry.
        if !self.options.pull
            && !is_id
            && let Some(id) = self.swarm_image(name).await?
            && let Some(found) = self.local_image(&id, platform).await?
        {
            return Ok(found);
        }
        let mut found = if self.options.pull && !is_id { None } else { self.local_image(name, platform).await? };
        if found.is_none() {
            let (always, wanted) = (self.options.pull, platform.to_owned());
            let fetched =
                self.ask(name, move |node, name| async move { node.fetch_image(&name, always, &wanted).await });
            fetched.await?.map_err(StepError::from)?;
            found = self.local_image(name, platform).await?;
        }
        found.ok_or_else(|| Error::Invalid(format!("No such image: {name} {platform}").trim_end().to_owned()))
    }

    async fn swarm_image(&self, name: &str) -> Result<Option<String>, StepError> {
        Ok(self.ask(name, async |node, name| node.swarm_image(&name).await).await??)
    }

    /// An image of this node, if it is for the platform.
    async fn local_image(&self, name: &str, platform: &str) -> Result<Option<(Image, Snapshot)>, Error> {
        let find = |name: String| {
            let workspace = Arc::clone(&self.workspace);
            blocking(move || match workspace.image(&name) {
                Ok((_, files, document)) => Ok(Some((files, document))),
                Err(skep_image::Error::NotFound(_)) => Ok(None),
                Err(error) => Err(error.into()),
            })
        };
        let mut found = find(name.to_owned()).await?;
        if found.is_none()
            && let Some(id) = self.ask(name, async |node, name| node.listed_image(&name).await).await?
        {
            found = find(id).await?;
        }
        let Some((files, document)) = found else { return Ok(None) };
        let malformed = |error| Error::Invalid(format!("image {name} is malformed: {error}"));
        let image = Image::parse(&document).map_err(malformed)?;
        let fits = platform.is_empty() || platform.split('/').nth(1) == Some(image.architecture());
        Ok(fits.then_some((image, files)))
    }

    /// Builds a stage. A step starts after the stages that it needs, so that clients do not show the wait as its work.
    async fn stage(self: &Arc<Self>, index: usize) -> Result<StageState, Error> {
        let planned = &self.plan.stages[index];
        let first = planned.first;
        if let Origin::Stage(base) = planned.origin {
            self.finished_stage(base).await?;
        }
        self.report(first, Event::Started);
        let mut state = self.begin(index, &planned.origin).await.map_err(|error| self.failed(first, 0, error))?;
        for trigger in state.image.take_triggers() {
            let step = Dockerfile::parse_step(&trigger)
                .map_err(|why| self.failed(first, 0, Error::Invalid(format!("ONBUILD {trigger}: {why}"))))?;
            self.step(index, first, &step, &mut state).await.map_err(|error| self.failed(first, 0, error))?;
        }
        self.report(first, Event::Done { cached: true, id: short(&state.files) });
        for (number, step) in (first + 1..).zip(&self.plan.file.stages[index].steps) {
            for source in self.plan.source_stages(index, &step.instruction, &self.options) {
                self.finished_stage(source).await?;
            }
            self.report(number, Event::Started);
            let cached = self.step(index, number, step, &mut state).await;
            let cached = cached.map_err(|error| self.failed(number, step.line, error))?;
            self.report(number, Event::Done { cached, id: short(&state.files) });
        }
        Ok(state)
    }

    /// Reports a failed step, and adds the line to the error.
    fn failed(&self, number: usize, line: usize, error: Error) -> Error {
        let error = match error {
            Error::Invalid(message) => Error::Step { line, message, command: None },
            Error::Step { line: 0, message, command } => Error::Step { line, message, command },
            other => other,
        };
        self.report(number, Event::Failed(error.to_string()));
        error
    }

    async fn begin(&self, index: usize, origin: &Origin) -> Result<StageState, Error> {
        let (mut steps, mut args, mut declared) = (Vec::new(), HashMap::new(), Vec::new());
        let (mut image, files) = match origin {
            Origin::Scratch => {
                let architecture = self.plan.stages[index].platform.split('/').nth(1);
                (Image::scratch(architecture.unwrap_or(skep_image::host_architecture())), Snapshot::default())
            }
            Origin::Stage(earlier) => {
                let state = self.finished_stage(*earlier).await?;
                steps.clone_from(&state.steps);
                // A stage inherits the variables of the stage that it begins with.
                args.clone_from(&state.args);
                declared.clone_from(&state.declared);
                (state.image.clone(), state.files.clone())
            }
            Origin::Image(name) | Origin::Context(NamedContext::Image(name)) => {
                self.image(name, &self.plan.stages[index].platform).await?
            }
            Origin::Context(NamedContext::Directory(_)) => {
                let base = &self.plan.file.stages[index].base;
                return Err(Error::Invalid(format!(
                    "build context {base} is a directory: use it with COPY --from, not with FROM"
                )));
            }
        };
        image.begin_stage();
        Ok(StageState { image, files, args, declared, steps })
    }

    /// Executes a step. Returns whether the result is from the cache.
    async fn step(
        self: &Arc<Self>,
        stage: usize,
        number: usize,
        step: &Step,
        state: &mut StageState,
    ) -> Result<bool, Error> {
        skep_budget::checkpoint();
        let lookup = |name: &str| state.image.env(name).or_else(|| state.args.get(name).cloned());
        let instruction = step.instruction.expand(self.plan.file.escape, &lookup);
        let instruction = instruction.map_err(|error| Error::Invalid(error.to_string()))?;
        match instruction {
            Instruction::Run(run) => self.run(stage, number, &run, state).await,
            Instruction::Copy(copy) => self.copy(stage, copy, false, state).await,
            Instruction::Add(copy) => self.copy(stage, copy, true, state).await,
            Instruction::Workdir(path) => self.workdir(stage, &path, state).await,
            Instruction::Arg(args) => {
                self.declare(args, state)?;
                Self::check_variables(state).map(|()| true)
            }
            other => {
                state.image.apply(&other)?;
                Self::check_variables(state).map(|()| true)
            }
        }
    }

    /// Sets variables for `ARG`: the value from the build options, the default, or the value of a global `ARG`.
    fn declare(&self, args: Vec<Arg>, state: &mut StageState) -> Result<(), Error> {
        let mut declared = Vec::new();
        for arg in args {
            skep_budget::checkpoint();
            let given = self.options.args.get(&arg.name).cloned().or(arg.default);
            let value = given.clone().or_else(|| self.plan.globals.get(&arg.name).cloned());
            state.declared.retain(|name| *name != arg.name);
            if let Some(value) = value {
                state.args.insert(arg.name.clone(), value);
                state.declared.push(arg.name.clone());
            }
            declared.push(Arg { name: arg.name, default: given });
        }
        state.image.apply(&Instruction::Arg(declared)).map_err(Error::from)
    }

    /// Checks the total size of the variables.
    fn check_variables(state: &StageState) -> Result<(), Error> {
        let args: usize = state.args.values().map(String::len).sum();
        let env: usize = state.image.config.env.iter().map(String::len).sum();
        if args + env > MAX_VARIABLES {
            return Err(Error::Invalid(format!("the variables have over {MAX_VARIABLES} bytes together")));
        }
        Ok(())
    }
}

/// Short id of a file system, for messages.
fn short(files: &Snapshot) -> String {
    files.chain_id().map_or_else(|| "0".repeat(12), |id| id.hex()[..12].to_owned())
}
