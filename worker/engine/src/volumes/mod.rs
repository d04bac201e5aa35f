//! Volumes: directories of this node that outlive the containers which use them.

mod anonymous;
mod content;
mod data_versions;
mod image_size;
mod leases;
mod moves;
mod places;
mod pool;
mod snapshots;
mod subvolumes;
mod swarm;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use sha2::{Digest as _, Sha256};
use skep_common::labels::BackupPlan;
use skep_lifecycle::volume::first_data_version;
use skep_proto::time::unix_ns;
use skep_proto::v1::{self, DataVersion, Driver, LocalVolume, MountType, VolumeOptions};
use skep_runtime::{VolumeSource, mount_volume, unmount_volume};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::events::{Observer, VolumeAction};
use crate::names;
use crate::new_id;
use crate::records::Records;

pub use content::VolumeContent;
pub use moves::IncomingVolume;
pub use places::VolumePlace;
pub use pool::unmount_pool;
pub use snapshots::{Reclaimable, StandbyStore, VolumeSnapshot};
pub use swarm::{LastBackup, PresentVolume, VolumeClaims, VolumeInventory};
pub use usage::ContentUsage;
pub(crate) use usage::usage_of;

/// Name of the directory next to a volume's content in which its next content is prepared.
const REPLACEMENT: &str = "_restored";
/// Marks anonymous volumes. They are removed with the container that they were created for.
pub const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
/// Label under which the record of a task's container keeps the names of its volumes.
pub const VOLUMES_LABEL: &str = "io.skep.volumes";
/// Marks the anonymous volumes of tasks. Its value is the container's id and the path of the mount, from which the name
/// follows.
const TASK_MOUNT_LABEL: &str = "io.skep.task-mount";
/// The only driver.
pub const DRIVER: &str = "local";
/// Maximum number of volumes on a node.
const MAX_VOLUMES: usize = 10_000;

/// A volume to be created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewVolume {
    /// Empty: the volume is anonymous, and gets a random name.
    pub name: String,
    /// Driver; empty: the default.
    pub driver: String,
    /// `type`, `o` and `device`.
    pub options: BTreeMap<String, String>,
    /// The user's labels, which include the plan of its backups.
    pub labels: BTreeMap<String, String>,
}

/// The volumes of this node. A handle: clones are the same volumes. Containers are known by their ids only.
#[derive(Clone)]
pub struct Volumes(Arc<Inner>);

impl std::fmt::Debug for Volumes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Volumes").field(&self.0.dir).finish()
    }
}

struct Inner {
    /// Directory of their content.
    dir: PathBuf,
    records: Records<LocalVolume>,
    table: Mutex<VolumeTable>,
    observer: Arc<dyn Observer>,
    swarm: swarm::SwarmSide,
    pool: pool::SubvolumePool,
    leases: leases::Leases,
}

#[derive(Debug, Default)]
struct VolumeTable {
    volumes: BTreeMap<String, Arc<LocalVolume>>,
    /// Volumes of each container that exists.
    users: BTreeMap<String, BTreeSet<String>>,
    /// Volumes of each container that runs.
    running: BTreeMap<String, BTreeSet<String>>,
    /// Volumes that no container can mount, because they move to another node.
    frozen: BTreeSet<String>,
}

impl Volumes {
    pub(crate) fn open(data_dir: &Path, run_dir: &Path, observer: Arc<dyn Observer>) -> Result<Self> {
        let dir = data_dir.join("volumes");
        // Containers can mount it before there is a volume.
        std::fs::create_dir_all(&dir)
            .map_err(|error| Error::failed("the directory of volumes can't be created", &error))?;
        let (records, stored) = Records::<LocalVolume>::open(data_dir.join("volume-records"), |volume| &volume.name)?;
        let leases =
            leases::Leases::open(run_dir, stored.found.iter().map(|volume| (&volume.name, volume.lease_epoch)));
        let leases =
            leases.map_err(|error| Error::failed("the failover state of the volumes can't be read", &error))?;
        let pool = pool::SubvolumePool::open(&dir);
        let volumes: BTreeMap<_, _> =
            stored.found.into_iter().map(|volume| (volume.name.clone(), Arc::new(volume))).collect();
        let swarm = swarm::SwarmSide::open(data_dir.join("removed-volumes"), |name| volumes.contains_key(name));
        let table = Mutex::new(VolumeTable { volumes, ..VolumeTable::default() });
        let all = Self(Arc::new(Inner { dir, records, table, swarm, observer, pool, leases }));
        if let Err(error) = all.remove_temporary_snapshots() {
            tracing::warn!(%error, "failed to remove temporary volume snapshots from before the daemon restart");
        }
        stored.lost.iter().try_for_each(|name| all.restore(name))?;
        all.load_frozen();
        // The restore of a new volume has no record yet.
        for volume in
            std::fs::read_dir(&all.0.dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir())
        {
            if let Err(error) = skep_tree::remove(&volume.path().join(REPLACEMENT)) {
                tracing::warn!(volume = %volume.file_name().display(), %error, "the files of an interrupted restore can't be removed");
            }
        }
        Ok(all)
    }

