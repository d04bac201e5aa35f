//! The logs that a node keeps of its services, also when their tasks are gone.
//!
//! A log file of a task moves to `SERVICE/TASK/` when the shim rotates it out, or when the container is removed.
//! [`KeptLogs::tidy`] compresses it, and removes it when [`expired`] says so. The modification time of a file is that of
//! its last line. So is that of an empty file named `removed`, for the newest file that was removed: of the service
//! for lack of space, and at the top for its age. Nothing else is stored, so a crash leaves nothing to repair.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::log_files::{COMPRESSED, existing};
use crate::spec::valid_id;

const REMOVED: &str = "removed";
/// What the name of a compressed file has until it is complete.
const PARTIAL: &str = ".partial";
/// Each file counts as this part of the limit at least. That bounds the inodes, and the time for a list.
const MAX_FILES: u64 = 20_000;
/// A reader needs a window of this many bits for each task. Lines of a log repeat within it.
const WINDOW_BITS: u32 = 18;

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
    /// The bytes for all logs. On a disk that fills up, they leave as much space free as they take.
    fn limit(self, total: u64, free: u64, kept: u64) -> u64 {
        (total / 100 * u64::from(self.percent)).min(free.saturating_add(kept) / 2)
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

impl KeptLogs {
    /// The directory of a task's files. `None`: an id is not valid.
    pub fn of_task(&self, service_id: &str, task_id: &str) -> Option<PathBuf> {
        (valid_id(service_id) && valid_id(task_id)).then(|| self.0.join(service_id).join(task_id))
    }

    /// The ids of the tasks that have files, in the order of their last lines.
    pub fn tasks(&self, service_id: &str) -> io::Result<Vec<String>> {
        let mut tasks = Vec::new();
        let directories = if valid_id(service_id) { entries(&self.0.join(service_id))? } else { Vec::new() };
        for directory in directories.iter().filter(|path| !path.ends_with(REMOVED)) {
            let id = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
            tasks.extend(files_of_task(directory)?.iter().map(|file| file.modified).max().map(|last| (last, id)));
        }
        tasks.sort_unstable();
        Ok(tasks.into_iter().map(|(_, id)| id).collect())
    }

    /// Lines of the service up to this time may have been removed. `None`: no line was.
    pub fn removed_until(&self, service_id: &str) -> Option<SystemTime> {
        let of_service = valid_id(service_id).then(|| modified(&self.0.join(service_id).join(REMOVED))).flatten();
        of_service.max(modified(&self.0.join(REMOVED)))
    }

    /// Compresses the new files, and removes the expired ones. Returns early once `is_cancelled`.
    pub fn tidy(&self, retention: LogRetention, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut services = BTreeMap::new();
        for service in entries(&self.0)?.into_iter().filter(|path| !path.ends_with(REMOVED)) {
            let mut files = Vec::new();
            for task in entries(&service)?.iter().filter(|path| !path.ends_with(REMOVED)) {
                files.extend(files_of_task(task)?);
            }
            files.sort_by(|a, b| (a.modified, &a.path).cmp(&(b.modified, &b.path)));
            for file in files.iter_mut().filter(|file| file.path.extension().is_some_and(|it| it == "log")) {
                // On a full disk, the file stays as it is and counts with its whole size.
                if let Err(error) = file.compress(is_cancelled) {
                    tracing::debug!(file = %file.path.display(), %error, "a log file is not compressed now");
                }
                if is_cancelled() {
                    return Ok(());
                }
            }
            services.insert(service, VecDeque::from(files));
        }
        if services.is_empty() {
            return Ok(());
        }
        let disk = rustix::fs::statvfs(&self.0)?;
        let kept = services.values().flatten().map(|file| file.bytes).sum();
        let limit = retention.limit(disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize, kept);
        let oldest = SystemTime::now().checked_sub(retention.age).unwrap_or(SystemTime::UNIX_EPOCH);
        for (service, file, expiry) in expired(&mut services, oldest, limit) {
            let directory = if expiry == Expiry::Age { &self.0 } else { &service };
            // The mark comes first, so that no line is missing in silence. A full disk needs the space for it.
            let marked = mark_removed(directory, file.modified);
            existing(fs::remove_file(&file.path))?;
            // Fails unless that was the last file of the task.
            let _ = file.path.parent().map(fs::remove_dir);
            marked.or_else(|_| mark_removed(directory, file.modified))?;
        }
        for service in services.iter().filter(|(_, files)| files.is_empty()).map(|(service, _)| service) {
            if let Some(time) = modified(&service.join(REMOVED)).filter(|time| *time < oldest) {
                mark_removed(&self.0, time)?;
                fs::remove_file(service.join(REMOVED))?;
            }
            let _ = fs::remove_dir(service);
        }
        Ok(())
    }
}

impl KeptFile {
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
            let mut file = encoder.finish()?;
            file.flush()?;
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

/// Takes the files that have to be removed out of `services`, whose lists start with the oldest file. The largest
/// service loses files first, so that a flood of lines does not displace the logs of the others. Pure.
fn expired<K: Ord + Clone>(
    services: &mut BTreeMap<K, VecDeque<KeptFile>>,
    oldest: SystemTime,
    limit: u64,
) -> Vec<(K, KeptFile, Expiry)> {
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

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    existing(fs::read_dir(directory))?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

fn files_of_task(directory: &Path) -> io::Result<Vec<KeptFile>> {
    let mut files = Vec::new();
    // An administrator may have put a file beside the directories.
    for path in if directory.is_dir() { entries(directory)? } else { Vec::new() } {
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
