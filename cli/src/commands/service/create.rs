//! `skep service create`.

use anyhow::{Context, Result, bail};
use skep_client::Client;
use skep_client::services::ContainerSpecExt;
use skep_model::docker::{ServiceSpec, ServiceSpecMode};

use super::change::Lists;
use super::flags::CommonFlags;
use super::spec::{container_mut, signed};
use super::{WaitFlags, wait, warn};
use crate::flags::input::read_env_files;
use crate::flags::parse;
use crate::ui::output::line;
use crate::ui::progress::{Changed, Operation};

/// Flags of `service create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    shared: CommonFlags,
    #[command(flatten)]
    lists: Lists,
    /// Read in a file of environment variables
    #[arg(long = "env-file")]
    env_files: Vec<String>,
    /// Service mode: replicated, global, replicated-job, global-job
    #[arg(long, default_value = "replicated")]
    mode: String,
    /// Number of job tasks to run concurrently (default: all)
    #[arg(long)]
    max_concurrent: Option<u64>,
    /// Service name
    #[arg(long, default_value = "")]
    name: String,
    /// Image, and optionally a command that replaces the image's own. Options for the service must come before the
    /// image
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE [COMMAND] [ARG]")]
    image_and_args: Vec<String>,
}

/// Creates a service and waits until it has converged.
pub(super) async fn run(client: &Client, mut args: Args) -> Result<()> {
    args.lists.process.env.splice(..0, read_env_files(&args.env_files)?);
    let mut spec = base(&args)?;
    args.shared.apply(&mut spec)?;
    if let Some(ServiceSpecMode { replicated_job: Some(job), .. }) = &mut spec.mode {
        job.max_concurrent = args.max_concurrent.map(signed).or(job.total_completions);
    } else if args.max_concurrent.is_some() {
        bail!("max-concurrent can only be used with replicated-job mode");
    }
    args.lists.add(client, &mut spec).await?;
    let created = args.shared.sender(client, spec.image())?.services().create(&spec).await?;
    warn(created.warnings);
    line(&created.id)?;
    wait(client, args.waiting, &Changed { id: created.id, revision: Some(1) }, Operation::Change).await
}

/// The spec with the name, image and mode.
fn base(args: &Args) -> Result<ServiceSpec> {
    let (image, command) = args.image_and_args.split_first().context("give an image")?;
    let mut mode = ServiceSpecMode::default();
    match args.mode.as_str() {
        "replicated" => mode.replicated.get_or_insert_default().replicas = Some(1),
        "global" => mode.global = Some(Default::default()),
        "replicated-job" => mode.replicated_job.get_or_insert_default().total_completions = Some(1),
        "global-job" => mode.global_job = Some(Default::default()),
        other => bail!("unknown mode {other:?}: use replicated, global, replicated-job or global-job"),
    }
    let mut spec = ServiceSpec { name: Some(args.name.clone()), mode: Some(mode), ..ServiceSpec::default() };
    let container = container_mut(&mut spec);
    container.image = Some(parse::image(image));
    container.args = (!command.is_empty()).then(|| command.to_vec());
    Ok(spec)
}
