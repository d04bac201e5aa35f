//! Measures the volumes, their copies, writable layers and logs of a node, only while its disk is under pressure.
//!
//! A scan reads directories while the containers go on writing, so it works on every file system and is approximate.
//! Blocks that several files share count for each of them, and deleted files that are still open do not count.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, open, openat, statat};
use skep_engine::Engine;
use skep_lifecycle::Owner;
use skep_proto::v1::{DiskConsumer, DiskConsumerKind};
use skep_tree::{DiskUsage, MAX_DEPTH};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::consumers::{Amount, ConsumerId, Ranking, Scan, Unit};

/// The longest time of a scan. It reads some million files in that time if they are cached.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The shortest pause between two scans.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// A pause is at least this many times as long as the scan before it, because pressure can last for months.
const PAUSE_PER_WORK: u32 = 20;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Repeats scans in the background, one at a time.
#[derive(Default)]
pub(super) struct Scanner {
    /// `None`: there is no pressure.
    ranking: Option<Ranking>,
    running: Option<RunningScan>,
    /// The earliest time for the next scan.
    due: Option<Instant>,
}

struct RunningScan {
    unit: Unit,
    /// The result, and the time that it took.
    job: JoinHandle<(Scan, Duration)>,
    _stop: DropGuard,
}

impl Scanner {
    /// The consumers to name now. Starts a scan if one is due, and never waits for it. `pressure`: what the disk is
    /// short of.
    pub(super) async fn poll(&mut self, engine: &Engine, pressure: Option<Unit>) -> Vec<DiskConsumer> {
        if self.ranking.as_ref().map(|ranking| ranking.unit) != pressure {
            (self.ranking, self.due) = (pressure.map(Ranking::new), None);
        }
        self.take_result().await;
        let Some(ranking) = &self.ranking else { return Vec::new() };
        if self.running.is_none() && self.due.is_none_or(|due| due <= Instant::now()) {
            self.running = Some(RunningScan::start(engine.clone(), ranking.unit));
        }
        ranking.named.clone()
    }

    async fn take_result(&mut self) {
        let Some(finished) = self.running.take_if(|running| running.job.is_finished()) else { return };
        let Ok((scan, work)) = finished.job.await else { return };
        self.due = Some(Instant::now() + MIN_PAUSE.max(work * PAUSE_PER_WORK));
        if let Some(ranking) = self.ranking.as_mut().filter(|ranking| ranking.unit == finished.unit) {
            ranking.update(&scan);
        }
    }
}

impl RunningScan {
    fn start(engine: Engine, unit: Unit) -> Self {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let job = spawn_blocking(move || {
            let started = Instant::now();
            let disk = DiskUsage::of(engine.runtime().state_dir()).unwrap_or_default();
            let (total, used) = match unit {
                Unit::Inodes => (disk.inodes.total, disk.inodes.total.saturating_sub(disk.inodes.free)),
                Unit::Bytes => (disk.bytes.total, disk.bytes.total.saturating_sub(disk.free_for_root)),
            };
            let (ids, paths): (Vec<_>, Vec<_>) = directories(&engine, unit).into_iter().unzip();
            let amounts = measure_all(&paths, unit, started + TIME_LIMIT, &stop);
            let headroom = (unit == Unit::Bytes).then(|| pool_headroom(&engine));
            let scan = Scan { total, amounts: ids.into_iter().zip(amounts).chain(headroom).collect() };
            (scan.with_rest(used), started.elapsed())
        });
        Self { unit, job, _stop: guard }
    }
}

/// The unused space in the btrfs image for standby copies, which no directory shows.
fn pool_headroom(engine: &Engine) -> (ConsumerId, Amount) {
    let id = ConsumerId { kind: DiskConsumerKind::PoolHeadroom, name: String::new(), task_id: String::new() };
    (id, Amount { used: engine.volumes().image_bytes().map_or(0, |(_, unused)| unused), ..Amount::default() })
}

/// The consumers on the disk of the data directory.
fn directories(engine: &Engine, unit: Unit) -> Vec<(ConsumerId, PathBuf)> {
    let (runtime, volumes) = (engine.runtime(), engine.volumes());
    let mut found = Vec::new();
    for container in engine.containers().list() {
        let container_id = &container.record.id;
        let (name, task_id) = match &container.owner {
            Owner::Task(task_id) => (String::new(), task_id.to_string()),
            Owner::User => (container_id.clone(), String::new()),
        };
        let id = |kind| ConsumerId { kind, name: name.clone(), task_id: task_id.clone() };
        found.extend(runtime.writable_layer(container_id).ok().map(|path| (id(DiskConsumerKind::WritableLayer), path)));
        found.extend(runtime.log_directory(container_id).ok().map(|path| (id(DiskConsumerKind::Logs), path)));
    }
    let device = |path: &Path| rustix::fs::stat(path).ok().map(|stat| stat.st_dev);
    let data_device = device(runtime.state_dir());
    // A volume with options is stored elsewhere, for example on a file server.
    let local = volumes.list().into_iter().filter(|volume| volume.options.is_empty());
    let local = local.map(|volume| (volume.name.clone(), volumes.mountpoint(&volume.name))).collect();
    let by_kind = [
        (DiskConsumerKind::Volume, local),
        (DiskConsumerKind::StandbyCopy, volumes.standby_directories()),
        (DiskConsumerKind::RetainedCopy, volumes.retained_directories()),
    ];
    for (kind, directories) in by_kind {
        for (name, path) in directories {
            // A directory in the btrfs image for standby copies takes bytes of the disk, but no inodes.
            let place = if unit == Unit::Bytes && is_on_btrfs(&path) { volumes.directory() } else { path.as_path() };
            if device(place) == data_device {
                found.push((ConsumerId { kind, name, task_id: String::new() }, path));
            }
        }
    }
    found
}

