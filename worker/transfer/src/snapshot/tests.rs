//! Copies real snapshots of btrfs, with the kernel's lists of changes.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::*;
use crate::TreeReceiver;
use crate::tests::{disturb, listing};

/// A mounted btrfs with the tree `live/data`, and its copy.
struct SnapshotMirror {
    dir: TempDir,
    passes: u32,
}

impl SnapshotMirror {
    fn new() -> Option<Self> {
        let mirror = Self { dir: tempfile::tempdir().unwrap(), passes: 0 };
        let script = "truncate -s 1G image && mkfs.btrfs -q image && mkdir disk && mount -o loop,nobarrier image disk && \
                      btrfs subvolume create disk/live && mkdir disk/live/data";
        if mirror.run(script).is_none() {
            eprintln!("UNTESTED: snapshots of btrfs need root, btrfs-progs and loop devices");
            return None;
        }
        Some(mirror)
    }

    fn run(&self, script: &str) -> Option<Vec<u8>> {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.dir).output().unwrap();
        output.status.success().then_some(output.stdout)
    }

    fn tree(&self, subvolume: impl ToString) -> PathBuf {
        self.dir.path().join("disk").join(subvolume.to_string()).join("data")
    }

    /// Makes a pass with a new receiver, and compares the trees. Returns the bytes of data.
    fn pass(&mut self) -> usize {
        let (old, new, copy) = (self.passes, self.passes + 1, self.tree("copy"));
        self.passes = new;
        self.run(&format!("btrfs subvolume snapshot -r disk/live disk/{new}")).unwrap();
        let stream = (old > 0).then(|| self.run(&format!("btrfs send --no-data -p disk/{old} disk/{new}")).unwrap());
        let (changes, old) = (stream.map(|stream| ChangedPaths::read(&*stream).unwrap()), self.tree(old));
        let (mut receiver, mut bytes) = (TreeReceiver::create(&copy, &self.tree("store")).unwrap(), 0);
        let mut send = |piece: TreePiece| {
            for change in &piece.changes {
                if let Some(Kind::Data(data)) = &change.kind {
                    bytes += data.content.len();
                }
            }
            receiver.apply(piece).unwrap();
            true
        };
        let old = changes.as_ref().map(|changes| (old.as_path(), changes.at(Path::new("data"))));
        send_snapshot(old, &self.tree(new), &mut send).unwrap();
        assert_eq!(listing(&copy), listing(&self.tree(new)), "pass {new}");
        assert_eq!(self.hash("copy"), self.hash(new));
        bytes
    }

    fn hash(&self, subvolume: impl ToString) -> [u8; 32] {
        hash_tree(&self.tree(subvolume), &|| true).unwrap()
    }
}

impl Drop for SnapshotMirror {
    fn drop(&mut self) {
        self.run("umount --lazy disk");
    }
}

#[test]
fn only_changed_blocks_travel_and_a_hash_finds_a_damaged_copy() {
    let Some(mut mirror) = SnapshotMirror::new() else { return };
    for (script, bytes) in [
        ("mkdir a; head -c 1M /dev/urandom > a/file", 1 << 20),
        ("true", 0),
        ("dd if=/dev/urandom of=a/file bs=8k seek=5 count=1 conv=notrunc", 8192),
        ("mv a b; ln b/file again; chown 7:8 again", 0),
        ("fallocate --punch-hole --offset 64k --length 64k again; truncate -s 512k again; truncate -s 2M again", 0),
        ("mv b c; echo x >> c/file", 2),
        ("mkdir ../new; echo x > ../new/file; cd ..; rm -r data; mv new data", 2),
        // The number of the inode is used again.
        ("rm file; cd ../../..; umount disk; mount -o loop image disk; truncate -s 2 disk/live/data/file", 0),
    ] {
        mirror.run(&format!("cd disk/live/data; {script}")).unwrap();
        assert_eq!(mirror.pass(), bytes, "{script}");
    }
    fs::write(mirror.tree("copy").join("file"), "y\n").unwrap();
    assert_ne!(mirror.hash("copy"), mirror.hash("live"));
}

#[test]
fn a_copy_equals_each_snapshot_of_random_changes() {
    let Some(mut mirror) = SnapshotMirror::new() else { return };
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..std::env::var("SKEP_PASSES").map_or(200, |passes| passes.parse().unwrap()) {
        for _ in 0..random.random_range(1..30) {
            let _ = disturb(&mirror.tree("live"), &mut random);
        }
        mirror.pass();
    }
}
