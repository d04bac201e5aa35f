//! `skep image ls` and `skep history`.

use anyhow::Result;
use jiff::Timestamp;
use skep_client::{Client, Filters};
use skep_common::image_name::Parts;
use skep_model::docker::ImageSummary;

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// Stands for a name, tag or digest that an image does not have.
const NONE: &str = "<none>";
/// The characters of an instruction that Docker shows without `--no-trunc`.
const MAX_INSTRUCTION: usize = 45;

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

/// Lists images.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let mut filters = Filters::parse(&args.list.filters)?;
    if !args.reference.is_empty() {
        filters = filters.with("reference", args.reference);
    }
    let images = client.images().list(&filters).await?;
    let rows: Vec<_> = images.iter().flat_map(rows).collect();
    let mut table = Table::new(&rows);
    let repositories = table.column("Repository", "REPOSITORY", |(_, name, _)| name);
    repositories.essential().shortens_to(24).keeps_end().tone(faint_if_missing);
    table.column("Tag", "TAG", |(.., tag)| tag).essential().shortens_to(12).tone(faint_if_missing);
    let digests = table.column("Digest", "DIGEST", |(image, ..)| digest(image));
    digests.shown_if(args.digests).shortens_to(20).tone(faint_if_missing);
    table.column("ID", "IMAGE ID", |(image, ..)| args.list.id(&image.id)).key();
    table.column("CreatedSince", "CREATED", |(image, ..)| age(image.created));
    table.column("CreatedAt", "CREATED AT", |(image, ..)| human::date_unix(image.created)).hidden();
    table.column("Containers", "CONTAINERS", |(image, ..)| image.containers).hidden();
    table.column("Size", "SIZE", |(image, ..)| human::decimal_size(image.size as f64)).essential();
    table.print(&args.list)
}

/// An image with the repository and tag of each of its names; an image without names gets one row.
fn rows(image: &ImageSummary) -> Vec<(&ImageSummary, &str, &str)> {
    if image.repo_tags.is_empty() {
        return vec![(image, NONE, NONE)];
    }
    let names = image.repo_tags.iter().map(|name| Parts::of(name));
    names.map(|name| (image, name.repository, name.tag.unwrap_or_default())).collect()
}

fn digest(image: &ImageSummary) -> &str {
    image.repo_digests.first().and_then(|name| Parts::of(name).digest).unwrap_or(NONE)
}

/// Lists the steps that made an image.
pub(super) async fn history(client: &Client, image: &str, args: &ListArgs) -> Result<()> {
    let steps = client.images().history(image).await?;
    let length = args.max_chars(MAX_INSTRUCTION);
    let mut table = Table::new(&steps);
    table.column("ID", "IMAGE", |step| args.id(&step.id)).tone(faint_if_missing);
    table.column("CreatedSince", "CREATED", |step| age(step.created));
    // Unlike its other lists, Docker's history has the format of RFC 3339.
    table
        .column("CreatedAt", "CREATED AT", |step| Timestamp::from_second(step.created).ok().map(|at| at.to_string()))
        .hidden();
    let instructions = table.column("CreatedBy", "CREATED BY", |step| human::ellipsis(&step.created_by, length));
    instructions.essential().shortens_to(30).grows_from(MAX_INSTRUCTION);
    table.column("Size", "SIZE", |step| human::decimal_size(step.size as f64)).essential();
    table.column("Comment", "COMMENT", |step| &step.comment).low_priority();
    table.print(args)
}

/// The age of an image. Reproducible builds set the creation time to the Unix epoch; then it is not known.
fn age(created: i64) -> String {
    if created <= 0 { "N/A".to_owned() } else { human::ago_unix(created) }
}

/// The tone of `<none>` and `<missing>`.
fn faint_if_missing(cell: &str) -> Tone {
    if cell.starts_with('<') { Tone::Faint } else { Tone::Plain }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_from_the_epoch_has_no_age() {
        assert_eq!(age(0), "N/A");
        assert!(age(1).ends_with("years ago"));
    }
}
