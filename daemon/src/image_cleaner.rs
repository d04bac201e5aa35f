//! Removes unused images: old ones, and more when the disk is nearly full. [`select`] decides and is pure.
//!
//! By default only *leftovers* are removed: images that came for tasks or were replaced by a newer build. The settings
//! can extend this to the images of users. An image that a container uses, or that a service or a rollback needs, is
//! never removed.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_api::Images;
use skep_image::{ImageUse, Store};
use skep_tree::{DiskUsage, Supply};

/// How often the images are looked at while the disk has room.
const INTERVAL: Duration = Duration::from_secs(600);
/// How often the disk is looked at, and the images while it is nearly full.
const DISK_INTERVAL: Duration = Duration::from_secs(60);
/// An image that was used within this time is kept, even if the disk is full: the next task may need it.
const RECENT_USE: Duration = Duration::from_secs(3600);
/// The same for leftovers. A task has created its container by then, and a deployment has stored the digest of a build.
const RECENT_LEFTOVER: Duration = Duration::from_secs(120);
/// While more than this percentage of the disk is used, leftovers are removed before their time.
const LEFTOVERS_ABOVE: u8 = 85;
/// The default of [`Policy::leftovers_after`].
pub(crate) const LEFTOVERS_AFTER: Duration = Duration::from_secs(3600);

/// When unused images are removed automatically. The default value removes none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Removes images that came for tasks or were replaced by a newer build, if they were not used for this time.
    pub leftovers_after: Option<Duration>,
    /// Removes images that were not used for this time.
    pub unused_for: Option<Duration>,
    /// Removes images while more than this percentage of the disk is used.
    pub disk_above: Option<u8>,
}

/// The file system with the images, in bytes.
#[derive(Clone, Copy, Debug)]
struct DiskSpace {
    size: u64,
    used: u64,
    /// Few bytes or inodes are free.
    is_under_pressure: bool,
}

impl DiskSpace {
    fn of(store: &Store) -> std::io::Result<Self> {
        let disk = DiskUsage::of(store.path())?;
        let Supply { free, total } = disk.bytes;
        Ok(Self { size: total, used: total.saturating_sub(free), is_under_pressure: disk.is_under_pressure() })
    }

    fn is_above(self, percent: u8) -> bool {
        self.used > self.size / 100 * u64::from(percent)
    }
}

impl Policy {
    /// Whether an image that nothing uses is removed.
    fn removes(self, image: &ImageUse, disk: DiskSpace, now: SystemTime) -> bool {
        let unused = now.duration_since(image.used).unwrap_or_default();
        let needs_space = disk.is_under_pressure || disk.is_above(LEFTOVERS_ABOVE);
        let as_leftover = |after: Duration| unused > after || (needs_space && unused > RECENT_LEFTOVER);
        (image.leftover && self.leftovers_after.is_some_and(as_leftover))
            || self.unused_for.is_some_and(|most| unused > most)
            || (self.disk_above.is_some_and(|percent| disk.is_above(percent)) && unused > RECENT_USE)
    }
}

/// Removes images according to the policy until cancelled. Returns at once if the policy is empty.
pub(crate) async fn run(policy: Policy, store: Arc<Store>, images: Images) {
    if policy == Policy::default() {
        return;
    }
    let interval = policy.leftovers_after.unwrap_or(INTERVAL).clamp(Duration::from_secs(1), INTERVAL);
    let mut cleaned: Option<Instant> = None;
    loop {
        let is_due = cleaned.is_none_or(|at| at.elapsed() >= interval);
        match clean(policy, &store, &images, is_due).await {
            Ok(()) if is_due => cleaned = Some(Instant::now()),
            Ok(()) => {}
            // A node that has just started has no session yet.
            Err(error) => tracing::info!(error = format!("{error:#}"), "unused images are not removed now"),
        }
        tokio::time::sleep(interval.min(DISK_INTERVAL)).await;
    }
}

