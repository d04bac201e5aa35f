//! `skep image ls` and `skep history`.

use anyhow::Result;
use serde::Serialize;
use skep_client::{Client, Filters};
use skep_image::reference::Parts;
use skep_model::docker::{ImageHistoryResponseItem, ImageSummary};

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::{Column, Priority, Table};

/// Stands for a name, tag or digest that an image does not have.
const NONE: &str = "<none>";
/// The characters of an instruction that a history shows without `--no-trunc`.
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

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ImageRow<'a> {
    repository: &'a str,
    tag: &'a str,
    digest: &'a str,
    #[serde(rename = "ID")]
    id: &'a str,
    created_since: String,
    created_at: String,
    size: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StepRow<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    created_since: String,
    created_by: String,
    size: String,
    comment: &'a str,
}

/// Lists images.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let mut filters = Filters::parse(&args.list.filters)?;
    if !args.reference.is_empty() {
        filters = filters.with("reference", args.reference);
    }
    let images = client.images().list(&filters).await?;
    let rows: Vec<ImageRow<'_>> = images.iter().flat_map(|image| rows(image, args.list.no_trunc)).collect();
    let columns = [
        Column::new("Repository", "REPOSITORY").priority(Priority::Essential).shortens_to(24).tone(faint_if_missing),
        Column::new("Tag", "TAG").priority(Priority::Essential).shortens_to(12).tone(faint_if_missing),
        Column::new("Digest", "DIGEST").shown_if(args.digests).shortens_to(20).tone(faint_if_missing),
        Column::new("ID", "IMAGE ID").key(),
        Column::new("CreatedSince", "CREATED"),
        Column::new("CreatedAt", "CREATED AT").hidden(),
        Column::new("Size", "SIZE").priority(Priority::Essential),
    ];
    Table::new(&columns, &rows).print(&args.list)
}

/// One row for each name of an image; an image without names gets one row.
fn rows<'a>(image: &'a ImageSummary, full: bool) -> Vec<ImageRow<'a>> {
    let row = |repository: &'a str, tag: &'a str| ImageRow {
        repository,
        tag,
        digest: image.repo_digests.first().and_then(|name| Parts::of(name).digest).unwrap_or(NONE),
        id: if full { &image.id } else { human::short_id(&image.id) },
        created_since: age(image.created),
        created_at: image.created.to_string(),
        size: human::decimal_size(image.size as f64),
    };
    if image.repo_tags.is_empty() {
        return vec![row(NONE, NONE)];
    }
    let names = image.repo_tags.iter().map(|name| Parts::of(name));
    names.map(|name| row(name.repository, name.tag.unwrap_or_default())).collect()
}

/// Lists the steps that made an image.
pub(super) async fn history(client: &Client, image: &str, args: &ListArgs) -> Result<()> {
    const COLUMNS: [Column; 5] = [
        Column::new("ID", "IMAGE").tone(faint_if_missing),
        Column::new("CreatedSince", "CREATED"),
        Column::new("CreatedBy", "CREATED BY").priority(Priority::Essential).shortens_to(30),
        Column::new("Size", "SIZE").priority(Priority::Essential),
        Column::new("Comment", "COMMENT").priority(Priority::Low),
    ];
    let steps = client.images().history(image).await?;
    let rows: Vec<StepRow<'_>> = steps.iter().map(|step| step_row(step, args.no_trunc)).collect();
    Table::new(&COLUMNS, &rows).print(args)
}

fn step_row(step: &ImageHistoryResponseItem, full: bool) -> StepRow<'_> {
    StepRow {
        id: if full { &step.id } else { human::short_id(&step.id) },
        created_since: age(step.created),
        created_by: step.created_by.chars().take(if full { usize::MAX } else { MAX_INSTRUCTION }).collect(),
        size: human::decimal_size(step.size as f64),
        comment: &step.comment,
    }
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
