//! Backs up a directory. A snapshot is written only after it was verified that the repository has all its data.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{IndexFile, PackId, SnapshotFile};
use rustic_core::{BackupOptions, RepairIndexOptions, TreeId};
use skep_common::Hinted;

use super::store::FileKind;
use super::walk::Source;
use super::{Repository, Snapshot, Summary, invalid, library_error, read_tree};

/// Marks the snapshots that Skep made.
const TAG: &str = "skep";

impl Repository {
    /// Backs up a directory as `/NAME` at a time. Files that are as in the last snapshot of that name are not read
    /// again.
    ///
    /// # Errors
    /// A file that can't be read, or the repository can't be written. There is no new snapshot then.
    pub(crate) fn back_up(&self, directory: &Path, name: &str, time: Timestamp) -> io::Result<(Snapshot, Summary)> {
        let context = &self.backend.context;
        context.count(|summary| *summary = Summary::default());
        let attempt = |read_all| self.with_lock(false, || self.archive(directory, name, time, read_all));
        let snapshot = match attempt(false)? {
            Some(snapshot) => snapshot,
            None => {
                tracing::warn!(
                    volume = name,
                    "data is missing from the backup repository; repairing its index and making a full backup"
                );
                self.with_lock(true, || self.repair_index())?;
                attempt(true)?.ok_or_else(|| invalid("the repository lacks data that was just written to it"))?
            }
        };
        Ok((snapshot, context.summary()))
    }

    /// Makes the index list exactly the pack files that exist. Needs the exclusive lock.
    pub(super) fn repair_index(&self) -> io::Result<()> {
        self.library()?.repair_index(&RepairIndexOptions::default(), false).map_err(library_error)
    }

    /// Makes a snapshot. `None`: it would be incomplete.
    fn archive(&self, directory: &Path, name: &str, time: Timestamp, read_all: bool) -> io::Result<Option<Snapshot>> {
        let backend = &self.backend;
        backend.context.count(|summary| (summary.files, summary.size) = (0, 0));
        backend.context.begin(None);
        let parent = self.own_snapshots(name)?.pop();
        let mut file = SnapshotFile {
            time: time.to_zoned(TimeZone::UTC),
            parent: parent.as_ref().map(|parent| parent.id),
            hostname: self.machine.hostname.clone(),
            username: "root".to_owned(),
            ..SnapshotFile::default()
        };
        file.tags.add(TAG.to_owned());
        self.machine.id.iter().for_each(|id| file.tags.add(format!("{}{id}", super::snapshot::MACHINE_TAG)));
        self.volume_created.iter().for_each(|at| file.tags.add(format!("{}{at}", super::snapshot::CREATED_TAG)));
        self.data_version
            .iter()
            .for_each(|data_version| file.tags.add(super::snapshot::data_version_tag(*data_version)));
        let mut options = BackupOptions::default();
        // The library would choose the parent by its time.
        options.parent_opts.force = read_all || parent.is_none();
        options.parent_opts.parents.extend(parent.map(|parent| parent.id()));
        let path = PathBuf::from(format!("/{name}"));
        let source = Source {
            directory: directory.to_owned(),
            path: path.clone(),
            dump_directory: self.dump_directory.clone(),
            backend: Arc::clone(backend),
        };
        let library = self.library()?.to_indexed_ids().map_err(library_error)?;
        let file = library.archive(&options, &source, file, &[path]).map_err(library_error)?;
        drop(library);
        let sealed = backend.new_snapshot.lock().take();
        if self.count_stored_files(file.tree)? != Some(backend.context.summary().files) {
            return Ok(None);
        }
        backend.check()?;
        let (id, sealed) = sealed.ok_or_else(|| io::Error::other("the backup ended without creating a snapshot"))?;
        backend.store.write(&FileKind::Snapshot.path(&id), sealed)?;
        Ok(Some(Snapshot::new(id.into(), file)))
    }

    /// Counts the entries below a tree that are not directories. `None`: a blob is missing. Its pack file was lost, or
    /// the library did not store it, because a blob of the other type has the same content.
    fn count_stored_files(&self, top: TreeId) -> io::Result<Option<u64>> {
        let library = self.library()?.to_indexed().map_err(library_error)?;
        let packs: HashSet<PackId> = library.list::<PackId>().map_err(library_error)?.collect();
        let (mut trees, mut files, mut used) = (vec![top], 0, HashSet::new());
        while let Some(id) = trees.pop() {
            if !library.get_index_entry(&id).is_ok_and(|entry| packs.contains(&entry.pack)) {
                return Ok(None);
            }
            for node in read_tree(&library, id)?.nodes {
                let mut blobs = node.content.iter().flatten();
                if !blobs.all(|id| {
                    library.get_index_entry(id).is_ok_and(|entry| {
                        used.insert(entry.pack);
                        packs.contains(&entry.pack)
                    })
                }) {
                    return Ok(None);
                }
                trees.extend(node.subtree);
                files += u64::from(!node.is_dir());
            }
        }
        self.require_complete_packs(&used)?;
        Ok(Some(files))
    }

    /// Fails if one of these pack files is shorter than the index says. It is not removed, because restic can still
    /// read its start.
    fn require_complete_packs(&self, used: &HashSet<PackId>) -> io::Result<()> {
        let listed = self.backend.store.list(FileKind::Pack)?;
        let sizes: HashMap<PackId, u32> = listed.into_iter().map(|file| (file.id.into(), file.size)).collect();
        let library = self.library()?;
        for index in library.stream_files::<IndexFile>().map_err(library_error)? {
            for pack in index.map_err(library_error)?.1.packs {
                if used.contains(&pack.id) && sizes.get(&pack.id).is_some_and(|size| *size < pack.pack_size()) {
                    let message = format!("the file {} of the repository is truncated", FileKind::Pack.path(&pack.id));
                    let hint = "move it out of the repository; the next backup stores its data again";
                    return Err(invalid(Hinted::new(message, hint)));
                }
            }
        }
        Ok(())
    }
}
