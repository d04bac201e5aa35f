//! `/system/df`: disk usage of images, containers, volumes and the build cache.

pub(crate) mod binary;
pub(crate) mod certificate;
pub(crate) mod info;
pub(crate) mod metrics;
pub(crate) mod ping;
pub(crate) mod unsupported;
pub(crate) mod usage;
pub(crate) mod version;

use axum::Json;
use axum::extract::State;
use http::Uri;
use serde_json::{Value, json};
use skep_backup::Backups;
use skep_image::Store;

use super::containers::Containers;
use super::{ApiError, Images, build, containers, images, volumes};
use crate::images::disk_usage;
use crate::protocol::query::take_filter;

/// Since version 1.52, clients read totals such as `ImageUsage`. Older ones compute them from the lists.
pub(crate) async fn usage(
    State(containers): State<Containers>,
    State(store): State<Images>,
    State(backups): State<Backups>,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    // A manager has removed this filter.
    if take_filter(&uri, "node").is_some() {
        return Err(ApiError::only_managers_forward());
    }
    let images = store.list().await?;
    let (records, containers) = (store.engine.containers().list(), containers.list().await);
    let kept = store.kept_for_swarm().await?;
    let is_used =
        |image: &str| kept.contains(image) || containers.iter().any(|container| container.record.image_id == image);
    let usage = disk_usage::images(&store.layers().await?, is_used);
    let images: Vec<_> = images.iter().map(|image| images::summary(image, &records, Some(&usage.shared))).collect();
    let running = containers.iter().filter(|container| container.status.state.runs()).count();
    let volumes = volumes::load(&store.engine, &backups, true).await;
    let held = |used: bool| -> u64 {
        volumes.iter().filter(|volume| volume.users.is_empty() != used).filter_map(|volume| volume.size).sum()
    };
    let (used, unused) = (held(true), held(false));
    let volumes_in_use = volumes.iter().filter(|volume| !volume.users.is_empty()).count();
    let volumes: Vec<_> = volumes.iter().map(volumes::describe).collect();
    let (mut shown, mut written, mut unused_containers) = (Vec::new(), 0, 0);
    for container in &containers {
        // The container may have been removed in the meantime.
        let size = containers::size(&store, container).await.unwrap_or_default();
        written += size.0;
        unused_containers += if container.status.state.runs() { 0 } else { size.0 };
        shown.push(containers::summary(container, Some(size)));
    }
    let containers = shown;
    let cache = store.blocking(Store::cache).await?;
    let total: u64 = cache.iter().map(|item| item.size).sum();
    let reclaimable: u64 = cache.iter().filter(|item| !item.shared).map(|item| item.size).sum();
    let cache = build::cache(&cache);
    let pool = store.engine.volumes().clone();
    let btrfs_image = tokio::task::spawn_blocking(move || pool.image_bytes()).await.unwrap_or_default();
    Ok(Json(json!({
        "LayersSize": usage.total, "Images": images, "Containers": containers,
        "Volumes": volumes, "BuildCache": cache, "BuilderSize": total,
        "ImageUsage": {
            "TotalCount": images.len(), "ActiveCount": images.iter().filter(|i| i["Containers"] != json!(0)).count(),
            "TotalSize": usage.total, "Reclaimable": usage.reclaimable, "Items": images,
        },
        "ContainerUsage": {
            "TotalCount": containers.len(), "ActiveCount": running, "TotalSize": written,
            "Reclaimable": unused_containers, "Items": containers,
        },
        "VolumeUsage": {
            "TotalCount": volumes.len(), "ActiveCount": volumes_in_use, "TotalSize": used + unused,
            "Reclaimable": unused, "Items": volumes,
        },
        "BuildCacheUsage": {
            "TotalCount": cache.len(), "ActiveCount": 0, "TotalSize": total, "Reclaimable": reclaimable, "Items": cache,
        },
        // Docker has no such field, and its clients ignore it.
        "BtrfsImage": btrfs_image.map(|(size, unused)| json!({"Size": size, "Unused": unused})),
    })))
}
