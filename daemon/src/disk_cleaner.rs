//! Frees disk space. Removes unused images: old ones, and more when the disk is nearly full. Under disk pressure, it
//! removes the build cache and the containers of ended tasks first. [`select`] decides about images, and is pure.
//!
//! By default only *leftovers* are removed: images that came for tasks or were replaced by a newer build. The settings
//! can extend this to the images of users. An image that a container uses, or that a service or a rollback needs, is
//! never removed.
//!
//! The other parts of the rule for disk pressure:
//!
//! - `worker/tree/src/room.rs` has the thresholds, and the reserve at which the daemon's own writes stop.
//! - `worker/runtime/src/kept_logs/mod.rs` keeps fewer old logs as the disk fills up.
//! - `worker/engine/src/volumes/pool.rs` shrinks the btrfs image of standby copies.
//! - `worker/src/facts/disk/consumers.rs` chooses the consumers that `skep status` names.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_api::Images;
use skep_engine::Engine;
use skep_image::{ImageUse, Store};
use skep_proto::id::TaskId;
use skep_tree::{DiskUsage, Supply};
use skep_worker::assignments::Assignments;
use tokio::task::spawn_blocking;

/// The time between two clean-ups while the disk has room.
const INTERVAL: Duration = Duration::from_secs(600);
/// The same while space is needed. A clean-up reads all images, and may ask a manager.
const SHORT_INTERVAL: Duration = Duration::from_secs(30);
/// How often the free space is read.
const DISK_INTERVAL: Duration = Duration::from_secs(10);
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

    fn needs_space(self) -> bool {
        self.is_under_pressure || self.is_above(LEFTOVERS_ABOVE)
    }
}

impl Policy {
    /// The time between two clean-ups. `has_failed`: the first of them has failed.
    fn interval(self, disk: DiskSpace, has_failed: bool) -> Duration {
        let is_full = disk.needs_space() || self.disk_above.is_some_and(|percent| disk.is_above(percent));
        let longest = if is_full || has_failed { SHORT_INTERVAL } else { INTERVAL };
        self.leftovers_after.unwrap_or(longest).clamp(Duration::from_secs(1), longest)
    }

    /// Whether an image that nothing uses is removed.
    fn removes(self, image: &ImageUse, disk: DiskSpace, now: SystemTime) -> bool {
        let unused = now.duration_since(image.used).unwrap_or_default();
        let as_leftover = |after: Duration| unused > after || (disk.needs_space() && unused > RECENT_LEFTOVER);
        (image.leftover && self.leftovers_after.is_some_and(as_leftover))
            || self.unused_for.is_some_and(|most| unused > most)
            || (self.disk_above.is_some_and(|percent| disk.is_above(percent)) && unused > RECENT_USE)
    }
}

/// Runs until it is dropped. `assignments`: those of this node, if it is in a swarm.
pub(crate) async fn run(
    policy: Policy,
    store: Arc<Store>,
    images: Images,
    engine: Engine,
    assignments: impl Fn() -> Option<Arc<Assignments>>,
) {
    let pause = policy.leftovers_after.unwrap_or(DISK_INTERVAL).clamp(Duration::from_secs(1), DISK_INTERVAL);
    // The time of the last clean-up, and whether it has failed.
    let mut last: Option<(Instant, bool)> = None;
    loop {
        tokio::time::sleep(pause).await;
        let Ok(disk) = disk_space(&store).await else { continue };
        if last.is_some_and(|(at, has_failed)| at.elapsed() < policy.interval(disk, has_failed)) {
            continue;
        }
        if disk.is_under_pressure {
            if let Err(error) = remove_build_cache(Arc::clone(&store)).await {
                tracing::warn!(error = format!("{error:#}"), "failed to remove the build cache");
            }
            if let Some(assignments) = assignments() {
                remove_ended_tasks(&engine, &assignments).await;
            }
        }
        let removed = remove_images(policy, &store, &images).await;
        // A node that has just started has no session yet.
        if let Err(error) = &removed {
            tracing::info!(error = format!("{error:#}"), "unused images are not removed now");
        }
        last = Some((Instant::now(), removed.is_err()));
    }
}

async fn disk_space(store: &Arc<Store>) -> anyhow::Result<DiskSpace> {
    let store = Arc::clone(store);
    Ok(spawn_blocking(move || DiskSpace::of(&store)).await??)
}

async fn remove_ended_tasks(engine: &Engine, assignments: &Assignments) {
    let is_reported = |id: &TaskId| {
        let task = assignments.task(id).and_then(|assigned| assigned.task.as_ref());
        task.is_some_and(|task| task.observed().is_terminal())
    };
    let containers = engine.containers().remove_ended_tasks(is_reported).await;
    if containers > 0 {
        tracing::info!(containers, "containers of ended tasks removed under disk pressure");
    }
}

/// Keeps what running builds use, and entries whose layers an image needs anyway.
async fn remove_build_cache(store: Arc<Store>) -> anyhow::Result<()> {
    let remove = move || anyhow::Ok((store.prune_cache_mounts()?, store.prune_cache(|_| false, 0)?));
    let (mounts, pruned) = spawn_blocking(remove).await??;
    if mounts > 0 || !pruned.keys.is_empty() {
        tracing::info!(
            mounts,
            entries = pruned.keys.len(),
            bytes = pruned.bytes,
            "build cache removed under disk pressure"
        );
    }
    Ok(())
}

async fn remove_images(policy: Policy, store: &Arc<Store>, images: &Images) -> anyhow::Result<()> {
    if policy == Policy::default() {
        return Ok(());
    }
    // The removal of the build cache may have freed enough.
    let disk = disk_space(store).await?;
    let reader = Arc::clone(store);
    let mut candidates = spawn_blocking(move || reader.last_used()).await??;
    let now = SystemTime::now();
    candidates.retain(|image| policy.removes(image, disk, now));
    if candidates.is_empty() {
        return Ok(());
    }
    let of_containers = images.in_use().await?;
    candidates.retain(|image| !of_containers.contains_key(&image.id));
    let needed = images.used_by_swarm(&candidates).await?;
    // A user may have tagged or pulled one of them while a manager was asked.
    let reader = Arc::clone(store);
    let current = spawn_blocking(move || reader.last_used()).await??;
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
    fn clean_ups_are_frequent_while_space_is_needed_and_after_a_failure() {
        let policy = Policy { leftovers_after: Some(LEFTOVERS_AFTER), ..Policy::default() };
        let disk = |used, is_under_pressure| DiskSpace { size: 100, used, is_under_pressure };
        assert_eq!(policy.interval(disk(50, false), false), INTERVAL);
        assert_eq!(policy.interval(disk(50, false), true), SHORT_INTERVAL);
        assert_eq!(policy.interval(disk(90, false), false), SHORT_INTERVAL);
        assert_eq!(Policy::default().interval(disk(50, true), false), SHORT_INTERVAL);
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
