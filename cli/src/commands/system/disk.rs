//! `skep system df` and `skep system prune`: what the node stores, and the removal of what it does not use.

use anyhow::{Result, bail};
use skep_client::system::{DiskUsage, StorageTotals};
use skep_client::{Client, Filters};

use crate::ui::output::line;
use crate::ui::table::Table;
use crate::ui::{human, prompt};

/// Prints the disk usage of each kind of object; with `verbose`, also that of each object.
pub(super) async fn usage(client: &Client, filters: &[String], verbose: bool, format: Option<&str>) -> Result<()> {
    if let Some(other) = filters.iter().find(|filter| !filter.starts_with("node=")) {
        bail!("invalid filter {other:?}: write it like node=n2");
    }
    let usage = client.system().disk_usage(&Filters::parse(filters)?).await?;
    let mut kinds = vec![
        ("Images", usage.image_usage.totals),
        ("Containers", usage.container_usage.totals),
        ("Local Volumes", usage.volume_usage.totals),
        ("Build Cache", usage.build_cache_usage),
    ];
    if let Some(image) = usage.btrfs_image {
        let totals = StorageTotals { total_count: 1, active_count: 1, total_size: image.size, reclaimable: 0 };
        kinds.push(("Btrfs Image", totals));
    }
    let mut table = Table::new(&kinds);
    table.column("Type", "TYPE", |(kind, _)| kind).essential();
    table.column("TotalCount", "TOTAL", |(_, totals)| totals.total_count);
    table.column("Active", "ACTIVE", |(_, totals)| totals.active_count).low_priority();
    table.column("Size", "SIZE", |(_, totals)| human::decimal_size(totals.total_size as f64)).essential();
    table.column("Reclaimable", "RECLAIMABLE", |(_, totals)| reclaimable(totals));
    table.print_as(format)?;
    if !verbose {
        return Ok(());
    }
    // A template names the fields of the totals, so the objects get a table.
    let format = format.filter(|format| *format == "json");
    if format.is_none() {
        line("")?;
    }
    let objects = objects(usage);
    let mut table = Table::new(&objects);
    table.column("Kind", "KIND", |(kind, ..)| kind);
    table.column("Name", "NAME", |(_, name, _)| name).essential().shortens_to(20);
    table.column("Size", "SIZE", |(.., bytes)| human::decimal_size(*bytes as f64)).essential();
    table.print_as(format)
}

fn reclaimable(totals: &StorageTotals) -> String {
    let share = totals.reclaimable.saturating_mul(100).checked_div(totals.total_size);
    human::decimal_size(totals.reclaimable as f64) + &share.map(|percent| format!(" ({percent}%)")).unwrap_or_default()
}

/// The kind, the name and the bytes of each object.
fn objects(usage: DiskUsage) -> Vec<(&'static str, String, i64)> {
    let images = usage.image_usage.items.into_iter().map(|image| ("image", image.repo_tags.join(" "), image.size));
    let containers = usage.container_usage.items.into_iter().map(|container| {
        let name = container.names.iter().flatten().next().map_or("", |name| name.trim_start_matches('/'));
        ("container", name.to_owned(), container.size_rw.unwrap_or(0))
    });
    let volumes = usage.volume_usage.items.into_iter();
    let volumes = volumes.map(|volume| ("volume", volume.name, volume.usage_data.map_or(0, |usage| usage.size)));
    let parts = usage.btrfs_image.into_iter();
    let parts = parts.flat_map(|image| [("used", image.size.saturating_sub(image.unused)), ("reserved", image.unused)]);
    let parts = parts.map(|(part, bytes)| ("btrfs image", part.to_owned(), bytes.cast_signed()));
    images.chain(containers).chain(volumes).chain(parts).collect()
}

/// Removes unused objects. Containers go first, because that leaves their networks, volumes and images unused.
pub(super) async fn prune(client: &Client, all: bool, volumes: bool, force: bool, filters: &[String]) -> Result<()> {
    let images = if all { "all images without a container" } else { "all dangling images" };
    let with = if volumes { ", all anonymous volumes that no container uses" } else { "" };
    let warning = format!(
        "WARNING! This will remove all stopped containers, all networks that nothing uses{with}, {images} and the \
         unused build cache."
    );
    if !force && !prompt::confirmed(&warning)? {
        return Ok(());
    }
    let filters = Filters::parse(filters)?;
    let mut reclaimed = 0_i64;
    let mut report = |names: Option<Vec<String>>, bytes: Option<i64>| {
        reclaimed = reclaimed.saturating_add(bytes.unwrap_or(0));
        names.iter().flatten().try_for_each(|name| line(format!("deleted: {name}")))
    };
    let pruned = client.containers().prune(&filters).await?;
    report(pruned.containers_deleted, pruned.space_reclaimed)?;
    report(Some(client.networks().prune(&filters).await?), None)?;
    if volumes {
        let pruned = client.volumes().prune(&filters).await?;
        report(pruned.volumes_deleted, pruned.space_reclaimed)?;
    }
    let pruned = client.images().prune(&filters, all).await?;
    pruned.images_deleted.iter().flatten().map(human::pruned_image).try_for_each(line)?;
    report(None, pruned.space_reclaimed)?;
    let pruned = client.builds().prune(&filters).await?;
    report(pruned.caches_deleted, pruned.space_reclaimed)?;
    line(format!("Total reclaimed space: {}", human::decimal_size(reclaimed as f64)))
}
