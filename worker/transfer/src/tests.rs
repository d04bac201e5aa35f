//! Copies real trees, and feeds the receiver what a hostile node could send.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, XattrFlags, fallocate, mknodat, removexattr, setxattr};
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{
    ExtendedAttribute, FileAttributes, FileData, FileHole, NamedFile, RegularFile, SpecialFile, TreeChange, TreePiece,
};
use tempfile::TempDir;

use super::*;
use crate::fingerprint::Horizon;

const BLOCK: u64 = 8 << 10;

/// A tree and its copy.
struct Mirror {
    dir: TempDir,
    sender: TreeSender,
    receiver: TreeReceiver,
}

/// What a pass has sent.
#[derive(Debug, Default, PartialEq, Eq)]
struct Traffic {
    data_bytes: u64,
    opened_files: usize,
}

impl Mirror {
    /// In memory, because a pass syncs its file system.
    fn new() -> Self {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::create_dir(dir.path().join("from")).unwrap();
        let sender = TreeSender::new(&dir.path().join("from")).unwrap();
        let receiver = TreeReceiver::create(&dir.path().join("to"), &dir.path().join("store")).unwrap();
        Self { dir, sender, receiver }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join("from").join(path)
    }

    fn file(&self, path: &str) -> File {
        writable(&self.path(path)).unwrap()
    }

    fn pass(&mut self, kind: PassKind) -> Traffic {
        let mut traffic = Traffic::default();
        let mut send = |piece: TreePiece| {
            for change in &piece.changes {
                match &change.kind {
                    Some(Kind::Data(data)) => traffic.data_bytes += data.content.len() as u64,
                    Some(Kind::Open(_)) => traffic.opened_files += 1,
                    _ => {}
                }
            }
            self.receiver.apply(piece).unwrap();
            true
        };
        self.sender.pass(kind, &mut send).unwrap();
        traffic
    }

    /// Makes the last pass, and compares the trees.
    fn finish(mut self) -> (Traffic, TempDir) {
        let traffic = self.pass(PassKind::Last);
        self.receiver.finish().unwrap();
        assert_eq!(listing(&self.dir.path().join("to")), listing(&self.dir.path().join("from")));
        (traffic, self.dir)
    }
}

pub(crate) fn writable(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).open(path)
}

