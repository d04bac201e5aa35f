//! Removes unused images: old ones, and more when the disk is nearly full. The settings define both limits. [`select`] decides and
//! is pure. An image that a container or a known service uses is never removed.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_api::Images;
use skep_image::Store;

use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(600);
/// An image that was used within this time is kept, even if the disk is full: the next task may need it.
const RECENT_USE: Duration = Duration::from_secs(3600);

/// When unused images are removed automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Removes images that were not used for this time.
    pub unused_for: Option<Duration>,
    /// Removes images while more than this percentage of the disk is used.
    pub disk_above: Option<u8>,
}

/// An image that may be removed.
#[derive(Debug)]
struct Candidate {
    id: String,
    unused: Duration,
    /// The size in bytes. Removal may free less, because images share layers.
    size: u64,
}

/// The file system with the images, in bytes.
#[derive(Clone, Copy, Debug)]
struct DiskSpace {
    size: u64,
    used: u64,
}

/// Removes images according to the policy until cancelled. Returns at once if the policy is empty.
pub(crate) async fn run(policy: Policy, node: Arc<Node>, images: Images) {
    if policy == Policy::default() {
        return;
    }
    loop {
        if let Err(error) = clean(policy, &node, &images).await {
            tracing::warn!(error = format!("{error:#}"), "unused images can't be removed");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn clean(policy: Policy, node: &Node, images: &Images) -> anyhow::Result<()> {
    let mut wanted: HashSet<String> = images.in_use().await?.into_keys().collect();
    let (store, references) = (Arc::clone(node.images()), referenced(node));
    let read = move |store: &Store| -> skep_image::Result<_> {
        let ids: Vec<_> = references
            .iter()
            .filter_map(|name| store.resolve(skep_image::reference::by_content(name)).ok())
            .map(|image| image.id)
            .collect();
        Ok((ids, store.last_used()?))
    };
    let (referenced, last_used) = tokio::task::spawn_blocking(move || read(&store)).await??;
    wanted.extend(referenced);
    let now = SystemTime::now();
    let candidates = last_used.into_iter().filter(|image| !wanted.contains(&image.id));
    let candidates = candidates.map(|skep_image::ImageUse { id, size, used }| {
        let unused = now.duration_since(used).unwrap_or_default();
        Candidate { id, unused, size }
    });
    let disk = rustix::fs::statvfs(node.images().path())?;
    let size = disk.f_blocks.saturating_mul(disk.f_frsize);
    let disk = DiskSpace { size, used: size.saturating_sub(disk.f_bavail.saturating_mul(disk.f_frsize)) };
    for id in select(policy, disk, candidates.collect()) {
        match images.remove(&id, true).await {
            Ok(_) => tracing::info!(image.id = id, "unused image removed"),
            // A new container may use the image now.
            Err(error) => tracing::info!(image.id = id, %error, "unused image kept"),
        }
    }
    Ok(())
}

/// The pinned references of the services and tasks that this node knows.
fn referenced(node: &Node) -> HashSet<String> {
    let mut names = HashSet::new();
    if let Some(member) = node.member() {
        let tasks = member.worker().tasks();
        names.extend(pinned_references(tasks.iter().filter_map(|(task, _)| task.spec.as_ref())));
    }
    if let Some(manager) = node.manager() {
        let view = manager.store().view();
        let services: Vec<_> = view.state.services().cloned().collect();
        names.extend(pinned_references(services.iter().map(|service| service.spec().task())));
    }
    names
}

/// The ids of the images to remove. The least recently used image comes first.
fn select(policy: Policy, mut disk: DiskSpace, mut candidates: Vec<Candidate>) -> Vec<String> {
    candidates.sort_by_key(|candidate| std::cmp::Reverse(candidate.unused));
    let mut removed = Vec::new();
    for candidate in candidates {
        let old = policy.unused_for.is_some_and(|most| candidate.unused > most);
        let full = policy.disk_above.is_some_and(|percent| disk.used > disk.size / 100 * u64::from(percent));
        if old || (full && candidate.unused > RECENT_USE) {
            disk.used = disk.used.saturating_sub(candidate.size);
            removed.push(candidate.id);
        }
    }
    removed
}

/// The pinned references of the images in these specifications.
fn pinned_references<'a>(specs: impl Iterator<Item = &'a skep_proto::v1::TaskSpec>) -> HashSet<String> {
    specs.filter_map(|spec| spec.container.as_ref()).map(skep_proto::image::pinned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_images_are_removed_and_others_only_while_the_disk_is_full() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let table = [
            (None, None, 99, ""),
            (Some(48), None, 99, "old"),
            (None, Some(80), 80, ""),
            (None, Some(80), 81, "old"),
            (None, Some(80), 95, "old middle"),
            (Some(48), Some(80), 10, "old"),
        ];
        for (unused, above, used, expected) in table {
            let policy = Policy { unused_for: unused.map(hours), disk_above: above };
            let candidate = |id: &str, unused| Candidate { id: id.to_owned(), unused, size: 10 };
            let candidates =
                vec![candidate("new", hours(0)), candidate("old", hours(100)), candidate("middle", hours(20))];
            let removed = select(policy, DiskSpace { size: 100, used }, candidates).join(" ");
            assert_eq!(removed, expected, "{policy:?} {used}");
        }
    }
}