    /// Registers a volume whose record is lost. An empty volume may have been a bind mount or a mounted file system.
    fn restore(&self, name: &str) -> Result<()> {
        self.0.records.remove(name)?;
        let has_content = std::fs::read_dir(self.mountpoint(name)).is_ok_and(|mut entries| entries.next().is_some());
        if !has_content {
            tracing::error!(
                volume = name,
                "the volume's metadata was lost; create the volume again with its original options"
            );
            return Ok(());
        }
        tracing::warn!(volume = name, "the volume's labels and options were lost; its files are still there");
        self.insert_with(NewVolume { name: name.to_owned(), ..NewVolume::default() }, None).map(drop)
    }

    /// The directory where a volume's content is found.
    pub fn mountpoint(&self, name: &str) -> PathBuf {
        self.0.dir.join(name).join("_data")
    }

    /// The volume whose own directory this is.
    pub(crate) fn at(&self, path: &Path) -> Option<String> {
        let name = path.strip_prefix(&self.0.dir).ok()?.parent()?.to_str()?.to_owned();
        (!name.is_empty() && path == self.mountpoint(&name)).then_some(name)
    }

    /// Where the content of a volume is: its own directory, or one of the node.
    pub(crate) fn content_path(&self, name: &str) -> Result<PathBuf> {
        let volume = self.find(name)?;
        match VolumeSource::parse(&volume.options)? {
            VolumeSource::Directory(path) => Ok(path),
            _ => Ok(self.mountpoint(name)),
        }
    }

    /// The directory with the content of all volumes, each below `NAME/_data`.
    pub fn directory(&self) -> &Path {
        &self.0.dir
    }

    /// All volumes, by name.
    pub fn list(&self) -> Vec<Arc<LocalVolume>> {
        self.0.table.lock().volumes.values().cloned().collect()
    }

    /// The volume of that name.
    ///
    /// # Errors
    /// The volume does not exist.
    pub fn find(&self, name: &str) -> Result<Arc<LocalVolume>> {
        self.0.table.lock().volumes.get(name).cloned().ok_or_else(|| missing(name))
    }

    /// The ids of the containers that have a volume.
    pub fn users(&self, name: &str) -> Vec<String> {
        let table = self.0.table.lock();
        table.users.iter().filter(|(_, volumes)| volumes.contains(name)).map(|(id, _)| id.clone()).collect()
    }

    /// Creates a volume. Succeeds if it exists already with the same options.
    ///
    /// # Errors
    /// A name or option that is not valid.
    pub async fn create(&self, mut new: NewVolume) -> Result<Arc<LocalVolume>> {
        if new.name.is_empty() {
            new.name = new_id();
            new.labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
        }
        let this = self.clone();
        let (volume, created) = spawn_blocking(move || this.insert(new)).await??;
        if created {
            self.0.observer.volume(&volume.name, VolumeAction::Create);
        }
        Ok(volume)
    }

    /// Creates the volumes of a container that are missing, and keeps all of them from being removed.
    pub(crate) async fn create_for(&self, container: &str, mounts: Vec<v1::Mount>) -> Result<()> {
        self.register_use(container, names_of(&mounts));
        for mount in mounts.iter().filter(|mount| mount.r#type() == MountType::Volume) {
            let claim = self.claim(&mount.source);
            if claim.has_data {
                let (this, name) = (self.clone(), mount.source.clone());
                spawn_blocking(move || this.require_data(&name)).await??;
            }
            let wanted = wanted(mount);
            let plan = BackupPlan::labels(&wanted.labels);
            let volume = self.create(wanted).await?;
            check_restriction(mount, &volume)?;
            let keeps_plan = BackupPlan::outlives_mount_labels(&volume.labels, &volume.mount_plan, &plan);
            // For a volume of the cluster, the managers say when the plan changes.
            if !plan.is_empty() && !claim.named && !keeps_plan {
                self.set_backup_labels(&mount.source, plan).await?;
            }
        }
        Ok(())
    }