/// Each subvolume of btrfs has a device number of its own, which says nothing about its disk.
fn is_on_btrfs(path: &Path) -> bool {
    const BTRFS_MAGIC: rustix::fs::FsWord = 0x9123_683e;
    rustix::fs::statfs(path).is_ok_and(|file_system| file_system.f_type == BTRFS_MAGIC)
}

/// Each directory gets an equal share of the remaining time, so one with many files can't hide the others. In a second
/// pass, those that needed more share what the others have left.
fn measure_all(paths: &[PathBuf], unit: Unit, deadline: Instant, stop: &CancellationToken) -> Vec<Amount> {
    let mut amounts = vec![Amount { used: 0, is_partial: true }; paths.len()];
    for _pass in 0..2 {
        let pending: Vec<usize> = (0..paths.len()).filter(|at| amounts[*at].is_partial).collect();
        for (done, &at) in pending.iter().enumerate() {
            let (now, left) = (Instant::now(), u32::try_from(pending.len() - done).unwrap_or(u32::MAX));
            let until = now + deadline.saturating_duration_since(now) / left;
            let amount = measure(&paths[at], unit, &|| stop.is_cancelled() || Instant::now() >= until);
            if !amount.is_partial || amount.used > amounts[at].used {
                amounts[at] = amount;
            }
        }
    }
    amounts
}

/// Follows no link below `path`, and stays on its file system. What can't be read is left out. A tree
/// that is deeper than [`MAX_DEPTH`] is measured partially.
fn measure(path: &Path, unit: Unit, must_stop: &dyn Fn() -> bool) -> Amount {
    let mut amount = Amount::default();
    let Ok(top) = open(path, DIRECTORY, Mode::empty()) else { return amount };
    let Ok(device) = fstat(&top).map(|stat| stat.st_dev) else { return amount };
    let mut levels: Vec<Dir> = Dir::new(top).into_iter().collect();
    while let Some(directory) = levels.last_mut() {
        let Some(Ok(entry)) = directory.read() else {
            levels.pop();
            continue;
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        if must_stop() {
            return Amount { is_partial: true, ..amount };
        }
        let Ok(parent) = directory.fd() else { continue };
        let Ok(stat) = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
        amount.used = amount.used.saturating_add(usage_of(&stat, unit));
        if !is_directory(&stat) || stat.st_dev != device {
            continue;
        }
        let inner: Option<OwnedFd> = openat(parent, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()).ok();
        if levels.len() <= MAX_DEPTH {
            levels.extend(inner.and_then(|inner| Dir::new(inner).ok()));
        } else {
            amount.is_partial = true;
        }
    }
    amount
}

fn usage_of(file: &Stat, unit: Unit) -> u64 {
    let bytes = u64::try_from(file.st_blocks).unwrap_or(0).saturating_mul(BLOCK_BYTES);
    match unit {
        Unit::Inodes => 1,
        Unit::Bytes if is_directory(file) => bytes,
        // Each hard link counts for its part.
        Unit::Bytes => bytes / u64::from(u32::try_from(file.st_nlink).unwrap_or(u32::MAX).max(1)),
    }
}

fn is_directory(file: &Stat) -> bool {
    FileType::from_raw_mode(file.st_mode).is_dir()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_measurement_counts_allocated_blocks_and_follows_no_link() -> anyhow::Result<()> {
        let (volume, outside) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let mut content = vec![0_u8; 1 << 20];
        rand::fill(&mut content[..]);
        fs::create_dir(volume.path().join("inner"))?;
        for file in [volume.path().join("inner/file"), outside.path().join("file")] {
            fs::write(&file, &content)?;
            fs::File::open(file)?.sync_all()?;
        }
        fs::hard_link(volume.path().join("inner/file"), volume.path().join("same"))?;
        fs::File::create(volume.path().join("sparse"))?.set_len(1 << 30)?;
        std::os::unix::fs::symlink(outside.path(), volume.path().join("link"))?;
        let bytes = measure(volume.path(), Unit::Bytes, &|| false);
        assert_eq!((bytes.used >> 20, bytes.is_partial), (1, false));
        assert_eq!(measure(volume.path(), Unit::Inodes, &|| false), Amount { used: 5, is_partial: false });
        Ok(())
    }

    #[test]
    fn a_tree_is_measured_partially_only_beyond_the_depth_limit() -> anyhow::Result<()> {
        let volume = tempfile::tempdir()?;
        let deepest = volume.path().join("d/".repeat(MAX_DEPTH));
        fs::create_dir_all(&deepest)?;
        fs::write(deepest.join("file"), "")?;
        let inodes = || measure(volume.path(), Unit::Inodes, &|| false);
        assert_eq!(inodes(), Amount { used: u64::try_from(MAX_DEPTH)? + 1, is_partial: false });
        fs::create_dir(deepest.join("deeper"))?;
        assert!(inodes().is_partial);
        Ok(())
    }

    #[test]
    fn a_scan_ends_at_its_deadline() -> anyhow::Result<()> {
        let volume = tempfile::tempdir()?;
        fs::write(volume.path().join("file"), "")?;
        let paths = [volume.path().to_owned(), volume.path().join("missing")];
        let scan = |time: Duration| measure_all(&paths, Unit::Inodes, Instant::now() + time, &CancellationToken::new());
        assert_eq!(scan(Duration::ZERO), [Amount { used: 0, is_partial: true }, Amount::default()]);
        assert_eq!(scan(Duration::from_secs(600)), [Amount { used: 1, is_partial: false }, Amount::default()]);
        Ok(())
    }
}
