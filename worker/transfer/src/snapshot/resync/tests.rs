//! Resyncs real trees, and feeds the sender what a hostile standby could send.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::*;
use crate::tests::{disturb, listing, punch, writable};
use crate::{MAX_PIECE_BYTES, TreeReceiver};

/// The trees `source` and `copy`.
struct Trees(TempDir);

impl Trees {
    fn new() -> Self {
        let trees = Self(tempfile::tempdir_in("/dev/shm").unwrap());
        ["source", "copy"].iter().for_each(|tree| fs::create_dir(trees.path(tree)).unwrap());
        trees
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    /// Changes the copy while its index is read, as a standby does, and compares the trees. Returns the bytes of data.
    fn resync(&self) -> u64 {
        let (source, copy, mut bytes) = (self.path("source"), self.path("copy"), 0);
        let mut receiver = TreeReceiver::create(&copy, &self.path("store")).unwrap();
        let mut send = |piece: TreePiece| {
            for change in &piece.changes {
                if let Some(Kind::Data(data)) = &change.kind {
                    bytes += data.content.len() as u64;
                }
            }
            receiver.apply(piece).unwrap();
            true
        };
        std::thread::scope(|scope| {
            // Without a buffer, the changes follow the index as closely as they can.
            let (entries, index) = sync_channel(0);
            let copy = &copy;
            scope.spawn(move || index_tree(copy, &mut |entry| entries.send(entry).is_ok()).unwrap());
            resync_snapshot(&mut index.into_iter(), &source, &mut send).unwrap();
        });
        assert_eq!(listing(&copy), listing(&source));
        bytes
    }
}

/// Changes a file that needs several pieces, so that the first ones arrive while its index is read.
fn disturb_large(top: &Path, random: &mut StdRng) -> std::io::Result<()> {
    let file = writable(&top.join(["a/large", "large"][random.random_range(0..2)]))?;
    let (offset, length) = (random.random_range(0..24 * BLOCK_BYTES), random.random_range(1..20 * BLOCK_BYTES));
    match random.random_range(0..4) {
        0 => file.set_len(offset),
        1 => punch(&file, offset, length),
        _ => file.write_all_at(&vec![random.random_range(0..3); length as usize], offset),
    }
}

fn disturb_tree(top: &Path, random: &mut StdRng, changes: u32) {
    for _ in 0..changes {
        drop(if random.random_ratio(1, 8) { disturb_large(top, random) } else { disturb(top, random) });
    }
}

#[test]
fn any_earlier_tree_becomes_equal_to_the_source() {
    for seed in 0..std::env::var("SKEP_PASSES").map_or(40, |seeds| seeds.parse().unwrap()) {
        let (trees, mut random) = (Trees::new(), StdRng::seed_from_u64(seed));
        // At first the trees are unrelated. Then both change after they were equal, as in a failover.
        for changes in [60, 20, 5, 1] {
            ["source", "copy"].iter().for_each(|tree| disturb_tree(&trees.path(tree), &mut random, changes));
            trees.resync();
        }
    }
}

#[test]
fn only_blocks_that_differ_travel() {
    type Change = fn(&File) -> std::io::Result<()>;
    const SIZE: u64 = 40 * BLOCK_BYTES;
    let table: [(&str, &str, Change, u64); 9] = [
        ("nothing", "source", |_| Ok(()), 0),
        ("a byte", "source", |file| file.write_all_at(b"x", 3 * BLOCK_BYTES + 1), BLOCK_BYTES),
        ("a write that was lost", "copy", |file| file.write_all_at(b"x", 0), BLOCK_BYTES),
        ("appended", "source", |file| file.write_all_at(b"xy", SIZE), 2),
        ("an end that was lost", "copy", |file| file.write_all_at(b"xy", SIZE), 0),
        ("cut", "source", |file| file.set_len(BLOCK_BYTES + 5), 5),
        ("a hole", "source", |file| punch(file, BLOCK_BYTES, 2 * BLOCK_BYTES), 0),
        ("a filled hole", "copy", |file| punch(file, BLOCK_BYTES, 2 * BLOCK_BYTES), 2 * BLOCK_BYTES),
        ("a time", "source", |file| file.set_modified(std::time::UNIX_EPOCH), 0),
    ];
    for (what, tree, change, expected) in table {
        let trees = Trees::new();
        fs::create_dir(trees.path("source/d")).unwrap();
        fs::write(trees.path("source/d/big"), vec![1; SIZE as usize]).unwrap();
        assert_eq!(trees.resync(), SIZE);
        change(&writable(&trees.path(tree).join("d/big")).unwrap()).unwrap();
        assert_eq!(trees.resync(), expected, "{what}");
    }
}

#[test]
fn a_hostile_index_changes_no_source_and_exceeds_no_limit() {
    let trees = Trees::new();
    fs::create_dir(trees.path("source/a")).unwrap();
    for file in ["source/a/b", "source/b"] {
        fs::write(trees.path(file), vec![1; 3 * BLOCK_BYTES as usize]).unwrap();
    }
    let before = listing(&trees.path("source"));
    let names = ["a", "b", "..", "", "../copy", "a/b", &"x".repeat(60_000)].map(|name| bytes(OsStr::new(name)));
    let (mut random, mut accepted) = (StdRng::seed_from_u64(1), 0);
    for _ in 0..2000 {
        let length = random.random_range(0..12);
        let mut index = (0..length).map(|_| {
            let name = names[random.random_range(0..names.len())].clone();
            let offset = [0, 1, BLOCK_BYTES, u64::MAX][random.random_range(0..4)];
            let kind = match random.random_range(0..10) {
                0 => None,
                1 => Some(Index::Directory(name)),
                2 | 3 => Some(Index::File(name)),
                4 => Some(Index::Other(name)),
                5 | 6 => Some(Index::Block(IndexBlock { offset, hash: vec![0; random.random_range(15..17)].into() })),
                _ => Some(Index::End(true)),
            };
            IndexEntry { kind }
        });
        let mut is_complete = false;
        let result = resync_snapshot(&mut index, &trees.path("source"), &mut |piece| {
            assert!(piece.encoded_len() <= MAX_PIECE_BYTES);
            is_complete |= piece.end;
            true
        });
        assert!(matches!(result, Ok(()) | Err(Error::Invalid(_) | Error::Interrupted)), "{result:?}");
        assert_eq!(is_complete, result.is_ok());
        accepted += u32::from(is_complete);
    }
    assert!(accepted > 0);
    assert_eq!(listing(&trees.path("source")), before);
}

#[test]
fn an_index_that_ends_early_completes_no_pass() {
    let trees = Trees::new();
    fs::create_dir(trees.path("source/d")).unwrap();
    fs::write(trees.path("source/d/file"), vec![1; 2 * BLOCK_BYTES as usize]).unwrap();
    let mut index = Vec::new();
    let mut collect = |entry| {
        index.push(entry);
        true
    };
    index_tree(&trees.path("source"), &mut collect).unwrap();
    for length in 0..index.len() {
        let result = resync_snapshot(&mut index[..length].iter().cloned(), &trees.path("source"), &mut |_| true);
        assert!(matches!(result, Err(Error::Interrupted)), "{length}: {result:?}");
    }
}
