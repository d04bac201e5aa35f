//! Sends a build context to the node and prints the output of the build, for `skep build` and for the images of stacks.

pub(crate) mod context;
mod session;
mod steps;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{ArgAction, ValueEnum};
use futures::TryStreamExt as _;
use indicatif::ProgressBar;
use skep_client::Client;
use skep_client::build::BuildOptions;

use crate::ui::bars::Bars;
use crate::ui::{output, upload};
use session::SessionServices;
use steps::LiveSteps;

/// Flags of `build`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    image: ImageArgs,
    /// Name and optionally a tag (format: "name:tag")
    #[arg(short, long = "tag")]
    tags: Vec<String>,
    /// Name of the Dockerfile, or "-" to read it from STDIN (default: "PATH/Dockerfile")
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// The Dockerfile that a Compose file contains.
    #[arg(skip)]
    dockerfile_text: Option<String>,
    /// Assign the image to a stack, so that tokens of other stacks can't use it
    #[arg(long)]
    stack: Option<String>,
    #[command(flatten)]
    offer: session::SessionArgs,
    #[command(flatten)]
    cache: CacheArgs,
    /// Always attempt to pull all referenced images
    #[arg(long)]
    pull: bool,
    /// Set the networking mode for the RUN instructions during build
    #[arg(long, default_value = "")]
    network: String,
    /// Allow extra privileged entitlement (e.g., "network.host")
    #[arg(long, value_name = "ENTITLEMENT")]
    allow: Vec<String>,
    /// Add a custom host-to-IP mapping (format: "host:ip")
    #[arg(long = "add-host", value_name = "HOST:IP")]
    hosts: Vec<String>,
    /// Set platform if server is multi-platform capable
    #[arg(long, default_value = "")]
    platform: String,
    /// Write the image ID to a file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Suppress the build output and print image ID on success
    #[arg(short, long, action = ArgAction::SetTrue)]
    quiet: bool,
    /// Set type of progress output
    #[arg(long, value_enum, default_value_t)]
    progress: ProgressMode,
    /// Directory with the build context, or "-" to read a tar archive or a Dockerfile from STDIN
    #[arg(value_hint = clap::ValueHint::DirPath)]
    path: String,
}

impl Args {
    /// The flags that build the image of a service in a Compose file.
    pub(crate) fn of_service(stack: &str, build: &skep_compose::Build) -> Self {
        let build = build.clone();
        Self {
            image: ImageArgs { build_args: build.args, labels: build.labels, target: build.target },
            tags: [build.image].into_iter().chain(build.tags).collect(),
            file: build.dockerfile,
            stack: Some(stack.to_owned()),
            dockerfile_text: build.dockerfile_text,
            offer: session::SessionArgs::of_service(build.secrets, build.ssh),
            cache: CacheArgs { cache_from: Vec::new(), no_cache: build.no_cache, from_swarm: true },
            pull: build.pull,
            network: build.network,
            allow: build.entitlements,
            hosts: build.hosts,
            platform: build.platform,
            iidfile: None,
            quiet: false,
            progress: ProgressMode::Auto,
            path: build.context,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ProgressMode {
    /// On a terminal, the steps as they run; otherwise plain
    #[default]
    #[value(alias = "tty")]
    Auto,
    /// All output of all steps, in the order of the Dockerfile
    Plain,
}

/// Flags for the build cache.
#[derive(Debug, clap::Args)]
struct CacheArgs {
    /// Images that may provide cached results of earlier builds
    #[arg(long, value_name = "IMAGE")]
    cache_from: Vec<String>,
    /// Do not use cache when building the image
    #[arg(long)]
    no_cache: bool,
    /// A stack must get the same image on each manager, or an unchanged project would replace its tasks.
    #[arg(skip)]
    from_swarm: bool,
}

/// Flags for the resulting image.
#[derive(Debug, clap::Args)]
struct ImageArgs {
    /// Set build-time variables
    #[arg(long = "build-arg", value_name = "NAME=VALUE")]
    build_args: Vec<String>,
    /// Set metadata for an image
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Vec<String>,
    /// Set the target build stage to build
    #[arg(long, default_value = "")]
    target: String,
}

/// Builds an image and prints the build's output. Returns the id of the image.
pub(crate) async fn run(client: &Client, args: Args) -> Result<String> {
    let is_remote = skep_compose::is_remote(&args.path) && !Path::new(&args.path).is_dir();
    let dockerfile = match &args.dockerfile_text {
        _ if is_remote => context::Dockerfile::remote(args.file.as_deref())?,
        _ if args.path != "-" && !Path::new(&args.path).is_dir() => {
            bail!("the build context {} is not a directory", args.path)
        }
        Some(text) => context::Dockerfile::external(text.clone().into_bytes()),
        None => context::dockerfile(&args.path, args.file.as_deref())?,
    };
    let session = SessionServices::read(&args.offer)?.open(client).await?;
    let bars = Bars::stdout();
    let is_live = !args.quiet && args.progress == ProgressMode::Auto && !bars.is_hidden();
    let options = BuildOptions {
        remote: if is_remote { args.path.as_str() } else { "" },
        dockerfile: &dockerfile.name.clone(),
        tags: &args.tags,
        args: variables(&args.image.build_args),
        labels: variables(&args.image.labels),
        target: &args.image.target,
        platform: &args.platform,
        no_cache: args.cache.no_cache,
        cache_from: &args.cache.cache_from,
        swarm_cache: args.cache.from_swarm,
        stack: args.stack.as_deref().unwrap_or_default(),
        pull: args.pull,
        network: &args.network,
        hosts: &args.hosts,
        allow: &args.allow,
        session: &session.id,
        quiet: args.quiet,
        steps: is_live,
    };
    let path = args.path.clone();
    let archive = upload::stream(move |out| {
        if is_remote { Ok(()) } else { context::write(&path, &dockerfile.name, dockerfile.text.as_deref(), out) }
    });
    let sent = if is_live { bars.bytes("Sending the build context", None) } else { ProgressBar::hidden() };
    let messages = client.builds().start(&options, upload::counted(archive, sent.clone())).await;
    sent.finish_and_clear();

    let (mut messages, mut steps, mut id) = (messages?, LiveSteps::new(bars), None);
    while let Some(message) = messages.try_next().await? {
        if let Some(update) = message.step {
            steps.show(update)?;
        }
        if let Some(text) = message.stream {
            // Text follows the last step, so it can't disturb one that runs.
            steps.finish()?;
            output::raw(text.as_bytes())?;
        }
        id = message.aux.and_then(|image| image.id).or(id);
    }
    let id = id.context("the connection ended before the image was built")?;
    if let Some(file) = &args.iidfile {
        std::fs::write(file, &id).with_context(|| format!("{} can't be written", file.display()))?;
    }
    Ok(id)
}

/// Parses `NAME=VALUE`. A name without a value takes the value from the CLI's environment.
fn variables(pairs: &[String]) -> BTreeMap<&str, Option<String>> {
    let pairs = pairs.iter().map(|pair| match pair.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (pair.as_str(), std::env::var(pair).ok()),
    });
    pairs.collect()
}
