//! Checks the disk of the data directory, and those of volumes on other file systems.
//!
//! A call to a disk that hangs never returns and can't be interrupted. So each measurement has a thread of its own, and
//! a disk gets no further one while the last has not returned. A measurement writes nothing.
//!
//! While the data directory is short of bytes or inodes, its fault also names the [`consumers`].

mod consumers;
mod level;
mod scan;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use rustix::fs::{Mode, OFlags, StatVfsMountFlags};
use rustix::io::Errno;
use skep_engine::{Engine, VolumePlace, Volumes};
use skep_proto::v1::{DiskFault, DiskState};
use skep_tree::DiskUsage;
use tokio::task::{JoinHandle, spawn_blocking};

use consumers::Unit;
use scan::Scanner;

/// How long a round waits for a measurement.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// A disk does not answer if a measurement outlasts this many rounds: at least 7 s, which a disk that is only busy does
/// not need.
const STALLED_AFTER: u8 = 4;
/// The most volumes that are measured in a round.
const MAX_VOLUMES: usize = 32;
/// The name of a directory that does not exist.
const ABSENT: &str = ".skep-disk-probe";

/// The disks of this node.
pub(super) struct Disks {
    /// A file in the data directory.
    probe_file: PathBuf,
    data: WatchedDisk,
    scanner: Scanner,
    /// The volumes that containers have, by name.
    volumes: BTreeMap<String, WatchedVolume>,
}

struct WatchedVolume {
    place: VolumePlace,
    disk: WatchedDisk,
}

#[derive(Default)]
struct WatchedDisk {
    /// The measurement that has not returned yet, and the number of rounds that have waited for it.
    pending: Option<JoinHandle<Result<Measurement, Errno>>>,
    late_rounds: u8,
    /// The device number of the last measurement.
    device: Option<u64>,
    fault: Option<DiskFault>,
}

struct Measurement {
    device: u64,
    /// `None`: the usage is of no interest.
    usage: Option<DiskUsage>,
}

impl Disks {
    pub(super) fn new(probe_file: PathBuf) -> Self {
        Self { probe_file, data: WatchedDisk::default(), scanner: Scanner::default(), volumes: BTreeMap::new() }
    }

    /// Makes one round, and returns the faults.
    pub(super) async fn check(&mut self, engine: &Engine) -> Vec<DiskFault> {
        let file = self.probe_file.clone();
        self.data.check("", move || measure_data(&file)).await;
        if let Some(data_device) = self.data.device {
            self.follow(engine.volumes());
            let is_due = |(_, volume): &(&String, &mut WatchedVolume)| {
                volume.place.is_mounted_on_demand || volume.disk.device != Some(data_device)
            };
            let mut checks = Vec::new();
            for (name, volume) in self.volumes.iter_mut().filter(is_due).take(MAX_VOLUMES) {
                let place = volume.place.clone();
                checks.push(volume.disk.check(name, move || measure_volume(&place, data_device)));
            }
            join_all(checks).await;
        }
        let mut of_data = self.data.fault.clone();
        let consumers = self.scanner.poll(engine, of_data.as_ref().and_then(Unit::under_pressure)).await;
        if let Some(fault) = &mut of_data {
            fault.consumers = consumers;
        }
        let of_volumes = self.volumes.values().filter_map(|volume| volume.disk.fault.clone()).take(MAX_VOLUMES);
        of_data.into_iter().chain(of_volumes).collect()
    }

    /// Whether all disks answer in time and take writes.
    pub(super) fn is_healthy(&self) -> bool {
        let mut disks = self.volumes.values().map(|volume| &volume.disk).chain([&self.data]);
        disks.all(|disk| {
            disk.pending.is_none() && disk.fault.as_ref().is_none_or(|fault| fault.state() == DiskState::Low)
        })
    }

    /// Watches the volumes that containers have now.
    fn follow(&mut self, volumes: &Volumes) {
        let Some(used) = volumes.try_list_used() else { return };
        self.volumes.retain(|name, volume| used.contains_key(name) || volume.disk.pending.is_some());
        for (name, place) in used {
            self.volumes.entry(name).or_insert(WatchedVolume { place, disk: WatchedDisk::default() });
        }
    }
}

impl WatchedDisk {
    /// Starts a measurement unless one is pending, and waits a moment for it. `volume` is empty for the data directory.
    async fn check(&mut self, volume: &str, measure: impl FnOnce() -> Result<Measurement, Errno> + Send + 'static) {
        let fault =
            |state: DiskState| DiskFault { volume: volume.to_owned(), state: state.into(), ..DiskFault::default() };
        let pending = self.pending.get_or_insert_with(|| spawn_blocking(measure));
        let Ok(result) = tokio::time::timeout(ANSWER_TIMEOUT, pending).await else {
            self.late_rounds = self.late_rounds.saturating_add(1);
            if self.late_rounds >= STALLED_AFTER {
                self.fault = Some(fault(DiskState::Stalled));
            }
            return;
        };
        self.pending = None;
        let was_late = std::mem::take(&mut self.late_rounds) > 0;
        match result {
            // Only a prompt answer shows that the disk works again.
            _ if was_late && self.fault.as_ref().is_some_and(|fault| fault.state() == DiskState::Stalled) => {}
            Ok(Ok(Measurement { device, usage })) => {
                self.device = Some(device);
                self.fault = usage.and_then(|usage| level::judge(volume, &usage, self.fault.as_ref()));
            }
            Ok(Err(errno)) if is_failure(errno) => {
                self.fault = Some(DiskFault { error: errno.to_string(), ..fault(DiskState::Failed) });
            }
            // The directory is missing, or the daemon lacks a resource. That says nothing about the disk.
            Ok(Err(_)) | Err(_) => self.fault = None,
        }
    }
}

