//! `skep image`: manages the images of a node.

pub(crate) mod layout;
pub(crate) mod registry;

use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use clap::Subcommand;
use futures::{Stream, StreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::commands::network::confirmed;
use crate::commands::node;
use crate::ui::human;
use crate::ui::output::{self, List, ListArgs, error_text, line};
use crate::value::At;
use layout::CHUNK_BYTES;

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
        /// Tar archive of a root file system; - is STDIN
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

/// Flags of `ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Show all images (accepted for compatibility: there are no intermediate images)
    #[arg(short, long)]
    all: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    /// Show only images with this name
    #[arg(default_value = "")]
    reference: String,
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

/// Removes unused images.
async fn prune(client: &Client, all: bool, mut filter_args: Vec<String>, force: bool) -> Result<()> {
    let which = if all { "images without at least one container" } else { "dangling images" };
    if !force && !confirmed(&format!("WARNING! This will remove all {which}."))? {
        return Ok(());
    }
    filter_args.push(format!("dangling={}", !all));
    let answer = client.post("/images/prune", &[("filters", &filters(&filter_args)?)], None).await?;
    let deleted = answer.list("ImagesDeleted");
    if !deleted.is_empty() {
        line("Deleted Images:")?;
    }
    for image in deleted {
        match image.text("Untagged") {
            "" => line(format!("deleted: {}", image.text("Deleted")))?,
            reference => line(format!("untagged: {reference}"))?,
        }
    }
    line(format!("\nTotal reclaimed space: {}", human::decimal_size(answer.number("SpaceReclaimed") as f64)))
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => ls(client, args).await,
        Command::Load(args) => load(client, args).await,
        Command::Pull(args) => registry::pull(client, args).await,
        Command::Push(args) => registry::push(client, args).await,
        Command::Inspect { format, images } => {
            let (mut found, mut failed) = (Vec::new(), Vec::new());
            for image in images {
                match client.get(&format!("/images/{}/json", escape(&image)), &[]).await {
                    Ok(value) => found.push(value),
                    Err(error) if is_not_found(&error) => failed.push(format!("No such image: {image}")),
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            output::inspect(&found, format.as_deref())?;
            node::join_errors(failed)
        }
        Command::Rm(args) => rm(client, &args).await,
        Command::Prune { all, filters: filter_args, force } => prune(client, all, filter_args, force).await,
        Command::Short(command) => short(client, command).await,
    }
}

/// Runs a command that also exists without `image`.
pub(crate) async fn short(client: &Client, command: Short) -> Result<()> {
    match command {
        Short::Import { changes, message, file, reference } => {
            let mut query = vec![("fromSrc", "-"), ("repo", reference.as_str()), ("message", message.as_str())];
            query.extend(changes.iter().map(|change| ("changes", change.as_str())));
            let path = (file != "-").then(|| PathBuf::from(&file));
            let answers = client.upload("/images/create", &query, source(path.as_deref()).await?).await?;
            answers.iter().try_for_each(|answer| line(answer.text("status")))
        }
        Short::Tag { source, target } => {
            let (repository, tag) = split(&target);
            let query = [("repo", repository), ("tag", tag)];
            client.post(&format!("/images/{}/tag", escape(&source)), &query, None).await.map(drop)
        }
        Short::Save { output, images } => save(client, output, &images).await,
        Short::History { format, quiet, no_trunc, image } => {
            let steps = client.get(&format!("/images/{}/history", escape(&image)), &[]).await?;
            let row = |step: &Value| {
                let command: String =
                    step.text("CreatedBy").chars().take(if no_trunc { usize::MAX } else { 45 }).collect();
                let id = step.text("Id");
                json!({
                    "ID": if no_trunc || id.starts_with('<') { id } else { human::short_id(id) },
                    "CreatedSince": created(step), "CreatedBy": command, "Comment": step.text("Comment"),
                    "Size": human::decimal_size(step.number("Size") as f64),
                })
            };
            let list = List {
                headers: &[
                    ("ID", "IMAGE"),
                    ("CreatedSince", "CREATED"),
                    ("CreatedBy", "CREATED BY"),
                    ("Size", "SIZE"),
                    ("Comment", "COMMENT"),
                ],
                table: &["ID", "CreatedSince", "CreatedBy", "Size", "Comment"],
                rows: steps.as_array().into_iter().flatten().map(row).collect(),
            };
            list.print(&ListArgs { format, quiet, no_trunc, ..ListArgs::default() }, "ID")
        }
    }
}

/// Splits a reference into name and tag. A colon before a slash belongs to the registry's port.
pub(crate) fn split(reference: &str) -> (&str, &str) {
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (reference, ""),
    }
}

/// Lists images.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let mut filter_args = args.list.filters.clone();
    if !args.reference.is_empty() {
        filter_args.push(format!("reference={}", args.reference));
    }
    let filter_args = filters(&filter_args)?;
    let images = client.get("/images/json", &[("filters", &filter_args)]).await?;
    let rows = images.as_array().into_iter().flatten().flat_map(|image| rows(image, args.list.no_trunc)).collect();
    let list = List {
        headers: &[
            ("Repository", "REPOSITORY"),
            ("Tag", "TAG"),
            ("Digest", "DIGEST"),
            ("ID", "IMAGE ID"),
            ("CreatedSince", "CREATED"),
            ("CreatedAt", "CREATED AT"),
            ("Size", "SIZE"),
        ],
        table: if args.digests {
            &["Repository", "Tag", "Digest", "ID", "CreatedSince", "Size"]
        } else {
            &["Repository", "Tag", "ID", "CreatedSince", "Size"]
        },
        rows,
    };
    list.print(&args.list, "ID")
}

