//! Reads a file of the database bbolt, in which Docker keeps volumes and networks, and containerd the names of images.
//!
//! A file has pages of one size. A page has a header: its number, flags, the number of its elements, and the number of
//! pages that follow for its content. There are two meta pages; the valid one with the higher transaction number
//! counts. The others are nodes of B+ trees. All numbers are little-endian.

use std::hash::Hasher as _;
use std::path::{Path, PathBuf};

use crate::{Error, Result, file};

/// Size limit of a file in bytes. Docker's files have less than a megabyte.
const MAX_FILE: u64 = 256 << 20;
/// Maximum depth of a tree. A tree with four levels has more than a million entries.
const MAX_DEPTH: usize = 16;

const PAGE_HEADER: usize = 16;
const ELEMENT: usize = 16;
const BUCKET_HEADER: usize = 16;
const MAGIC: u64 = 0xED0C_DAED;
const VERSION: u64 = 2;
/// Flags of pages.
const BRANCH: u64 = 1;
const LEAF: u64 = 2;
/// Flag of an element whose value is a bucket.
const BUCKET: u64 = 1;
/// Page sizes to try for the second meta page if the first one is damaged.
const PAGE_SIZES: [usize; 5] = [4096, 8192, 16384, 32768, 65536];

/// A database in memory.
pub(super) struct Database {
    path: PathBuf,
    content: Vec<u8>,
    page_size: usize,
    root: u64,
}

