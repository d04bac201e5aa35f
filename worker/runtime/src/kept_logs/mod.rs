//! The logs that a node keeps of its services, also when their tasks are gone.
//!
//! A log file of a task moves to `SERVICE/TASK/` when the shim rotates it out, or when the container is removed.
//! [`KeptLogs::compress_and_expire`] does the rest.
//!
//! The modification time of a file is that of its last line. An empty file named `removed` has the time of
//! the newest line that is gone: that of a service for lack of space, and that at the top for its age. Nothing else is
//! stored, so a crash leaves nothing to repair.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use skep_tree::{DiskUsage, Supply, Threshold};

use crate::log_files::{COMPRESSED, existing};
use crate::spec::valid_id;

const REMOVED: &str = "removed";
/// What the name of a compressed file has until it is complete.
const PARTIAL: &str = ".partial";
/// Each file counts as this part of the limit at least. That bounds the inodes, and the time for a list.
const MAX_FILES: u64 = 20_000;
/// A reader needs a window of this many bits for each task. Lines of a log repeat within it.
const WINDOW_BITS: u32 = 18;
/// Expired files are removed after this time, also if more files wait for compression.
const COMPRESSION_TIME: Duration = Duration::from_secs(20);

/// How long a node keeps logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogRetention {
    /// The age at which lines are removed.
    pub age: Duration,
    /// The share of the disk for all services together, in percent.
    pub percent: u8,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self { age: Duration::from_secs(14 * 86_400), percent: 5 }
    }
}

impl LogRetention {
    /// The bytes for all logs, which now have `bytes` in `files`. On a disk that fills up, they leave as many bytes and
    /// inodes free as they take, besides the node's reserve. So they are gone when only the reserve is left.
    fn limit(self, disk: &DiskUsage, bytes: u64, files: u64) -> u64 {
        let half_of_spare = |supply: Supply, reserve: Threshold, own: u64| {
            supply.free.saturating_add(own).saturating_sub(reserve.of(supply)) / 2
        };
        let share = disk.bytes.total / 100 * u64::from(self.percent);
        let limit = share.min(half_of_spare(disk.bytes, Threshold::RESERVE_BYTES, bytes));
        let most_files = half_of_spare(disk.inodes, Threshold::RESERVE_INODES, files);
        if disk.inodes.total == 0 || files <= most_files { limit } else { limit.min(bytes / files * most_files) }
    }
}

/// The kept logs of a node. Created by [`crate::Runtime::kept_logs`]. All methods that return a result block.
#[derive(Debug, Clone)]
pub struct KeptLogs(pub(crate) PathBuf);

/// A file below the directory of a service.
#[derive(Debug, PartialEq, Eq)]
struct KeptFile {
    modified: SystemTime,
    path: PathBuf,
    bytes: u64,
}

/// Why a file is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Age,
    Space,
}

/// The kept files of a task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptTask {
    /// The time of their last line, within [`KeptLogs::CLOCK_TOLERANCE`].
    pub last_line: SystemTime,
    /// The id of the task.
    pub id: String,
    /// Where they are.
    pub directory: PathBuf,
}

/// The files in the directory of each service, the oldest first.
type Services = BTreeMap<PathBuf, VecDeque<KeptFile>>;

impl KeptLogs {
    /// The modification time of a file comes from a coarser clock, so its last line may be later by this much.
    pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

    /// The directory for a task's files. `None`: an id is not valid.
    pub fn of_task(&self, service_id: &str, task_id: &str) -> Option<PathBuf> {
        (valid_id(service_id) && valid_id(task_id)).then(|| self.0.join(service_id).join(task_id))
    }

    /// The tasks of a service that have files, in the order of their last lines.
    pub fn tasks(&self, service_id: &str) -> io::Result<Vec<KeptTask>> {
        let mut tasks = Vec::new();
        for service in self.of_service(service_id)? {
            for directory in directories(&service)? {
                let id = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let last_line = files_in(&directory)?.iter().map(|file| file.modified).max();
                tasks.extend(last_line.map(|last_line| KeptTask { last_line, id, directory }));
            }
        }
        tasks.sort_unstable();
        Ok(tasks)
    }

    /// Lines of the service up to this time may have been removed. `None`: no line was.
    pub fn removed_until(&self, service_id: &str) -> io::Result<Option<SystemTime>> {
        let marked = self.of_service(service_id)?;
        Ok(marked.iter().chain([&self.0]).filter_map(|directory| modified(&directory.join(REMOVED))).max())
    }

    /// Records that lines of a task could not be moved to its directory.
    pub(crate) fn mark_lost(directory: &Path) -> io::Result<()> {
        let service = directory.parent().unwrap_or(directory);
        fs::create_dir_all(service)?;
        mark_removed(service, SystemTime::now())
    }

    /// 1865e963 named the directory `SERVICE.STACK` in a restricted stack, so a service can have two.
    fn of_service(&self, service_id: &str) -> io::Result<Vec<PathBuf>> {
        let mut found = directories(&self.0)?;
        found.retain(|directory| directory.file_prefix().is_some_and(|name| name == service_id));
        Ok(found)
    }

