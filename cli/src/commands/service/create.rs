//! `skep service create`.

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::change::Lists;
use super::flags::{CONTAINER, CommonFlags};
use super::{Changed, WaitFlags, wait, warn};
use crate::client::{Client, Untyped};
use crate::flags::parse;
use crate::ui::output::line;
use crate::ui::progress::Operation;
use crate::value::At;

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
    /// Tasks of a replicated job that run at the same time (default: all)
    #[arg(long)]
    max_concurrent: Option<u64>,
    /// Service name
    #[arg(long, default_value = "")]
    name: String,
    /// Image, and optionally a command that replaces the image's own. Options for the service must come before the image
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE [COMMAND] [ARG]")]
    image_and_args: Vec<String>,
}

/// Creates a service and waits until it has converged.
pub(super) async fn run(client: &Client, mut args: Args) -> Result<()> {
    args.lists.process.env.splice(..0, crate::flags::input::read_env_files(&args.env_files)?);
    let mut spec = base(&args)?;
    args.shared.apply(&mut spec)?;
    if let Some(job) = spec.pointer("/Mode/ReplicatedJob") {
        let at_once = args.max_concurrent.map_or_else(|| job["TotalCompletions"].clone(), Value::from);
        spec.set("Mode.ReplicatedJob.MaxConcurrent", at_once);
    } else if args.max_concurrent.is_some() {
        bail!("max-concurrent can only be used with replicated-job mode");
    }
    args.lists.add(client, &mut spec).await?;
    let answer = args
        .shared
        .sender(client, spec.text(&format!("{CONTAINER}.Image")))?
        .post("/services/create", &[], Some(&spec))
        .await?;
    warn(&answer);
    line(answer.text("ID"))?;
    let created = Changed { id: answer.text("ID").to_owned(), revision: 1 };
    wait(client, args.waiting, &created, Operation::Change).await
}

/// The spec with the name, image and mode.
fn base(args: &Args) -> Result<Value> {
    let (image, command) = args.image_and_args.split_first().context("give an image")?;
    let mut spec = json!({ "Name": args.name, "TaskTemplate": { "ContainerSpec": { "Image": parse::image(image) } } });
    if !command.is_empty() {
        spec.set(&format!("{CONTAINER}.Args"), json!(command));
    }
    match args.mode.as_str() {
        "replicated" => spec.set("Mode.Replicated.Replicas", json!(1)),
        "global" => spec.set("Mode.Global", json!({})),
        "replicated-job" => spec.set("Mode.ReplicatedJob.TotalCompletions", json!(1)),
        "global-job" => spec.set("Mode.GlobalJob", json!({})),
        other => bail!("unknown mode {other:?}: use replicated, global, replicated-job or global-job"),
    }
    Ok(spec)
}
