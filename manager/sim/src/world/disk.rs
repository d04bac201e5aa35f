//! The images and volumes of a machine. Models `worker/engine/src/volumes/`.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;

use skep_lifecycle::moves::{Incoming, LocalCopies, former_name};
use skep_lifecycle::volume::{VolumeUse, admits, first_data_version, may_create, next_data_version};
use skep_proto::time::UnixTime;
use skep_proto::v1::{DataVersion, MissingImage, MovedVolume, NodeVolumes, VolumeClaim, VolumeFacts};

use super::standby::StoredStandby;
use crate::script::Behaviour;

/// The number of writes to a volume, by process id. A process writes when it starts, and when it is stopped.
pub(crate) type Content = BTreeMap<usize, u32>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    pub(super) serial_number: u64,
    pub(crate) is_full: bool,
    /// It can be neither read nor written.
    pub(crate) has_failed: bool,
    pub(crate) lacks_btrfs: bool,
    pub(super) free_bytes: Option<u64>,
    pub(crate) volumes: BTreeMap<String, VolumeCopy>,
    /// The volumes that no container may mount until their move has ended.
    pub(super) frozen: BTreeSet<String>,
    /// The copies that moves to this machine have made so far.
    pub(super) incoming: BTreeMap<String, VolumeCopy>,
    /// By name: the move whose last pass is on the disk.
    pub(super) completed: BTreeMap<String, String>,
    /// The names of those whose moves have failed. Like retained copies, they do not expire in the model.
    pub(super) incomplete: BTreeSet<String>,
    /// The copies that moves from this machine have left behind.
    pub(crate) retained: BTreeMap<String, VolumeCopy>,
    /// By the id of the copy.
    pub(super) standbys: BTreeMap<String, StoredStandby>,
    /// The anonymous volumes of ended processes, each with the name of its service.
    pub(super) left: BTreeMap<String, String>,
    /// When the download of each image ends, or has ended.
    pub(crate) images: BTreeMap<String, UnixTime>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct VolumeCopy {
    pub(crate) content: Content,
    pub(super) data_version: Option<DataVersion>,
    /// Empty: it is a plain directory.
    pub(crate) subvolume: String,
    /// The epoch, and the deadline in true time.
    pub(crate) lease: Option<(i64, UnixTime)>,
    /// The last moment at which it was written, copied, or installed, in true time. Only checkers read this.
    pub(crate) current_at: UnixTime,
    created: UnixTime,
    changed: UnixTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("no such image")]
    NoImage,
    #[error("the disk is full")]
    Full,
    #[error("input/output error")]
    Io,
    #[error("the volume is missing")]
    NoVolume,
    #[error("the volume has other or older data")]
    OtherData,
    #[error("the volume is in use")]
    InUse,
    #[error("it has a volume of its own with this name")]
    NameTaken,
    #[error("the connection to the source failed")]
    Connection,
}

impl Disk {
    pub(crate) fn is_writable(&self) -> bool {
        !self.is_full && !self.has_failed
    }

    pub(super) fn require_working(&self) -> Result<(), Error> {
        if self.has_failed { Err(Error::Io) } else { Ok(()) }
    }

    /// Starts the download of an image, unless that has happened.
    pub(super) fn fetch(&mut self, image: &str, now: UnixTime) -> Poll<Result<(), Error>> {
        self.require_working()?;
        let program = Behaviour::of(image).unwrap_or_default();
        match self.images.get(image) {
            Some(arrival) if *arrival > now => Poll::Pending,
            Some(_) if program == Behaviour::Missing => Poll::Ready(Err(Error::NoImage)),
            Some(_) => Poll::Ready(Ok(())),
            None if self.is_full => Poll::Ready(Err(Error::Full)),
            None => {
                self.images.insert(image.into(), now + program.download_time());
                Poll::Pending
            }
        }
    }

    /// `None`: the machine has the image.
    pub(super) fn missing_image(&self, image: &str, now: UnixTime) -> Option<MissingImage> {
        let has_arrived = self.images.get(image).is_some_and(|arrival| *arrival <= now);
        let error = match has_arrived {
            true => (Behaviour::of(image) == Some(Behaviour::Missing)).then(|| Error::NoImage.to_string())?,
            false => String::new(),
        };
        Some(MissingImage { name: image.to_owned(), error })
    }

    /// Creates a missing volume, unless the managers expect data in it.
    pub(super) fn mount(&mut self, name: &str, claims: &[VolumeClaim], now: UnixTime) -> Poll<Result<(), Error>> {
        self.require_working()?;
        if self.frozen.contains(name) || self.lacks_lease(name, now) {
            return Poll::Pending;
        }
        let claim = claims.iter().find(|claim| claim.name == name).cloned().unwrap_or_default();
        if !self.volumes.contains_key(name) && (self.incoming.contains_key(name) || !may_create(&claim, false)) {
            return Poll::Ready(Err(Error::NoVolume));
        }
        let identity = self.new_identity(now);
        let empty =
            VolumeCopy { created: now, data_version: Some(first_data_version(identity)), ..VolumeCopy::default() };
        let volume = self.volumes.entry(name.into()).or_insert(empty);
        if !admits(&claim, volume.data_version) {
            return Poll::Ready(Err(Error::OtherData));
        }
        volume.data_version = next_data_version(&claim, volume.data_version, VolumeUse::StartOrEnd, identity);
        Poll::Ready(Ok(()))
    }

    /// Brings the data versions in line with the claims. `closed`: the volume of a process that has just ended.
    pub(super) fn advance_data_versions(&mut self, claims: &[VolumeClaim], closed: Option<&str>, now: UnixTime) {
        let identity = self.new_identity(now);
        for claim in claims {
            if let Some(volume) = self.volumes.get_mut(&claim.name) {
                let used = if closed == Some(&claim.name) { VolumeUse::StartOrEnd } else { VolumeUse::Idle };
                volume.data_version = next_data_version(claim, volume.data_version, used, identity);
            }
        }
    }

