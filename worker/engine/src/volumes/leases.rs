//! The leases of volumes whose standby takes over by itself. The worker decides; the fence of each container enforces.
//!
//! The record of a volume has the epoch, and a file in memory has the deadline. So a lease outlives the daemon, and has
//! ended after a boot.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use skep_lifecycle::standby::{LEASE, LeaseChange};
use skep_runtime::Fence;

use super::Volumes;
use crate::error::{Error, Result};

/// Its lock is never held during a call to the disk, so a slow disk delays no renewal.
#[derive(Debug)]
pub(super) struct Leases {
    directory: PathBuf,
    /// The stored epoch and the deadline, by volume.
    known: Mutex<BTreeMap<String, (i64, Duration)>>,
}

impl Leases {
    /// `epochs`: those in the records of all volumes.
    pub(super) fn open<'a>(run_dir: &Path, epochs: impl Iterator<Item = (&'a String, i64)>) -> io::Result<Self> {
        let leases = Self { directory: run_dir.join("leases"), known: Mutex::default() };
        for (name, epoch) in epochs {
            let stored = Fence::read(&leases.directory.join(name))?;
            if epoch != 0 || stored.is_some() {
                // Without a deadline, a change of the epoch was interrupted.
                let deadline = stored.unwrap_or_default();
                leases.set(name, if deadline > Fence::now() + LEASE { 0 } else { epoch }, deadline)?;
            }
        }
        Ok(leases)
    }

    fn set(&self, name: &str, epoch: i64, deadline: Duration) -> io::Result<()> {
        let mut known = self.known.lock();
        std::fs::create_dir_all(&self.directory)?;
        Fence::write(&self.directory.join(name), deadline)?;
        known.insert(name.to_owned(), (epoch, deadline));
        Ok(())
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        let mut known = self.known.lock();
        if known.contains_key(name) {
            std::fs::remove_file(self.directory.join(name))?;
            known.remove(name);
        }
        Ok(())
    }
}

impl Volumes {
    /// The volumes that have a deadline, each with the epoch that it obeys; 0 while that changes.
    pub fn lease_epochs(&self) -> BTreeMap<String, i64> {
        self.0.leases.known.lock().iter().map(|(name, (epoch, _))| (name.clone(), *epoch)).collect()
    }

    /// Applies a change of the epoch in memory: once before [`Volumes::store_lease_epoch`], and once after it. The
    /// former deadline ends with the first call, so a slow or full disk stops no container.
    ///
    /// # Errors
    /// The file in memory can't be written.
    pub fn change_lease(&self, name: &str, change: LeaseChange, is_stored: bool) -> io::Result<()> {
        let leases = &self.0.leases;
        match (change, is_stored) {
            (LeaseChange::Keep, _) => Ok(()),
            (LeaseChange::Begin(_, Duration::ZERO), false) => leases.set(name, 0, Duration::ZERO),
            (_, false) => leases.set(name, 0, Duration::MAX),
            (LeaseChange::Begin(epoch, time), true) => leases.set(name, epoch, Fence::now() + time),
            (LeaseChange::Lift, true) => leases.remove(name),
        }
    }

    /// Stores the epoch that a change leads to. Blocks.
    ///
    /// # Errors
    /// The record can't be written, or a missing volume is to get an epoch.
    pub fn store_lease_epoch(&self, name: &str, change: LeaseChange) -> Result<()> {
        match change {
            LeaseChange::Begin(epoch, _) => self.change(name, |volume| volume.lease_epoch = epoch),
            LeaseChange::Lift if self.find(name).is_ok() => self.change(name, |volume| volume.lease_epoch = 0),
            LeaseChange::Lift | LeaseChange::Keep => Ok(()),
        }
    }

    /// Whether all containers with these volumes end within a lease, also after a boot. Only then may this node ask for
    /// one of this epoch.
    pub fn obeys_epoch(&self, names: &[String], epoch: i64) -> bool {
        let known = self.0.leases.known.lock();
        names.iter().all(|name| known.get(name).is_some_and(|(own, _)| *own == epoch))
    }

    /// Applies a grant. `asked`: a moment of [`Fence::now`] before its request.
    ///
    /// # Errors
    /// The file in memory can't be written.
    pub fn extend_leases(&self, names: &[String], epoch: i64, asked: Duration) -> io::Result<()> {
        let leases = &self.0.leases;
        for (name, (own, deadline)) in leases.known.lock().iter_mut() {
            if *own == epoch && names.contains(name) {
                Fence::write(&leases.directory.join(name), asked + LEASE)?;
                *deadline = asked + LEASE;
            }
        }
        Ok(())
    }

    /// The fence of a container with these volumes. Each volume in a subvolume may get an epoch while it runs. Blocks.
    pub(crate) fn fence_for(&self, names: impl Iterator<Item = String>) -> Option<Fence> {
        let names = names.filter(|name| self.subvolume_of(name).is_some());
        let files: Vec<PathBuf> = names.map(|name| self.0.leases.directory.join(name)).collect();
        (!files.is_empty()).then_some(Fence { files, horizon: LEASE })
    }

    pub(super) fn require_lease(&self, name: &str) -> Result<()> {
        if self.0.leases.known.lock().get(name).is_none_or(|(_, deadline)| *deadline > Fence::now()) {
            return Ok(());
        }
        let hint = "the standby may have taken over; check the connection to the standby node or a manager";
        Err(Error::conflict(
            format!("volume {name} can't be used until its standby confirms that this node is the primary"),
            hint,
        ))
    }
}