/// Whether an error comes from a broken disk, file system or file server.
fn is_failure(errno: Errno) -> bool {
    [Errno::IO, Errno::ROFS, Errno::UCLEAN, Errno::STALE, Errno::NOTCONN, Errno::HOSTDOWN, Errno::TIMEDOUT]
        .contains(&errno)
}

fn measure_data(probe_file: &Path) -> Result<Measurement, Errno> {
    let directory = probe_file.parent().ok_or(Errno::NOENT)?;
    for probed in [read_from_device(probe_file), begin_write(directory)] {
        // Some file systems can't read past their cache.
        probed.or_else(|errno| if is_failure(errno) { Err(errno) } else { Ok(()) })?;
    }
    Ok(Measurement { device: rustix::fs::stat(directory)?.st_dev, usage: usage(directory)? })
}

fn measure_volume(place: &VolumePlace, data_device: u64) -> Result<Measurement, Errno> {
    let device = rustix::fs::stat(&place.path)?.st_dev;
    if device == data_device {
        return Ok(Measurement { device, usage: None });
    }
    match begin_write(&place.path) {
        Err(errno) if is_write_failure(errno, place) => Err(errno),
        _ => Ok(Measurement { device, usage: usage(&place.path)? }),
    }
}

/// btrfs turns read-only after an error. A file system that the user chose may be read-only on purpose.
fn is_write_failure(errno: Errno, place: &VolumePlace) -> bool {
    is_failure(errno) && (errno != Errno::ROFS || place.is_managed)
}

/// Reads a block past the page cache, which would answer for a device that is gone.
fn read_from_device(file: &Path) -> Result<(), Errno> {
    #[repr(align(4096))]
    struct AlignedBlock([u8; 4096]);

    let file = rustix::fs::open(file, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
    let mut block = AlignedBlock([0; 4096]);
    rustix::io::read(&file, &mut block.0[..]).map(drop)
}

/// Begins a change that does nothing. The kernel asks for write access before it looks up the name: so this waits while
/// the file system is frozen, and fails if that is read-only.
fn begin_write(directory: &Path) -> Result<(), Errno> {
    rustix::fs::rmdir(directory.join(ABSENT)).or_else(|errno| if errno == Errno::NOENT { Ok(()) } else { Err(errno) })
}

/// `None`: the file system is mounted read-only, so it needs no free space.
fn usage(path: &Path) -> Result<Option<DiskUsage>, Errno> {
    let found = rustix::fs::statvfs(path)?;
    Ok((!found.f_flag.contains(StatVfsMountFlags::RDONLY)).then(|| DiskUsage::from(&found)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> Result<Measurement, Errno> {
        Ok(Measurement { device: 1, usage: None })
    }

    fn place(path: &Path, is_managed: bool) -> VolumePlace {
        VolumePlace { path: path.to_owned(), is_mounted_on_demand: false, is_managed }
    }

    fn state(disk: &WatchedDisk) -> Option<DiskState> {
        disk.fault.as_ref().map(DiskFault::state)
    }

    #[tokio::test]
    async fn a_disk_is_stalled_from_the_fourth_round_until_a_prompt_answer() {
        let (mut disk, (release, released)) = (WatchedDisk::default(), std::sync::mpsc::channel::<()>());
        disk.check("", move || released.recv().map_err(|_| Errno::IO).and_then(|()| healthy())).await;
        disk.check("", healthy).await;
        disk.check("", healthy).await;
        assert_eq!(state(&disk), None);
        disk.check("", healthy).await;
        assert_eq!(state(&disk), Some(DiskState::Stalled));
        assert!(release.send(()).is_ok());
        disk.check("", healthy).await;
        assert_eq!(state(&disk), Some(DiskState::Stalled), "the late answer");
        disk.check("", healthy).await;
        assert_eq!(state(&disk), None);
    }

    #[tokio::test]
    async fn only_errors_of_the_disk_are_faults() {
        for (errno, expected) in [(Errno::IO, Some(DiskState::Failed)), (Errno::MFILE, None)] {
            let mut disk = WatchedDisk::default();
            disk.check("", move || Err(errno)).await;
            assert_eq!(state(&disk), expected, "{errno}");
        }
    }

    #[test]
    fn a_refused_write_is_a_failure_unless_the_disk_is_full_or_read_only_on_purpose() {
        for (errno, is_managed, expected) in [
            (Errno::ROFS, true, true),
            (Errno::ROFS, false, false),
            (Errno::IO, false, true),
            (Errno::NOSPC, true, false),
            (Errno::ACCESS, false, false),
        ] {
            assert_eq!(is_write_failure(errno, &place(Path::new("/"), is_managed)), expected, "{errno} {is_managed}");
        }
    }

    #[test]
    fn a_measurement_leaves_nothing_behind() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("id");
        std::fs::write(&file, "id")?;
        let data = measure_data(&file)?;
        let volume = place(directory.path(), true);
        assert!(data.usage.is_some() && measure_volume(&volume, data.device)?.usage.is_none());
        assert!(measure_volume(&volume, data.device + 1)?.usage.is_some());
        assert_eq!(std::fs::read_dir(directory.path())?.count(), 1);
        Ok(())
    }
}