/// Does nothing unless `is_due` is set or the disk is nearly full.
pub(crate) async fn clean(policy: Policy, store: &Arc<Store>, images: &Images, is_due: bool) -> anyhow::Result<()> {
    let reader = Arc::clone(store);
    let read = move || -> anyhow::Result<_> {
        let disk = DiskSpace::of(&reader)?;
        let is_full = disk.is_above(LEFTOVERS_ABOVE) || policy.disk_above.is_some_and(|percent| disk.is_above(percent));
        Ok((disk, if is_due || is_full { reader.last_used()? } else { Vec::new() }))
    };
    let ((disk, mut candidates), now) = (tokio::task::spawn_blocking(read).await??, SystemTime::now());
    candidates.retain(|image| policy.removes(image, disk, now));
    if candidates.is_empty() {
        return Ok(());
    }
    let of_containers = images.in_use().await?;
    candidates.retain(|image| !of_containers.contains_key(&image.id));
    let needed = images.used_by_swarm(&candidates).await?;
    // A user may have tagged or pulled one of them while a manager was asked.
    let reader = Arc::clone(store);
    let current = tokio::task::spawn_blocking(move || reader.last_used()).await??;
    candidates.retain(|image| !needed.contains(&image.id) && current.contains(image));
    for id in select(policy, disk, candidates, now) {
        match images.remove(&id, true).await {
            Ok(_) => tracing::info!(image.id = id, "unused image removed"),
            // A new container may use the image now.
            Err(error) => tracing::info!(image.id = id, %error, "unused image kept"),
        }
    }
    Ok(())
}

/// The ids of the images to remove: leftovers first, and the least recently used image first.
fn select(policy: Policy, mut disk: DiskSpace, mut unused: Vec<ImageUse>, now: SystemTime) -> Vec<String> {
    unused.sort_by_key(|image| (!image.leftover, image.used));
    let mut removed = Vec::new();
    for image in unused {
        if policy.removes(&image, disk, now) {
            // Removal may free less, because images share layers.
            disk.used = disk.used.saturating_sub(image.size);
            removed.push(image.id);
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hours(hours: u64) -> Duration {
        Duration::from_secs(hours * 3600)
    }

    /// Each image has a tenth of the disk. `images`: the id, for how long it was not used, and whether it is a
    /// leftover.
    fn removed(policy: Policy, used: u64, is_under_pressure: bool, images: &[(&str, Duration, bool)]) -> String {
        let now = SystemTime::UNIX_EPOCH + hours(1000);
        let image = |&(id, unused, leftover): &(&str, Duration, bool)| ImageUse {
            id: id.to_owned(),
            size: 10,
            used: now - unused,
            leftover,
            references: Vec::new(),
        };
        select(policy, DiskSpace { size: 100, used, is_under_pressure }, images.iter().map(image).collect(), now)
            .join(" ")
    }

    #[test]
    fn old_images_are_removed_and_others_only_while_the_disk_is_full() {
        let table = [
            (None, None, 99, ""),
            (Some(48), None, 99, "old"),
            (None, Some(80), 80, ""),
            (None, Some(80), 81, "old"),
            (None, Some(80), 95, "old middle"),
            (Some(48), Some(80), 10, "old"),
        ];
        let images = [("new", hours(0), false), ("old", hours(100), false), ("middle", hours(20), false)];
        for (unused, above, used, expected) in table {
            let policy = Policy { unused_for: unused.map(hours), disk_above: above, leftovers_after: None };
            assert_eq!(removed(policy, used, false, &images), expected, "{policy:?} {used}");
        }
    }

    #[test]
    fn by_default_only_leftovers_are_removed() {
        let minutes = |minutes: u64| Duration::from_secs(minutes * 60);
        let images = [
            ("pulled", hours(900), false),
            ("old", hours(2), true),
            ("recent", minutes(10), true),
            ("arriving", minutes(1), true),
        ];
        let policy = Policy { leftovers_after: Some(LEFTOVERS_AFTER), ..Policy::default() };
        for (used, expected) in [(10, "old"), (90, "old"), (100, "old recent")] {
            assert_eq!(removed(policy, used, false, &images), expected, "{used}");
        }
        assert_eq!(removed(policy, 10, true, &images), "old recent", "few inodes are free");
        assert_eq!(removed(Policy::default(), 100, true, &images), "");
    }
}
