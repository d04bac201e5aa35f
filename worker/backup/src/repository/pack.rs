//! Writes blobs: collects them in pack files, and notes in the index where they are.

use std::collections::HashSet;
use std::io;

use super::format::{BlobKind, Id, Index, IndexBlob, IndexPack};
use super::store::FileKind;
use super::{LEVEL, Repository, invalid};

/// Size from which a pack file is written, in bytes. restic's default.
const PACK_SIZE: usize = 16 << 20;
/// Pack files after which the index is written: a backup that is interrupted continues from there.
const PACKS_PER_INDEX: usize = 64;

/// A pack file that is not complete.
#[derive(Debug, Default)]
struct OpenPack {
    content: Vec<u8>,
    blobs: Vec<IndexBlob>,
    ids: HashSet<Id>,
}

/// Adds blobs to a repository. [`PackWriter::finish`] writes the last ones.
#[derive(Debug, Default)]
pub(super) struct PackWriter {
    data: OpenPack,
    trees: OpenPack,
    /// Written packs that no index file has yet.
    written: Vec<IndexPack>,
    /// All packs that were written.
    pub(super) new_packs: Vec<Id>,
    /// Bytes that were written.
    pub(super) added: u64,
}

impl PackWriter {
    /// Stores a blob, unless the repository has it.
    pub(super) fn add(&mut self, repository: &mut Repository, kind: BlobKind, content: &[u8]) -> io::Result<Id> {
        repository.check_stop()?;
        let id = Id::of(content);
        if repository.blobs.contains_key(&(kind, id)) || self.open_pack(kind).ids.contains(&id) {
            return Ok(id);
        }
        let (sealed, uncompressed_length) = if repository.config.version >= 2 {
            let compressed = zstd::bulk::compress(content, LEVEL)?;
            (repository.key.seal(&compressed)?, length(content.len())?)
        } else {
            (repository.key.seal(content)?, 0)
        };
        self.add_sealed(repository, kind, id, &sealed, uncompressed_length)?;
        Ok(id)
    }

    /// Stores a blob that is encrypted already.
    pub(super) fn add_sealed(
        &mut self,
        repository: &mut Repository,
        kind: BlobKind,
        id: Id,
        sealed: &[u8],
        uncompressed_length: u32,
    ) -> io::Result<()> {
        let pack = self.open_pack(kind);
        let (offset, length) = (length(pack.content.len())?, length(sealed.len())?);
        pack.content.extend_from_slice(sealed);
        pack.ids.insert(id);
        pack.blobs.push(IndexBlob { id, kind, offset, length, uncompressed_length });
        if pack.content.len() >= PACK_SIZE {
            self.write_pack(repository, kind)?;
            if self.written.len() >= PACKS_PER_INDEX {
                self.write_index(repository)?;
            }
        }
        Ok(())
    }

    fn open_pack(&mut self, kind: BlobKind) -> &mut OpenPack {
        match kind {
            BlobKind::Data => &mut self.data,
            BlobKind::Tree => &mut self.trees,
        }
    }

    fn write_pack(&mut self, repository: &mut Repository, kind: BlobKind) -> io::Result<()> {
        let OpenPack { mut content, blobs, .. } = std::mem::take(self.open_pack(kind));
        if blobs.is_empty() {
            return Ok(());
        }
        let header = repository.key.seal(&header(&blobs))?;
        content.extend_from_slice(&header);
        content.extend_from_slice(&length(header.len())?.to_le_bytes());
        self.added += content.len() as u64;
        let pack = IndexPack { id: Id::of(&content), blobs };
        repository.store.write(&FileKind::Pack.path(&pack.id), content)?;
        repository.add_pack(&pack)?;
        self.new_packs.push(pack.id);
        self.written.push(pack);
        Ok(())
    }

    fn write_index(&mut self, repository: &Repository) -> io::Result<()> {
        if !self.written.is_empty() {
            let index = Index { packs: std::mem::take(&mut self.written) };
            repository.write_file(FileKind::Index, &index)?;
        }
        Ok(())
    }

    /// Writes the buffered blobs. A snapshot may refer to the blobs only afterwards.
    pub(super) fn finish(&mut self, repository: &mut Repository) -> io::Result<()> {
        self.write_pack(repository, BlobKind::Data)?;
        self.write_pack(repository, BlobKind::Tree)?;
        self.write_index(repository)
    }
}

/// The list of a pack file's blobs, from which a lost index can be computed.
fn header(blobs: &[IndexBlob]) -> Vec<u8> {
    let mut header = Vec::new();
    for blob in blobs {
        let kind = match blob.kind {
            BlobKind::Data => 0,
            BlobKind::Tree => 1,
        };
        let is_compressed = blob.uncompressed_length != 0;
        header.push(kind + 2 * u8::from(is_compressed));
        header.extend_from_slice(&blob.length.to_le_bytes());
        if is_compressed {
            header.extend_from_slice(&blob.uncompressed_length.to_le_bytes());
        }
        header.extend_from_slice(blob.id.bytes());
    }
    header
}

fn length(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(|_| invalid("a directory has too many entries for a backup"))
}