/// A line with all properties for each file of a tree.
pub(crate) fn listing(top: &Path) -> Vec<String> {
    let (mut lines, mut first_names, mut paths) = (Vec::new(), BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(path) = paths.pop() {
        let full = top.join(&path);
        let file = fs::symlink_metadata(&full).unwrap();
        let mut attributes = attributes::basic(&file);
        if file.is_dir() || file.is_file() {
            attributes = attributes::read(File::open(&full).unwrap().as_fd(), &file).unwrap();
            attributes.extended.sort_by(|a, b| a.name.cmp(&b.name));
        }
        // Reading changes them.
        (attributes.accessed_s, attributes.accessed_ns) = (0, 0);
        if file.is_dir() {
            let names = skep_tree::root::names(File::open(&full).unwrap()).unwrap();
            paths.extend(names.into_iter().map(|name| path.join(name)));
        }
        let content = file.is_file().then(|| blake3::hash(&fs::read(&full).unwrap()));
        let first_name = first_names.entry(file.ino()).or_insert_with(|| path.clone());
        let (target, links, device) = (fs::read_link(&full).ok(), file.nlink(), file.rdev());
        lines.push(format!("{path:?} {first_name:?} {links} {content:?} {target:?} {device} {attributes:?}"));
    }
    lines
}

#[test]
fn a_copy_has_all_properties_of_all_kinds_of_files() {
    let mut mirror = Mirror::new();
    fs::create_dir_all(mirror.path("a/b")).unwrap();
    fs::write(mirror.path("a/b/program"), "text").unwrap();
    fs::write(mirror.path("empty"), "").unwrap();
    fs::hard_link(mirror.path("a/b/program"), mirror.path("again")).unwrap();
    symlink("/etc/passwd", mirror.path("link")).unwrap();
    fs::hard_link(mirror.path("link"), mirror.path("a/link")).unwrap();
    mknodat(CWD, mirror.path("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    mirror.file("sparse").write_all_at(b"end", 8 << 20).unwrap();
    // These need root, or a recent kernel.
    let _ = mknodat(CWD, mirror.path("null"), FileType::CharacterDevice, Mode::RUSR, rustix::fs::makedev(1, 3));
    for path in ["", "again", "link"] {
        let _ = lchown(mirror.path(path), Some(70), Some(71));
        let _ = setxattr(mirror.path(if path == "link" { "a" } else { path }), "user.note", b"x", XattrFlags::empty());
    }
    fs::set_permissions(mirror.path("again"), Permissions::from_mode(0o4751)).unwrap();
    mirror.file("empty").set_modified(UNIX_EPOCH + Duration::new(1000, 7)).unwrap();
    assert_eq!(mirror.pass(PassKind::Live).data_bytes, 4 + 3);
    let _ = removexattr(mirror.path("a"), "user.note");
    let (_, dir) = mirror.finish();
    assert!(fs::metadata(dir.path().join("to/sparse")).unwrap().blocks() * 512 < 4 << 20, "the hole was filled");
}

#[test]
fn only_changed_blocks_travel() {
    type Change = fn(&Mirror);
    let table: [(&str, Change, u64); 9] = [
        ("nothing", |_| {}, 0),
        ("a byte", |mirror| mirror.file("d/big").write_all_at(b"x", 3 * BLOCK + 1).unwrap(), BLOCK),
        ("a byte of a small file", |mirror| mirror.file("small").write_all_at(b"x", 0).unwrap(), BLOCK),
        ("appended", |mirror| mirror.file("d/big").write_all_at(b"xy", 100 * BLOCK).unwrap(), 2),
        ("cut", |mirror| mirror.file("d/big").set_len(BLOCK + 5).unwrap(), 5),
        ("renamed", |mirror| fs::rename(mirror.path("d/big"), mirror.path("new")).unwrap(), 0),
        ("its directory renamed", |mirror| fs::rename(mirror.path("d"), mirror.path("e")).unwrap(), 0),
        ("a second name", |mirror| fs::hard_link(mirror.path("d/big"), mirror.path("a")).unwrap(), 0),
        ("a hole", |mirror| punch(&mirror.file("d/big"), BLOCK, 2 * BLOCK).unwrap(), 0),
    ];
    for (what, change, expected) in table {
        let mut mirror = Mirror::new();
        fs::create_dir(mirror.path("d")).unwrap();
        fs::write(mirror.path("d/big"), vec![1; 100 * BLOCK as usize]).unwrap();
        fs::write(mirror.path("small"), vec![1; 2 * BLOCK as usize]).unwrap();
        assert_eq!(mirror.pass(PassKind::Live).data_bytes, 102 * BLOCK);
        change(&mirror);
        assert_eq!(mirror.finish().0.data_bytes, expected, "{what}");
    }
}

pub(crate) fn punch(file: &File, offset: u64, length: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
}

#[test]
#[expect(clippy::print_stdout, reason = "tells what the test leaves out")]
fn a_change_after_the_start_of_a_pass_is_never_trusted() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let horizon = Horizon::establish(File::open(dir.path()).unwrap()).unwrap();
    if horizon.trusted(&fs::metadata("/bin/sh").unwrap()).is_none() {
        return println!("UNTESTED: the file system of /var/tmp does not track changes");
    }
    assert_eq!(horizon.trusted(&writable(&dir.path().join("new")).unwrap().metadata().unwrap()), None);
}

#[test]
fn the_last_pass_reads_only_files_that_may_have_changed() {
    let mut mirror = Mirror::new();
    let write = |name: &str| {
        fs::write(mirror.path(name), "old").unwrap();
        let file = fs::metadata(mirror.path(name)).unwrap();
        (file.ctime(), file.ctime_nsec())
    };
    let aged = write("same").max(write("disguised"));
    // Change times can't be set, so the last file is written until the clock of the file system has ticked.
    let (seconds, nanos) = (0..1_000_000).map(|_| write("disguised-later")).find(|now| *now > aged).unwrap();
    let mut send = |piece| mirror.receiver.apply(piece).is_ok();
    mirror.sender.pass_with(PassKind::Live, Horizon(seconds, nanos), &mut send).unwrap();
    for name in ["disguised", "disguised-later"] {
        let (file, before) = (mirror.file(name), fs::metadata(mirror.path(name)).unwrap());
        file.write_all_at(b"new", 0).unwrap();
        file.set_modified(before.modified().unwrap()).unwrap();
    }
    assert_eq!(mirror.finish().0, Traffic { data_bytes: 6, opened_files: 2 });
}

#[test]
fn times_of_a_file_system_without_write_back_are_not_trusted() {
    let mut mirror = Mirror::new();
    let horizon = Horizon::establish(File::open(mirror.path("")).unwrap()).unwrap();
    assert_eq!(horizon.trusted(&fs::metadata("/bin/sh").unwrap()), None);
    fs::write(mirror.path("mapped"), "x").unwrap();
    mirror.pass(PassKind::Live);
    assert_eq!(mirror.finish().0, Traffic { data_bytes: 0, opened_files: 1 });
}

/// Changes a random file of a few. Most changes fail, because the file is missing or has another type.
pub(crate) fn disturb(top: &Path, random: &mut StdRng) -> io::Result<()> {
    const PATHS: [&str; 8] = ["a", "b", "c", "a/a", "a/b", "b/a", "b/b", "a/a/a"];
    let [path, other] = [(); 2].map(|()| top.join(PATHS[random.random_range(0..PATHS.len())]));
    let (offset, length) = (random.random_range(0..12 * BLOCK), random.random_range(1..3 * BLOCK));
    match random.random_range(0..12) {
        0 | 1 => fs::create_dir(path),
        2 => fs::rename(path, other),
        3 => fs::hard_link(path, other),
        4 => symlink("/nowhere/at/all", path),
        5 => skep_tree::remove(&path),
        6 => writable(&path)?.set_len(offset),
        7 => punch(&writable(&path)?, offset, length),
        _ => writable(&path)?.write_all_at(&vec![random.random_range(0..3); length as usize], offset),
    }
}

#[test]
fn the_last_pass_repairs_whatever_was_changed_during_earlier_ones() {
    for seed in 0..40 {
        let (mut mirror, mut random, stop) = (Mirror::new(), StdRng::seed_from_u64(seed), AtomicBool::new(false));
        let top = mirror.path("");
        for _ in 0..10 {
            (0..15).for_each(|_| drop(disturb(&top, &mut random)));
            mirror.pass(PassKind::Live);
        }
        std::thread::scope(|scope| {
            // The thread ends by itself if a pass panics.
            scope.spawn(|| {
                let turns = (0..100_000).take_while(|_| !stop.load(Ordering::Relaxed));
                turns.for_each(|_| drop(disturb(&top, &mut random)));
            });
            for _ in 0..20 {
                mirror.pass(PassKind::Live);
            }
            stop.store(true, Ordering::Relaxed);
        });
        mirror.finish();
    }
}

#[test]
fn a_write_during_the_last_pass_is_an_error() {
    let mut mirror = Mirror::new();
    fs::write(mirror.path("big"), vec![1; 1 << 20]).unwrap();
    let file = mirror.file("big");
    let result = mirror.sender.pass(PassKind::Last, &mut |_| file.write_all_at(b"more", 1 << 20).is_ok());
    assert!(matches!(&result, Err(Error::Changed(path)) if path == Path::new("/big")), "{result:?}");
}

#[test]
fn a_copy_that_another_process_has_changed_is_refused() {
    type Change = fn(&Path) -> io::Result<()>;
    let table: [Change; 3] =
        [|file| fs::remove_file(file), |file| fs::write(file, ""), |file| fs::write(file.with_file_name("new"), "")];
    for change in table {
        let mut mirror = Mirror::new();
        fs::create_dir(mirror.path("d")).unwrap();
        fs::write(mirror.path("d/file"), "rows").unwrap();
        mirror.pass(PassKind::Last);
        change(&mirror.dir.path().join("to/d/file")).unwrap();
        assert!(matches!(mirror.receiver.finish(), Err(Error::Tampered(_))));
    }
}

#[test]
fn a_hostile_sender_changes_nothing_outside_of_the_copy() {
    let outside = tempfile::tempdir_in("/dev/shm").unwrap();
    let victim = outside.path().join("victim");
    fs::write(&victim, "untouched").unwrap();
    let before = listing(outside.path());

    let bytes = |text: &str| prost::bytes::Bytes::from(text.to_owned());
    let special = |mode, target: &Path| {
        let attributes = Some(FileAttributes { mode, ..attributes::basic(&fs::metadata(&victim).unwrap()) });
        let link_target = bytes(target.to_str().unwrap());
        Kind::Special(SpecialFile { number: 1, attributes, link_target, device: 0 })
    };
    let named = |name: &str| NamedFile { name: bytes(name), number: 1 };
    let (open, enter) = (|size| Kind::Open(RegularFile { number: 1, size }), |name: &str| Kind::Enter(bytes(name)));
    let data = |offset| Kind::Data(FileData { offset, content: bytes("hostile") });
    let close = |change: fn(&mut FileAttributes)| {
        let mut attributes = attributes::basic(&fs::metadata(&victim).unwrap());
        change(&mut attributes);
        vec![open(0), Kind::Close(attributes)]
    };
    let (path, link) = (victim.to_str().unwrap(), special(0o120_777, &victim));
    let escape = format!("../../{}/victim", outside.path().file_name().unwrap().display());
    let refused = [
        vec![enter("..")],
        vec![enter("")],
        vec![enter("a\0b")],
        vec![enter(&"x".repeat(256))],
        vec![enter("open")],
        vec![enter("deep"); 300],
        vec![Kind::Leave(true)],
        vec![Kind::Remove(bytes(path))],
        vec![Kind::Remove(bytes(&escape))],
        vec![Kind::Remove(bytes("."))],
        vec![Kind::Recall(named(path))],
        vec![open(0), Kind::Link(named(&escape))],
        vec![link.clone(), open(7), data(0)],
        vec![link.clone(), special(0o010_777, &victim)],
        vec![special(0o010_600, &victim), open(7)],
        vec![special(0o040_700, &victim)],
        vec![data(0)],
        vec![open(6), data(0)],
        vec![open(7), data(u64::MAX)],
        vec![open(u64::MAX)],
        vec![open(7), Kind::Hole(FileHole { offset: 1, length: u64::MAX })],
        vec![open(7)],
        vec![Kind::Forget(7)],
        close(|file| file.uid = u32::MAX),
        close(|file| file.modified_ns = u32::MAX),
        close(|file| file.extended.push(ExtendedAttribute { name: "security.selinux".into(), value: "x".into() })),
    ];
    // The link itself is replaced or removed.
    let to_directory = [special(0o120_777, outside.path()), Kind::Link(named("l"))];
    let harmless = [
        [&to_directory[..], &[enter("l"), Kind::Remove(bytes("victim")), Kind::Leave(true)]].concat(),
        [&to_directory[..], &[Kind::Remove(bytes("l"))]].concat(),
        vec![link, Kind::Link(named("l"))],
    ];
    let table = refused.map(|changes| (changes, false)).into_iter().chain(harmless.map(|changes| (changes, true)));
    for (kinds, is_accepted) in table {
        let changes = kinds.iter().cloned().map(|kind| TreeChange { kind: Some(kind) }).collect();
        let result = Mirror::new().receiver.apply(TreePiece { changes, end: true, ..TreePiece::default() });
        assert_eq!(result.is_ok(), is_accepted, "{kinds:?}: {result:?}");
        assert_eq!(listing(outside.path()), before, "{kinds:?}");
    }
    assert!(Mirror::new().receiver.require_room(u64::MAX).is_err());
}