/// One row for each reference of an image; an image without references gets one row.
fn rows(image: &Value, full: bool) -> Vec<Value> {
    let id = image.text("Id");
    let mut names: Vec<&str> = image.list("RepoTags").iter().filter_map(Value::as_str).collect();
    if names.is_empty() {
        names.push("<none>:<none>");
    }
    let digest = image.list("RepoDigests").first().and_then(Value::as_str).and_then(|d| d.split_once('@'));
    let row = |name: &str| {
        let (repository, tag) = split(name);
        json!({
            "Repository": repository, "Tag": tag, "Digest": digest.map_or("<none>", |(_, digest)| digest),
            "ID": if full { id } else { human::short_id(id) }, "CreatedSince": created(image),
            "CreatedAt": image.number("Created").to_string(),
            "Size": human::decimal_size(image.number("Size") as f64),
        })
    };
    names.into_iter().map(row).collect()
}

/// The age of an image. Reproducible builds set the creation time to the Unix epoch; then it is not known.
fn created(image: &Value) -> String {
    if image.number("Created") <= 0 { "N/A".to_owned() } else { human::ago(image.at("Created")) }
}

/// Loads an archive, or a directory with an OCI layout.
pub(crate) async fn load(client: &Client, args: LoadArgs) -> Result<()> {
    if args.input.is_none() && std::io::stdin().is_terminal() {
        bail!("requested load from stdin, but stdin is empty: give --input or redirect a file");
    }
    let quiet = if args.quiet { "1" } else { "0" };
    let archive = match args.input.as_deref() {
        Some(dir) if dir.is_dir() => layout::archive(dir)?.left_stream(),
        file => source(file).await?.right_stream(),
    };
    let answers = client.upload("/images/load", &[("quiet", quiet)], archive).await?;
    answers.iter().try_for_each(|answer| line(answer.text("stream").trim_end()))
}

/// Reads a file or standard input in chunks.
async fn source(path: Option<&Path>) -> Result<impl Stream<Item = std::io::Result<Bytes>> + Send + Sync + 'static> {
    let reader: Box<dyn AsyncRead + Send + Sync + Unpin> = match path {
        Some(path) => {
            let file = tokio::fs::File::open(path).await;
            Box::new(file.with_context(|| format!("{} can't be read", path.display()))?)
        }
        None => Box::new(tokio::fs::File::from_std(std::io::stdin().as_fd().try_clone_to_owned()?.into())),
    };
    Ok(futures::stream::try_unfold(reader, |mut reader| async move {
        let mut piece = vec![0; CHUNK_BYTES];
        let length = reader.read(&mut piece).await?;
        piece.truncate(length);
        Ok((length > 0).then(|| (Bytes::from(piece), reader)))
    }))
}

/// Removes images.
pub(crate) async fn rm(client: &Client, args: &RmArgs) -> Result<()> {
    let query: &[(&str, &str)] = if args.force { &[("force", "1")] } else { &[] };
    let mut failed = Vec::new();
    for image in &args.images {
        match client.delete(&format!("/images/{}", escape(image)), query).await {
            Ok(removed) => {
                for step in removed.as_array().into_iter().flatten() {
                    for word in ["Untagged", "Deleted"] {
                        if !step.text(word).is_empty() {
                            line(format!("{word}: {}", step.text(word)))?;
                        }
                    }
                }
            }
            Err(error) if args.force && is_not_found(&error) => output::note(error_text(&error)),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    node::join_errors(failed)
}

async fn save(client: &Client, output: Option<PathBuf>, images: &[String]) -> Result<()> {
    if output.is_none() && std::io::stdout().is_terminal() {
        bail!("cowardly refusing to save to a terminal. Use the -o flag or redirect");
    }
    let query: Vec<(&str, &str)> = images.iter().map(|image| ("names", image.as_str())).collect();
    crate::ui::download::write(client.stream("/images/get", &query).await?, output.as_deref()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_from_the_epoch_has_no_age() {
        assert_eq!(created(&json!({ "Created": 0 })), "N/A");
        assert!(created(&json!({ "Created": 1 })).ends_with("years ago"));
    }

    #[test]
    fn references_are_split_at_the_tag() {
        for (reference, expected) in [
            ("busybox", ("busybox", "")),
            ("busybox:1", ("busybox", "1")),
            ("registry:5000/a", ("registry:5000/a", "")),
            ("registry:5000/a:1", ("registry:5000/a", "1")),
        ] {
            assert_eq!(split(reference), expected);
        }
    }
}