    /// Replaces the labels of a volume that are about its backups.
    ///
    /// # Errors
    /// The volume does not exist, or its record can't be written.
    pub async fn set_backup_labels(&self, name: &str, plan: BTreeMap<String, String>) -> Result<()> {
        let (this, name) = (self.clone(), name.to_owned());
        spawn_blocking(move || this.change(&name, |volume| BackupPlan::replace(&mut volume.labels, plan))).await?
    }

    /// Sets the labels of a volume.
    ///
    /// # Errors
    /// The volume does not exist, or its record can't be written.
    pub async fn set_labels(&self, name: &str, labels: BTreeMap<String, String>) -> Result<()> {
        let (this, name) = (self.clone(), name.to_owned());
        spawn_blocking(move || this.change(&name, |volume| volume.labels = labels)).await?
    }

    /// Removes a volume.
    ///
    /// # Errors
    /// `Conflict` if a container has it.
    pub async fn remove(&self, name: &str) -> Result<()> {
        let (this, owned) = (self.clone(), name.to_owned());
        spawn_blocking(move || this.delete(&owned)).await??;
        self.0.observer.volume(name, VolumeAction::Destroy);
        Ok(())
    }

    /// Removes an anonymous volume whose container is gone. If another container has the volume, it belongs to the user
    /// from now on. The data of a task stays for some days.
    pub(crate) async fn remove_anonymous(&self, volume: &LocalVolume) {
        if self.users(&volume.name).is_empty() && self.outlives_task(volume).await {
            return;
        }
        let Err(error) = self.remove(&volume.name).await else { return };
        tracing::warn!(volume = volume.name, %error, "the anonymous volume can't be removed");
        if matches!(error, Error::Conflict(_))
            && task_container_of(volume).is_some()
            && let Err(error) = self.change(&volume.name, |volume| drop(volume.labels.remove(TASK_MOUNT_LABEL)))
        {
            tracing::warn!(volume = volume.name, %error, "failed to update the volume's metadata");
        }
    }

    /// Returns the volume with this name, and whether it had to be created.
    fn insert(&self, new: NewVolume) -> Result<(Arc<LocalVolume>, bool)> {
        // The managers may never learn that a user has removed its predecessor.
        let data_version = (!self.was_removed(&new.name)).then(|| first_data_version(data_versions::new_identity()));
        self.insert_with(new, data_version)
    }

    fn insert_with(&self, mut new: NewVolume, data_version: Option<DataVersion>) -> Result<(Arc<LocalVolume>, bool)> {
        names::check("volume", &new.name)?;
        if !["", DRIVER].contains(&new.driver.as_str()) {
            let driver = &new.driver;
            return Err(Error::NotFound { kind: "volume driver", name: format!("{driver} (use {DRIVER})") });
        }
        VolumeSource::parse(&new.options)?;
        let mut table = self.0.table.lock();
        if let Some(volume) = table.volumes.get(&new.name) {
            if !new.options.is_empty() && new.options != volume.options {
                let name = &new.name;
                return Err(Error::Conflict(format!(
                    "volume {name} exists already with other options; remove it first"
                )));
            }
            if self.has_directory(volume) {
                return Ok((Arc::clone(volume), false));
            }
            // Its directory was removed. The new time of creation separates the backups of the empty volume from the
            // former ones.
            new.labels = volume.labels.clone();
        }
        self.require_not_moving(&table, &new.name)?;
        if table.volumes.len() >= MAX_VOLUMES {
            return Err(Error::conflict(format!("this node has {MAX_VOLUMES} volumes"), "remove some first"));
        }
        let (created_ns, name) = (unix_ns(SystemTime::now()), new.name);
        let path = self.mountpoint(&name);
        let created = std::fs::create_dir_all(&path);
        created.map_err(|error| Error::failed(&format!("volume {name} can't be created"), &error))?;
        let volume = LocalVolume {
            name: name.clone(),
            created_ns,
            labels: new.labels,
            options: new.options,
            data_version,
            ..LocalVolume::default()
        };
        self.0.records.save(&name, &volume)?;
        let volume = Arc::new(volume);
        self.note_created(&name);
        table.volumes.insert(name, Arc::clone(&volume));
        Ok((volume, true))
    }

