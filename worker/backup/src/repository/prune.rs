//! Removes old snapshots, and the data that no other snapshot needs.

use std::collections::{HashMap, HashSet};
use std::io;

use super::format::{BlobKind, Id, Index, IndexBlob, IndexPack, NodeKind};
use super::pack::PackWriter;
use super::store::FileKind;
use super::{Repository, invalid};

/// Blobs in one index file. restic's default.
const BLOBS_PER_INDEX: usize = 50_000;

/// What happens to a pack file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Keep,
    /// The blobs that are in use move to another pack file.
    Repack,
    Remove,
}

/// Decides by the sizes of the blobs. Unused data is tolerated up to half of a pack file, because moving data takes time.
fn decide(blobs: &[IndexBlob], is_used: impl Fn(&IndexBlob) -> bool) -> Decision {
    let size = |blobs: &mut dyn Iterator<Item = &IndexBlob>| blobs.map(|blob| u64::from(blob.length)).sum::<u64>();
    let (used, all) = (size(&mut blobs.iter().filter(|blob| is_used(blob))), size(&mut blobs.iter()));
    match used {
        0 => Decision::Remove,
        used if used * 2 < all => Decision::Repack,
        _ => Decision::Keep,
    }
}

impl Repository {
    /// Removes the snapshots of `/NAME` of this machine except for the newest ones, and the data that only they needed. Returns how
    /// many were removed.
    ///
    /// # Errors
    /// Another program uses the repository, or it can't be changed. The kept snapshots stay complete.
    pub(crate) fn keep_newest(&mut self, name: &str, count: usize) -> io::Result<usize> {
        let own = |(id, snapshot): (Id, super::Snapshot)| {
            (snapshot.is_of(name) && snapshot.hostname == self.hostname).then_some(id)
        };
        let own: Vec<Id> = self.snapshots()?.into_iter().filter_map(own).collect();
        let old = &own[..own.len().saturating_sub(count)];
        if old.is_empty() {
            return Ok(0);
        }
        self.with_lock(true, |repository| {
            old.iter().try_for_each(|id| repository.store.remove(&FileKind::Snapshot.path(id)))?;
            repository.prune()
        })?;
        Ok(old.len())
    }

    /// Removes data that no snapshot needs. The repository is complete at every moment.
    fn prune(&mut self) -> io::Result<()> {
        self.load_index()?;
        let used = self.used_blobs()?;
        let old_indexes = self.store.list(FileKind::Index)?;
        let present: HashSet<Id> = self.packs.iter().copied().collect();
        let mut packs = HashMap::new();
        for id in &old_indexes {
            let index: Index = self.file(FileKind::Index, id)?.ok_or_else(|| invalid("an index file is missing"))?;
            let found = index.packs.into_iter().filter(|pack| present.contains(&pack.id));
            packs.extend(found.map(|pack| (pack.id, pack.blobs)));
        }
        let (mut writer, mut moved, mut kept) = (PackWriter::default(), HashSet::new(), Vec::new());
        for (id, blobs) in packs {
            match decide(&blobs, |blob| used.contains(&(blob.kind, blob.id))) {
                Decision::Keep => kept.push(IndexPack { id, blobs }),
                Decision::Remove => {}
                Decision::Repack => {
                    for blob in blobs.iter().filter(|blob| used.contains(&(blob.kind, blob.id))) {
                        self.check_stop()?;
                        if moved.insert((blob.kind, blob.id)) {
                            let length = blob.length as usize;
                            let sealed = self.store.read_part(&FileKind::Pack.path(&id), blob.offset.into(), length)?;
                            writer.add_sealed(self, blob.kind, blob.id, &sealed, blob.uncompressed_length)?;
                        }
                    }
                }
            }
        }
        writer.finish(self)?;
        let mut needed: HashSet<Id> = kept.iter().map(|pack| pack.id).collect();
        needed.extend(writer.new_packs);
        self.write_indexes(kept)?;
        // The data that is removed has no reference any more: neither in a snapshot nor, from here on, in an index.
        old_indexes.iter().try_for_each(|id| self.store.remove(&FileKind::Index.path(id)))?;
        for id in self.store.list(FileKind::Pack)?.iter().filter(|id| !needed.contains(id)) {
            self.check_stop()?;
            self.store.remove(&FileKind::Pack.path(id))?;
        }
        Ok(())
    }

    fn write_indexes(&mut self, packs: Vec<IndexPack>) -> io::Result<()> {
        let (mut index, mut blobs) = (Index::default(), 0);
        for pack in packs {
            blobs += pack.blobs.len();
            index.packs.push(pack);
            if blobs >= BLOBS_PER_INDEX {
                self.write_file(FileKind::Index, &std::mem::take(&mut index))?;
                blobs = 0;
            }
        }
        if blobs > 0 { self.write_file(FileKind::Index, &index).map(drop) } else { Ok(()) }
    }

    /// The blobs that the snapshots need.
    fn used_blobs(&mut self) -> io::Result<HashSet<(BlobKind, Id)>> {
        let mut trees: Vec<Id> = self.snapshots()?.into_iter().map(|(_, snapshot)| snapshot.tree).collect();
        let mut used = HashSet::new();
        while let Some(id) = trees.pop() {
            self.check_stop()?;
            if !used.insert((BlobKind::Tree, id)) {
                continue;
            }
            for node in self.tree(&id)?.nodes {
                match node.kind {
                    NodeKind::Dir => trees.extend(node.subtree),
                    _ => used.extend(node.content.into_iter().map(|id| (BlobKind::Data, id))),
                }
            }
        }
        Ok(used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_is_kept_until_half_of_it_is_unused() {
        let id = Id::of(b"");
        let blob = |length| IndexBlob { id, kind: BlobKind::Data, offset: 0, length, uncompressed_length: 0 };
        for (used, unused, decision) in
            [(10, 0, Decision::Keep), (10, 10, Decision::Keep), (10, 11, Decision::Repack), (0, 10, Decision::Remove)]
        {
            assert_eq!(decide(&[blob(used), blob(unused)], |blob| blob.length == used), decision, "{used} {unused}");
        }
    }
}