    /// Compresses new files, and removes the expired ones. Returns early once `is_cancelled`.
    pub fn compress_and_expire(&self, retention: LogRetention, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut services = Services::new();
        for service in directories(&self.0)? {
            // A directory that can't be read must not keep the others from expiring.
            let tasks = directories(&service).unwrap_or_default();
            let mut files: Vec<_> = tasks.iter().flat_map(|task| files_in(task)).flatten().collect();
            files.sort_by(|a, b| (a.modified, &a.path).cmp(&(b.modified, &b.path)));
            services.insert(service, files.into());
        }
        if services.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + COMPRESSION_TIME;
        let mut plain: Vec<_> = services.values_mut().flatten().filter(|file| file.is_plain()).collect();
        // A flood must not keep the files of others waiting.
        plain.sort_by_key(|file| file.bytes);
        for file in plain.into_iter().take_while(|_| Instant::now() < deadline && !is_cancelled()) {
            // On a full disk, the file stays as it is and counts with its whole size.
            if let Err(error) = file.compress(is_cancelled) {
                tracing::debug!(file = %file.path.display(), %error, "a log file is not compressed now");
            }
        }
        if is_cancelled() { Ok(()) } else { self.expire(retention, services) }
    }

    /// Goes on after an error, and returns the first one.
    fn expire(&self, retention: LogRetention, mut services: Services) -> io::Result<()> {
        let files = || services.values().flatten();
        let (bytes, count) = (files().map(|file| file.bytes).sum::<u64>(), files().count() as u64);
        let limit = retention.limit(&DiskUsage::of(&self.0)?, bytes, count);
        let oldest = SystemTime::now().checked_sub(retention.age).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut result = Ok(());
        for (service, file, expiry) in expired(&mut services, oldest, limit) {
            let mark = || mark_removed(if expiry == Expiry::Age { &self.0 } else { &service }, file.modified);
            // The mark comes first, so that readers learn of the removal. A full disk needs the space for it.
            let marked = mark();
            let removed = existing(fs::remove_file(&file.path));
            // Fails unless that was the last file of the task.
            let _ = file.path.parent().map(fs::remove_dir);
            result = result.and(removed).and(marked.or_else(|_| mark()));
        }
        for service in services.iter().filter(|(_, files)| files.is_empty()).map(|(service, _)| service) {
            if let Some(time) = modified(&service.join(REMOVED)).filter(|time| *time < oldest) {
                result = result.and(mark_removed(&self.0, time).and_then(|()| fs::remove_file(service.join(REMOVED))));
            }
            let _ = fs::remove_dir(service);
        }
        result
    }
}

impl KeptFile {
    fn is_plain(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == "log")
    }

    /// Replaces the file by a compressed one with the same modification time.
    fn compress(&mut self, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let [whole, partial] = [COMPRESSED, PARTIAL].map(|suffix| self.path.with_added_extension(&suffix[1..]));
        let write = || {
            let mut plain = File::open(&self.path)?;
            let file = File::options().write(true).create(true).truncate(true).mode(0o640).open(&partial)?;
            let mut encoder = zstd::Encoder::new(file, zstd::DEFAULT_COMPRESSION_LEVEL)?;
            encoder.window_log(WINDOW_BITS)?;
            encoder.include_checksum(true)?;
            while io::copy(&mut (&mut plain).take(1 << 20), &mut encoder)? > 0 {
                if is_cancelled() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
            }
            let file = encoder.finish()?;
            file.set_modified(self.modified)?;
            file.sync_all()?;
            fs::rename(&partial, &whole)?;
            file.metadata()
        };
        let written = write().inspect_err(|_| drop(fs::remove_file(&partial)))?;
        existing(fs::remove_file(&self.path))?;
        (self.path, self.bytes) = (whole, written.blocks() * 512);
        Ok(())
    }
}

/// Takes the files that have to be removed out of `services`. The largest service loses files first, so that a
/// flood of lines does not displace the logs of others. Pure.
fn expired(services: &mut Services, oldest: SystemTime, limit: u64) -> Vec<(PathBuf, KeptFile, Expiry)> {
    let cost = |file: &KeptFile| file.bytes.max(limit / MAX_FILES).max(1);
    let (mut found, mut sizes) = (Vec::new(), BinaryHeap::new());
    for (service, files) in services.iter_mut() {
        let old = files.partition_point(|file| file.modified < oldest);
        found.extend(files.drain(..old).map(|file| (service.clone(), file, Expiry::Age)));
        sizes.push((files.iter().map(cost).sum::<u64>(), service.clone()));
    }
    let mut total: u64 = sizes.iter().map(|(size, _)| size).sum();
    while total > limit
        && let Some((size, service)) = sizes.pop()
        && let Some(file) = services.get_mut(&service).and_then(VecDeque::pop_front)
    {
        total -= cost(&file);
        sizes.push((size - cost(&file), service.clone()));
        found.push((service, file, Expiry::Space));
    }
    found
}

/// An administrator may have put files beside them.
fn directories(parent: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = existing(fs::read_dir(parent))?.into_iter().flatten().flatten();
    Ok(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect())
}

fn files_in(directory: &Path) -> io::Result<Vec<KeptFile>> {
    let mut files = Vec::new();
    for entry in existing(fs::read_dir(directory))?.into_iter().flatten() {
        let path = entry?.path();
        if let Some(found) = existing(fs::metadata(&path))? {
            files.push(KeptFile { modified: found.modified()?, path, bytes: found.blocks() * 512 });
        }
    }
    Ok(files)
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|found| found.modified()).ok()
}

fn mark_removed(directory: &Path, time: SystemTime) -> io::Result<()> {
    let path = directory.join(REMOVED);
    if modified(&path) < Some(time) { File::create(path)?.set_modified(time) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