    /// Changes the record of a volume.
    fn change(&self, name: &str, change: impl FnOnce(&mut LocalVolume)) -> Result<()> {
        let mut table = self.0.table.lock();
        let volume = table.volumes.get_mut(name).ok_or_else(|| missing(name))?;
        let mut changed = volume.as_ref().clone();
        change(&mut changed);
        if changed != **volume {
            self.0.records.save(name, &changed)?;
            *volume = Arc::new(changed);
            self.notify();
        }
        Ok(())
    }

    /// Exchanges the content of a volume with another directory, unless somebody else has opened it. Without `force`,
    /// the volume must still be empty: a container may have written to it while the replacement was prepared.
    fn exchange(&self, name: &str, user: &str, replacement: &Path, force: bool) -> Result<()> {
        let table = self.0.table.lock();
        if let Some((other, _)) = table.running.iter().find(|(id, volumes)| *id != user && volumes.contains(name)) {
            return Err(Error::Conflict(format!("volume {name} is in use by {other}, which is running")));
        }
        if !force && !std::fs::read_dir(self.mountpoint(name)).is_ok_and(|mut entries| entries.next().is_none()) {
            return Err(not_empty(name));
        }
        renameat_with(CWD, replacement, CWD, self.mountpoint(name), RenameFlags::EXCHANGE)
            .map_err(|error| Error::failed(&format!("the content of volume {name} can't be replaced"), &error))
    }

    /// Removes a volume that no container has. If it has moved to another node, removes the copy that this node keeps.
    fn delete(&self, name: &str) -> Result<()> {
        if self.find(name).is_err() && self.remove_retained(name)? {
            return Ok(());
        }
        self.delete_locked(&mut self.0.table.lock(), name)
    }

    fn delete_locked(&self, table: &mut VolumeTable, name: &str) -> Result<()> {
        if !table.volumes.contains_key(name) {
            return Err(missing(name));
        }
        if table.frozen.contains(name) {
            return Err(moves::moving(name));
        }
        let users = table.users.iter().filter(|(_, volumes)| volumes.contains(name));
        let users: Vec<&str> = users.map(|(id, _)| id.as_str()).collect();
        if !users.is_empty() {
            let users = users.join(", ");
            return Err(Error::Conflict(format!("remove {name}: volume is in use - [{users}]")));
        }
        let failed = |error: std::io::Error| Error::failed(&format!("volume {name} can't be removed"), &error);
        let path = self.mountpoint(name);
        if path.exists() {
            // The removal must not descend into a mounted file system.
            unmount_volume(&path).map_err(failed)?;
        }
        self.note_removal(name);
        self.remove_directory(&self.0.dir.join(name)).map_err(failed)?;
        self.0.records.remove(name)?;
        table.volumes.remove(name);
        self.notify();
        Ok(())
    }

    /// Notes which volumes a container has. They can't be removed before [`Volumes::forget`].
    pub(crate) fn register_use(&self, container: &str, volumes: impl IntoIterator<Item = String>) {
        let volumes: BTreeSet<String> = volumes.into_iter().collect();
        if !volumes.is_empty() {
            self.0.table.lock().users.insert(container.to_owned(), volumes);
        }
    }

    /// Notes that a container of an earlier daemon runs with these volumes.
    pub(crate) fn register_running(&self, container: &str, volumes: BTreeSet<String>) {
        self.0.table.lock().running.insert(container.to_owned(), volumes);
    }

    /// Releases the volumes of a removed container, and returns them.
    pub(crate) fn forget(&self, container: &str) -> BTreeSet<String> {
        self.ended(container);
        self.0.table.lock().users.remove(container).unwrap_or_default()
    }

    /// Prepares a volume for a starting container. Returns the path of its content.
    pub(crate) fn open_for(&self, container: &str, name: &str) -> Result<PathBuf> {
        self.require_data(name)?;
        self.require_lease(name)?;
        let volume = self.find(name).map_err(|_| self.absent(name))?;
        let source = VolumeSource::parse(&volume.options)?;
        self.note_touched(name);
        if let VolumeSource::Directory(path) = source {
            return Ok(path);
        }
        let path = self.mountpoint(name);
        let mut table = self.0.table.lock();
        // A volume that was retired since the look-up was frozen until then.
        if table.frozen.contains(name) || !table.volumes.contains_key(name) {
            return Err(moves::moving(name));
        }
        // Recreates the directory if an administrator has removed it.
        let mounted = std::fs::create_dir_all(&path).and_then(|()| mount_volume(&source, &path));
        mounted.map_err(|error| Error::failed(&format!("volume {name} can't be mounted"), &error))?;
        table.running.entry(container.to_owned()).or_default().insert(name.to_owned());
        Ok(path)
    }

