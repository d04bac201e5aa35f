//! `skep image`: manages the images of a node.

mod layout;
mod list;
pub(crate) mod registry;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use futures::StreamExt;
use indicatif::ProgressBar;
use skep_client::images::ImportOptions;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_common::image_name::Parts;
use skep_model::docker::ImageDeleteResponseItem;

use crate::ui::bars::Bars;
use crate::ui::output::{ListArgs, line};
use crate::ui::{batch, download, human, prompt, upload};
pub(crate) use list::{LsArgs, ls};

/// Manage images
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List images
    #[command(visible_alias = "list")]
    Ls(LsArgs),
    /// Load an image from a tar archive, an OCI layout or STDIN
    Load(LoadArgs),
    /// Download an image from a registry
    Pull(registry::PullArgs),
    /// Upload an image to a registry
    Push(registry::PushArgs),
    /// Display detailed information on one or more images
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Images
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Remove one or more images
    #[command(visible_alias = "remove")]
    Rm(RmArgs),
    /// Remove unused images
    Prune {
        /// Remove all unused images, not just those without a name
        #[arg(short, long)]
        all: bool,
        /// Provide filter values: until=24h, label=tier=front
        #[arg(long = "filter")]
        filters: Vec<String>,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
    },
    /// Commands that also exist without `image`.
    #[command(flatten)]
    Short(Short),
}

/// Commands of `skep image` that also exist without `image`.
#[derive(Debug, Subcommand)]
pub(crate) enum Short {
    /// Import the contents from a tarball to create a filesystem image
    Import {
        /// Apply Dockerfile instruction to the created image
        #[arg(short, long = "change")]
        changes: Vec<String>,
        /// Set commit message for imported image
        #[arg(short, long, default_value = "")]
        message: String,
        /// Tar archive of a root file system, or "-" to read from STDIN
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: String,
        /// Name of the image
        #[arg(default_value = "")]
        reference: String,
    },
    /// Create a tag TARGET that refers to SOURCE
    Tag {
        /// Image
        source: String,
        /// New reference for the image
        target: String,
    },
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save {
        /// Write to a file, instead of STDOUT
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Images
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Show the history of an image
    History {
        /// Format output: 'json' or a template
        #[arg(long)]
        format: Option<String>,
        /// Only show image IDs
        #[arg(short, long)]
        quiet: bool,
        /// Don't truncate output
        #[arg(long)]
        no_trunc: bool,
        /// Image
        image: String,
    },
}

/// Flags of `rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Force removal of the image
    #[arg(short, long)]
    force: bool,
    /// Images
    #[arg(required = true)]
    images: Vec<String>,
}

/// Flags of `load`.
#[derive(Debug, clap::Args)]
pub(crate) struct LoadArgs {
    /// Read from tar archive file, or from a directory with an OCI layout, instead of STDIN
    #[arg(short, long)]
    input: Option<PathBuf>,
    /// Suppress the load output
    #[arg(short, long)]
    quiet: bool,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => ls(client, args).await,
        Command::Load(args) => load(client, args).await,
        Command::Pull(args) => registry::pull(client, args).await,
        Command::Push(args) => registry::push(client, args).await,
        Command::Inspect { format, images } => {
            batch::inspect(client, ObjectKind::Image, &images, format.as_deref()).await
        }
        Command::Rm(args) => rm(client, &args).await,
        Command::Prune { all, filters, force } => prune(client, all, &filters, force).await,
        Command::Short(command) => short(client, command).await,
    }
}

/// Runs a command that also exists without `image`.
pub(crate) async fn short(client: &Client, command: Short) -> Result<()> {
    match command {
        Short::Import { changes, message, file, reference } => {
            let (archive, size) = upload::file((file != "-").then(|| Path::new(&file))).await?;
            let bar = Bars::stderr().bytes("Importing", size);
            let options = ImportOptions { reference: &reference, message: &message, changes: &changes };
            let id = client.images().import(options, upload::counted(archive, bar.clone())).await;
            bar.finish_and_clear();
            line(id?)
        }
        Short::Tag { source, target } => {
            let Parts { repository, tag, digest, .. } = Parts::of(&target);
            ensure!(digest.is_none(), "invalid tag {target:?}: a tag can't include a digest");
            Ok(client.images().tag(&source, repository, tag).await?)
        }
        Short::Save { output, images } => {
            if output.is_none() && std::io::stdout().is_terminal() {
                bail!("cowardly refusing to save to a terminal. Use the -o flag or redirect");
            }
            download::write(client.images().save(&images).await?, output.as_deref()).await
        }
        Short::History { format, quiet, no_trunc, image } => {
            list::history(client, &image, &ListArgs { format, quiet, no_trunc, ..ListArgs::default() }).await
        }
    }
}

/// Loads an archive, or a directory with an OCI layout.
pub(crate) async fn load(client: &Client, args: LoadArgs) -> Result<()> {
    if args.input.is_none() && std::io::stdin().is_terminal() {
        bail!("requested load from stdin, but stdin is empty: give --input or redirect a file");
    }
    let (archive, size) = match args.input.as_deref() {
        Some(dir) if dir.is_dir() => (layout::archive(dir)?.left_stream(), None),
        file => upload::file(file).await.map(|(archive, size)| (archive.right_stream(), size))?,
    };
    let bar = if args.quiet { ProgressBar::hidden() } else { Bars::stderr().bytes("Loading", size) };
    let loaded = client.images().load(upload::counted(archive, bar.clone())).await;
    bar.finish_and_clear();
    loaded?.iter().try_for_each(line)
}

/// Removes images.
pub(crate) async fn rm(client: &Client, args: &RmArgs) -> Result<()> {
    let lines = |item: ImageDeleteResponseItem| {
        [item.untagged.map(|name| format!("Untagged: {name}")), item.deleted.map(|id| format!("Deleted: {id}"))]
    };
    let remove = async |image| {
        let removed = batch::excuse_missing(args.force, client.images().remove(image, args.force).await)?;
        Ok(removed.unwrap_or_default().into_iter().flat_map(lines).flatten())
    };
    batch::report(&args.images, remove).await
}

async fn prune(client: &Client, all: bool, filters: &[String], force: bool) -> Result<()> {
    let which = if all { "images without at least one container" } else { "dangling images" };
    if !force && !prompt::confirmed(&format!("WARNING! This will remove all {which}."))? {
        return Ok(());
    }
    let pruned = client.images().prune(&Filters::parse(filters)?, all).await?;
    if let Some(deleted) = pruned.images_deleted.filter(|deleted| !deleted.is_empty()) {
        line("Deleted Images:")?;
        deleted.iter().map(human::pruned_image).try_for_each(line)?;
    }
    line(format!("\nTotal reclaimed space: {}", human::decimal_size(pruned.space_reclaimed.unwrap_or(0) as f64)))
}