    pub(crate) fn lacks_lease(&self, name: &str, now: UnixTime) -> bool {
        self.volumes.get(name).and_then(|volume| volume.lease).is_some_and(|(_, deadline)| deadline <= now)
    }

    pub(super) fn is_in_subvolume(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|volume| !volume.subvolume.is_empty())
    }

    /// When the snapshot in a standby copy was taken, in true time. `None`: the copy is not complete.
    pub(crate) fn snapshot_time(&self, standby_id: &str) -> Option<UnixTime> {
        self.standbys.get(standby_id)?.taken
    }

    /// The copy of a volume in a standby copy.
    pub(crate) fn standby_copy(&self, standby_id: &str, name: &str) -> Option<&VolumeCopy> {
        self.standbys.get(standby_id)?.volumes.get(name)
    }

    /// All complete copies with this name, also renamed ones.
    pub(crate) fn copies_of(&self, name: &str) -> impl Iterator<Item = &VolumeCopy> {
        let is_own = move |other: &String| other == name || other.starts_with(&format!("{name}-former-"));
        let of_standbys = self.standbys.values().flat_map(|stored| &stored.volumes);
        let all = self.volumes.iter().chain(&self.retained).chain(of_standbys);
        all.filter(move |(other, _)| is_own(other)).map(|(_, copy)| copy)
    }

    pub(super) fn local_copies(&self, volume: &MovedVolume, move_id: &str) -> LocalCopies {
        let name = &volume.name;
        let incoming =
            match (self.completed.get(name).is_some_and(|id| id == move_id), self.incoming.contains_key(name)) {
                (false, _) => Incoming::Incomplete,
                (true, true) => Incoming::Complete,
                (true, false) => Incoming::Installed,
            };
        LocalCopies {
            volume: self.volumes.get(name).map(|own| own.subvolume.clone()),
            has_retained: self.retained.contains_key(name),
            has_former: former_name(volume).is_some_and(|former| self.volumes.contains_key(former)),
            incoming,
        }
    }

    /// Gives a volume another name, or else its retained copy.
    pub(super) fn displace(&mut self, name: &str) {
        let Some(former) = self.volumes.remove(name).or_else(|| self.retained.remove(name)) else { return };
        let mut names = (1..).map(|number| format!("{name}-former-{number}"));
        let free = names.find(|other| !self.volumes.contains_key(other)).unwrap_or_default();
        self.volumes.insert(free, VolumeCopy { lease: None, ..former });
    }

    /// Makes a copy the volume. It gets its data version from the next claim.
    pub(super) fn install(&mut self, name: &str, copy: VolumeCopy, now: UnixTime) {
        self.volumes.insert(name.to_owned(), VolumeCopy { data_version: None, lease: None, current_at: now, ..copy });
        self.retained.remove(name);
    }

    /// The content for a backup. As on a real node, the data version advances first.
    pub(super) fn back_up(&mut self, name: &str, claims: &[VolumeClaim], now: UnixTime) -> Result<VolumeCopy, Error> {
        self.require_working()?;
        let claim = claims.iter().find(|claim| claim.name == name && claim.has_data).ok_or(Error::NoVolume)?;
        let identity = self.new_identity(now);
        let is_moving = claim.arriving || self.frozen.contains(name);
        let volume = self.volumes.get_mut(name).filter(|_| !is_moving).ok_or(Error::NoVolume)?;
        if claim.superseded || !admits(claim, volume.data_version) {
            return Err(Error::OtherData);
        }
        volume.data_version = next_data_version(claim, volume.data_version, VolumeUse::StartOrEnd, identity);
        Ok(VolumeCopy { current_at: now, ..volume.clone() })
    }

    fn new_identity(&self, now: UnixTime) -> u64 {
        // Like a random one, it differs from others in its upper half too.
        (now.as_ns().cast_unsigned() + self.serial_number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Returns the content before the write.
    pub(super) fn write(&mut self, name: Option<&str>, pid: usize, now: UnixTime) -> Content {
        let Some(volume) = name.and_then(|name| self.volumes.get_mut(name)) else { return Content::new() };
        let before = volume.content.clone();
        *volume.content.entry(pid).or_default() += 1;
        (volume.changed, volume.current_at) = (now, now);
        before
    }

    pub(super) fn inventory(&self) -> NodeVolumes {
        let facts = |volume: &VolumeCopy| VolumeFacts {
            size_bytes: Some(if volume.content.is_empty() { 0 } else { 1 << 20 }),
            created_ns: volume.created.as_ns(),
            changed_ns: volume.changed.as_ns(),
            is_plain: true,
            data_version: volume.data_version,
            subvolume: volume.subvolume.clone(),
            ..VolumeFacts::default()
        };
        NodeVolumes {
            present: self.volumes.iter().map(|(name, volume)| (name.clone(), facts(volume))).collect(),
            retained: self.retained.iter().map(|(name, volume)| (name.clone(), volume.changed.as_ns())).collect(),
            retained_versions: versions(&self.retained),
            incomplete: self.incomplete.iter().cloned().collect(),
            free_bytes: self.free_bytes,
            left: self.left.clone(),
            ..NodeVolumes::default()
        }
    }
}

/// The data versions of some copies, by name.
pub(super) fn versions(copies: &BTreeMap<String, VolumeCopy>) -> BTreeMap<String, DataVersion> {
    copies.iter().filter_map(|(name, copy)| Some((name.clone(), copy.data_version?))).collect()
}