    /// Unmounts the volumes of a stopped container, unless other containers use them.
    pub(crate) fn ended(&self, container: &str) {
        let mut table = self.0.table.lock();
        for name in table.running.remove(container).unwrap_or_default() {
            self.note_closed(&name);
            let in_use = table.running.values().any(|volumes| volumes.contains(&name));
            let plain = table.volumes.get(&name).is_none_or(|volume| volume.options.is_empty());
            if !in_use
                && !plain
                && let Err(error) = unmount_volume(&self.mountpoint(&name))
            {
                tracing::warn!(volume = name, %error, "the volume can't be unmounted");
            }
        }
    }
}

/// The error for a restore that would delete files.
fn not_empty(volume: &str) -> Error {
    Error::conflict(format!("volume {volume} is not empty"), "--force replaces its content")
}

fn missing(name: &str) -> Error {
    Error::NoVolume(name.to_owned())
}

/// The mounts of a container: those of its specification, and a volume for each path for which its image wants one.
/// Volumes without a name get one, the same for the same container and path. Pure.
pub(crate) fn all_mounts<'a>(
    container: &str,
    spec: &v1::ContainerSpec,
    image: impl IntoIterator<Item = &'a String>,
) -> Vec<v1::Mount> {
    let mut mounts = spec.mounts.clone();
    for path in image {
        if !mounts.iter().any(|mount| same_path(&mount.target, path)) {
            mounts.push(v1::Mount { r#type: MountType::Volume.into(), target: path.clone(), ..v1::Mount::default() });
        }
    }
    for mount in mounts.iter_mut().filter(|mount| mount.r#type() == MountType::Volume && mount.source.is_empty()) {
        mount.source = anonymous_name(container, &mount.target);
        let options = mount.volume.get_or_insert_with(VolumeOptions::default);
        options.labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
    }
    mounts
}

fn anonymous_name(container: &str, target: &str) -> String {
    hex::encode(Sha256::digest(format!("skep volume {container} {target}")))
}

/// Marks the anonymous volumes among the mounts of a task's container, so that a later daemon can remove them without
/// the container. Those without a `service` belong to a one-off task, and are removed with their data.
pub(crate) fn mark_for_task(container: &str, service: Option<&str>, mounts: &mut [v1::Mount]) {
    for mount in mounts.iter_mut().filter(|mount| mount.source == anonymous_name(container, &mount.target)) {
        let value = format!("{container} {}", mount.target);
        let labels = &mut mount.volume.get_or_insert_default().labels;
        labels.insert(TASK_MOUNT_LABEL.to_owned(), value);
        labels.extend(service.map(|service| (anonymous::SERVICE_LABEL.to_owned(), service.to_owned())));
    }
}

/// The container of the task for which a volume was created. A copy of the label on another volume does not count.
pub(crate) fn task_container_of(volume: &LocalVolume) -> Option<&str> {
    let (container, target) = volume.labels.get(TASK_MOUNT_LABEL)?.split_once(' ')?;
    (volume.name == anonymous_name(container, target)).then_some(container)
}

fn same_path(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Names of the volumes among some mounts.
pub(crate) fn names_of(mounts: &[v1::Mount]) -> impl Iterator<Item = String> {
    mounts.iter().filter(|mount| mount.r#type() == MountType::Volume).map(|mount| mount.source.clone())
}

/// Refuses a volume that the managers have not allowed for a token's task. One with options can be any directory.
fn check_restriction(mount: &v1::Mount, volume: &LocalVolume) -> Result<()> {
    let (name, stack) = (&mount.source, mount.volume.as_ref().map_or("", |options| &options.only_of_stack));
    let is_own = volume.labels.get(skep_proto::STACK_LABEL).is_none_or(|owner| owner == stack);
    if stack.is_empty() || is_own && volume.options.is_empty() {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "volume {name} has driver options or belongs to another stack; to allow it: skep grant add {stack} --volume {name}"
    )))
}

/// The volume that a mount asks for.
fn wanted(mount: &v1::Mount) -> NewVolume {
    let VolumeOptions { labels, driver, .. } = mount.volume.clone().unwrap_or_default();
    let Driver { name: driver, options } = driver.unwrap_or_default();
    NewVolume { name: mount.source.clone(), driver, options, labels }
}

#[cfg(test)]
mod tests;