/// The keys and values of a bucket.
type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// An element of a bucket: a value, or another bucket.
struct Element {
    is_bucket: bool,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Element {
    fn new(flags: u64, key: &[u8], value: &[u8]) -> Self {
        Self { is_bucket: flags & BUCKET != 0, key: key.to_vec(), value: value.to_vec() }
    }
}

/// Called with the flags, the key and the value of an element.
type Visit<'a> = dyn FnMut(u64, &[u8], &[u8]) + 'a;

/// The meta page of a database.
struct Meta {
    page_size: usize,
    root: u64,
    transaction: u64,
}

fn number(bytes: &[u8], at: usize, size: usize) -> Option<u64> {
    let bytes = bytes.get(at..at.checked_add(size)?)?;
    Some(bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn offset(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    usize::try_from(number(bytes, at, size)?).ok()
}

/// Computes the FNV-1a checksum of a meta page.
fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

/// Reads the meta page at the offset `at`.
fn meta(content: &[u8], at: usize) -> Option<Meta> {
    let meta = content.get(at + PAGE_HEADER..at + PAGE_HEADER + 64)?;
    let is_valid =
        number(meta, 0, 4)? == MAGIC && number(meta, 4, 4)? == VERSION && number(meta, 56, 8)? == checksum(&meta[..56]);
    let page_size = offset(meta, 8, 4)?;
    let is_valid = is_valid && page_size >= 512;
    is_valid.then_some(Meta { page_size, root: number(meta, 16, 8)?, transaction: number(meta, 48, 8)? })
}

impl Database {
    /// Reads a file; `None`: there is none.
    pub(super) fn read(path: &Path) -> Result<Option<Self>> {
        let content = match file::read(path, MAX_FILE) {
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            content => content?,
        };
        let first = meta(&content, 0);
        let sizes = first.as_ref().map_or(PAGE_SIZES.to_vec(), |meta| vec![meta.page_size]);
        let second = sizes.into_iter().find_map(|size| meta(&content, size).filter(|meta| meta.page_size == size));
        let newest = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        let Meta { page_size, root, .. } = newest
            .ok_or_else(|| Error::damaged(path, "it is not a database of Docker, or its first pages are damaged"))?;
        Ok(Some(Self { path: path.to_owned(), content, page_size, root }))
    }

    /// The entries of a bucket, by key. A missing bucket has none.
    pub(super) fn bucket(&self, name: &str) -> Result<Entries> {
        self.bucket_at(&[name])
    }

    /// The entries of a bucket inside of others. `path`: the names of the buckets, the outer one first.
    pub(super) fn bucket_at(&self, path: &[&str]) -> Result<Entries> {
        let elements = self.elements(path)?.into_iter().filter(|element| !element.is_bucket);
        Ok(elements.map(|element| (element.key, element.value)).collect())
    }

    /// The names of the buckets in a bucket. Names that are not UTF-8 are left out.
    pub(super) fn buckets_in(&self, path: &[&str]) -> Result<Vec<String>> {
        let elements = self.elements(path)?.into_iter().filter(|element| element.is_bucket);
        Ok(elements.filter_map(|element| String::from_utf8(element.key).ok()).collect())
    }

    /// The elements of a bucket. A missing bucket has none.
    fn elements(&self, path: &[&str]) -> Result<Vec<Element>> {
        let damaged = || Error::damaged(&self.path, format!("bucket {} can't be read", path.join("/")));
        let mut pages = self.content.len() / self.page_size;
        let mut elements = Vec::new();
        self.tree(self.root, 0, &mut pages, &mut |flags, key, value| elements.push(Element::new(flags, key, value)))
            .ok_or_else(damaged)?;
        for name in path {
            let found =
                std::mem::take(&mut elements).into_iter().find(|found| found.is_bucket && found.key == name.as_bytes());
            let Some(Element { value: bucket, .. }) = found else { return Ok(Vec::new()) };
            let mut collect = |flags: u64, key: &[u8], value: &[u8]| elements.push(Element::new(flags, key, value));
            // A small bucket is stored in the entry of its parent, after its header.
            match number(&bucket, 0, 8).ok_or_else(damaged)? {
                0 => leaf(bucket.get(BUCKET_HEADER..).ok_or_else(damaged)?, &mut collect).ok_or_else(damaged)?,
                root => self.tree(root, 0, &mut pages, &mut collect).ok_or_else(damaged)?,
            }
        }
        Ok(elements)
    }

    /// Visits the elements below a page. `None`: the tree is damaged. `pages`: how many pages may still be read, so
    /// that a loop ends.
    fn tree(&self, page: u64, depth: usize, pages: &mut usize, visit: &mut Visit<'_>) -> Option<()> {
        if depth > MAX_DEPTH {
            return None;
        }
        let start = usize::try_from(page).ok()?.checked_mul(self.page_size)?;
        let following = offset(self.content.get(start..)?, 12, 4)?;
        *pages = pages.checked_sub(following)?.checked_sub(1)?;
        let end = following.checked_add(1)?.checked_mul(self.page_size)?.checked_add(start)?;
        let content = self.content.get(start..end)?;
        match number(content, 8, 2)? {
            LEAF => leaf(content, visit),
            BRANCH => {
                for element in 0..offset(content, 10, 2)? {
                    let child = number(content, PAGE_HEADER + element * ELEMENT + 8, 8)?;
                    self.tree(child, depth + 1, pages, visit)?;
                }
                Some(())
            }
            _ => None,
        }
    }
}

/// Visits the elements of a leaf page.
fn leaf(page: &[u8], visit: &mut Visit<'_>) -> Option<()> {
    // Elements that overlap could make a small file fill the memory.
    let mut unused = page.len();
    for element in 0..offset(page, 10, 2)? {
        let at = PAGE_HEADER + element * ELEMENT;
        let key = at.checked_add(offset(page, at + 4, 4)?)?;
        let value = key.checked_add(offset(page, at + 8, 4)?)?;
        let end = value.checked_add(offset(page, at + 12, 4)?)?;
        unused = unused.checked_sub(ELEMENT + end - key)?;
        visit(number(page, at, 4)?, page.get(key..value)?, page.get(value..end)?);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/samples/engine/volumes/metadata.db");

    #[test]
    fn buckets_are_read_and_damage_is_an_error_or_other_entries() {
        let database = Database::read(Path::new(SAMPLE)).unwrap().unwrap();
        let entries = database.bucket("volumes").unwrap();
        assert!(entries.iter().any(|(key, value)| key == b"data" && value.starts_with(b"{\"Name\":\"data\"")));
        assert!(database.bucket("other").unwrap().is_empty());
        assert!(Database::read(Path::new("/nowhere")).unwrap().is_none());

        let whole = std::fs::read(SAMPLE).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(file.path(), content).unwrap();
            Database::read(file.path()).and_then(|database| database.unwrap().bucket("volumes"))
        };
        // One valid meta page is enough.
        let mut damaged = whole.clone();
        damaged[20] ^= 1;
        assert!(read(&damaged).is_ok());
        assert!(read(&[]).is_err() && read(&whole[..4096]).is_err() && read(&[7; 9000]).is_err());
        // No change of a byte may cause a panic or an endless loop.
        for at in (0..whole.len()).step_by(101) {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x55;
            let _ = read(&damaged);
        }
    }

    #[test]
    fn elements_that_overlap_are_refused() {
        let mut page = vec![0; 4096];
        for element in 0..2 {
            page[PAGE_HEADER + element * ELEMENT + 12..][..2].copy_from_slice(&4000_u16.to_le_bytes());
        }
        for (elements, is_valid) in [(1, true), (2, false)] {
            page[10] = elements;
            assert_eq!(leaf(&page, &mut |_, _, _| {}).is_some(), is_valid);
        }
    }
}
