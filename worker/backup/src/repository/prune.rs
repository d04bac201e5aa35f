//! Removes old snapshots, and the data that no other snapshot needs.

use std::collections::{HashMap, HashSet};
use std::io;

use rustic_core::jiff::{Span, Timestamp};
use rustic_core::repofile::{BlobType, IndexFile, IndexPack, SnapshotId};
use rustic_core::{BlobId, Id, LimitOption, PruneOptions};

use super::{Repository, Snapshot, library_error};

/// Unused data that stays, in percent of the repository: moving data takes time.
const MAX_UNUSED: u64 = 20;

impl Repository {
    /// Keeps `count` snapshots of `/NAME` of this machine: `made`, and the newest other ones. Removes the data that
    /// only the removed snapshots needed, and returns their number.
    ///
    /// Snapshots from before `created`, when the volume was created, count separately. They are of a lost volume with
    /// the same name, and the backups of its empty successor must not displace them.
    ///
    /// # Errors
    /// Another program uses the repository, or it can't be changed. The kept snapshots stay complete.
    pub(crate) fn keep_newest(
        &self,
        name: &str,
        count: usize,
        made: &Snapshot,
        created: Timestamp,
    ) -> io::Result<usize> {
        let expired = || -> io::Result<Vec<SnapshotId>> {
            let others = self.own_snapshots(name)?.into_iter().rev().filter(|snapshot| snapshot.id != made.id);
            let (earlier, own): (Vec<_>, Vec<_>) = others.partition(|snapshot| snapshot.time < created);
            let expired = earlier.into_iter().skip(count).chain(own.into_iter().skip(count.saturating_sub(1)));
            Ok(expired.map(|snapshot| snapshot.id).collect())
        };
        if expired()?.is_empty() {
            return Ok(0);
        }
        self.with_lock(true, || {
            let expired = expired()?;
            self.library()?.delete_snapshots(&expired).map_err(library_error)?;
            self.prune(&options())?;
            Ok(expired.len())
        })
    }

    /// Removes data that no snapshot needs. Needs the exclusive lock.
    pub(super) fn prune(&self, options: &PruneOptions) -> io::Result<()> {
        // The library refuses an index that lists a lost pack file.
        self.repair_index()?;
        let (library, mut packs) = (self.library()?, Vec::new());
        for index in library.stream_files::<IndexFile>().map_err(library_error)? {
            packs.extend(index.map_err(library_error)?.1.packs);
        }
        let protected = packs_with_ambiguous_blobs(packs);
        self.backend.protected.lock().clone_from(&protected);
        let pruned = library.prune_plan(options).and_then(|plan| library.prune(options, plan));
        // Adds the protected pack files to the index again.
        let repaired = if protected.is_empty() { Ok(()) } else { self.repair_index() };
        pruned.map_err(library_error).and(repaired)
    }
}

pub(super) fn options() -> PruneOptions {
    PruneOptions::default()
        .instant_delete(true)
        .fast_repack(true)
        .max_repack(LimitOption::Unlimited)
        .max_unused(LimitOption::Percentage(MAX_UNUSED))
        // Pack files with a time in the future are removed, too.
        .keep_pack(Span::new().years(-1000))
}

/// A file can have the same content as the tree blob of a directory: `{"nodes":[]}` and a line break. The library takes
/// the two blobs for duplicates, and removes one. Returns one pack file for each of them.
fn packs_with_ambiguous_blobs(mut packs: Vec<IndexPack>) -> HashSet<Id> {
    // The smallest pack file comes last, and replaces the others in the maps.
    packs.sort_by_key(|pack| std::cmp::Reverse((pack.blobs.len(), pack.id)));
    let blobs = |kind: BlobType| {
        let all = packs.iter().flat_map(|pack| pack.blobs.iter().map(move |blob| (blob, *pack.id)));
        all.filter(move |(blob, _)| blob.tpe == kind).map(|(blob, pack)| (blob.id, pack))
    };
    let trees: HashMap<BlobId, Id> = blobs(BlobType::Tree).collect();
    let data: HashMap<BlobId, Id> = blobs(BlobType::Data).filter(|(id, _)| trees.contains_key(id)).collect();
    data.iter().flat_map(|(id, pack)| [*pack, trees[id]]).collect()
}
