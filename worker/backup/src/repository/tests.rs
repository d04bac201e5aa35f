//! Directories with all kinds of files go into a repository and come back, also by restic's own program.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout)]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};

use super::format::{Node, NodeKind, Tree};
use super::pack::PackWriter;
use super::text::Name;
use super::*;

const PASSWORD: &str = "a good password";

fn open(directory: &Path, create: bool) -> io::Result<Repository> {
    let target = directory.to_str().unwrap().to_owned();
    let location = Location { target, password: PASSWORD.to_owned(), ..Location::default() };
    Repository::open(&location, "node-1", create, CancellationToken::new())
}

/// Creates one file of each kind.
fn fill(directory: &Path) {
    let inner = directory.join("inner");
    fs::create_dir(&inner).unwrap();
    // All chunks of this file differ.
    let large: Vec<u8> = (0..700_000_u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()).collect();
    fs::write(directory.join("large"), &large).unwrap();
    fs::hard_link(directory.join("large"), inner.join("same")).unwrap();
    fs::write(inner.join(OsStr::from_bytes(b"line\nbreak\xff")), "odd name").unwrap();
    let sparse = fs::File::create(directory.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 20 << 20).unwrap();
    fs::write(directory.join("program"), "#!/bin/sh").unwrap();
    setxattr(directory.join("program"), "user.note", b"\0value", XattrFlags::empty()).unwrap();
    symlink("/etc/passwd", directory.join("link")).unwrap();
    mknodat(CWD, directory.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    if rustix::process::geteuid().is_root() {
        mknodat(CWD, directory.join("device"), FileType::CharacterDevice, Mode::RUSR, 0x103).unwrap();
        chown(directory.join("program"), Some(999), Some(998)).unwrap();
        lchown(directory.join("link"), Some(7), Some(8)).unwrap();
        chown(directory, Some(70), Some(70)).unwrap();
    }
    fs::set_permissions(directory.join("program"), fs::Permissions::from_mode(0o4750)).unwrap();
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700)).unwrap();
    fs::File::open(&inner)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH + std::time::Duration::new(1_000_000, 5))
        .unwrap();
}

/// What a restored directory must have in common with its original.
fn describe(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut left = vec![directory.to_owned()];
    while let Some(path) = left.pop() {
        let about = fs::symlink_metadata(&path).unwrap();
        let kind = about.file_type();
        let (mut content, mut size) = (String::new(), 0);
        if kind.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if kind.is_symlink() {
            content = fs::read_link(&path).unwrap().display().to_string();
        } else if kind.is_file() {
            content = Id::of(&fs::read(&path).unwrap()).to_string();
            size = about.size();
            let file = fs::File::open(&path).unwrap();
            content += &format!("{:?}", skep_tree::attributes(std::os::fd::AsFd::as_fd(&file)).unwrap());
        }
        // restic does not restore the time of links on all systems.
        let time = if kind.is_symlink() { 0 } else { about.mtime_nsec() + about.mtime() };
        let links = if kind.is_dir() { 0 } else { about.nlink() };
        let line = format!(
            "{:o} {}:{} {time} {size} {links} {} {content}",
            about.mode(),
            about.uid(),
            about.gid(),
            about.rdev()
        );
        found.insert(path.strip_prefix(directory).unwrap().to_owned(), line);
    }
    found
}

/// Restores the newest snapshot, and returns the directory.
fn restore(repository: &mut Repository, temp: &Path, name: &str) -> PathBuf {
    let into = temp.join(name);
    fs::create_dir(&into).unwrap();
    let (_, snapshot) = repository.find("data", "").unwrap();
    repository.restore(&snapshot, &into, &mut |_| {}).unwrap();
    into
}

#[test]
fn a_directory_comes_back_as_it_was() {
    let temp = tempfile::tempdir().unwrap();
    let (source, target) = (temp.path().join("data"), temp.path().join("repository"));
    fs::create_dir(&source).unwrap();
    fill(&source);
    assert!(open(&target, false).unwrap_err().to_string().contains("is no repository"));
    let mut repository = open(&target, true).unwrap();
    let (_, first) = repository.back_up(&source, "data", &mut |_| {}).unwrap();
    assert!(first.added > 1 << 20 && first.size > 20 << 20, "{first:?}");
    let copy = restore(&mut repository, temp.path(), "copy");
    assert_eq!(describe(&copy), describe(&source));
    assert!(fs::metadata(copy.join("sparse")).unwrap().blocks() < 1024, "the holes of a file are gone");

    // The second backup has one new small file, and the repository is opened again.
    fs::write(source.join("new"), "new").unwrap();
    let mut repository = open(&target, true).unwrap();
    let killed = super::format::Lock {
        time: jiff::Timestamp::now(),
        exclusive: true,
        hostname: "node-1".to_owned(),
        username: String::new(),
        pid: u32::MAX,
    };
    repository.write_file(FileKind::Lock, &killed).unwrap();
    let (_, second) = repository.back_up(&source, "data", &mut |_| {}).unwrap();
    assert!(second.added < 10_000 && second.files == first.files + 1, "{second:?}");

    let restic = |arguments: &[&str]| restic(&target, arguments);
    if let Some(checked) = restic(&["check", "--read-data"]) {
        assert!(checked.contains("no errors were found"), "{checked}");
        let there = temp.path().join("by-restic");
        restic(&["restore", "latest", "--target", there.to_str().unwrap()]);
        assert_eq!(describe(&there.join("data")), describe(&source));
        // restic cuts files at the same places, and finds all data in the repository.
        let backup = restic(&["backup", source.to_str().unwrap()]).unwrap();
        let added = backup.lines().find(|line| line.contains("Added to the repo")).unwrap_or_default().to_owned();
        assert!(added.contains(" KiB") || added.contains(" B "), "{backup}");
        let (id, snapshot) = open(&target, false).unwrap().snapshots().unwrap().pop().unwrap();
        let into = temp.path().join("from-restic");
        fs::create_dir(&into).unwrap();
        repository.restore(&snapshot, &into, &mut |_| {}).unwrap();
        assert_eq!(describe(&into), describe(&source));
        restic(&["forget", &id.to_string()]);
    }

    // Only the newest snapshot stays, and the data of the large file goes.
    fs::remove_file(source.join("large")).unwrap();
    fs::remove_file(source.join("inner/same")).unwrap();
    repository.back_up(&source, "data", &mut |_| {}).unwrap();
    let size = |path: &Path| describe(path).len();
    let before = size(&target.join("data"));
    assert_eq!(repository.keep_newest("data", 1).unwrap(), 2);
    assert!(size(&target.join("data")) < before, "no data was removed");
    assert_eq!(describe(&restore(&mut open(&target, false).unwrap(), temp.path(), "last")), describe(&source));
    if let Some(checked) = restic(&["check", "--read-data"]) {
        assert!(checked.contains("no errors were found"), "{checked}");
    }
    let location = Location { target: target.to_str().unwrap().into(), password: "x".into(), ..Location::default() };
    let error = Repository::open(&location, "", false, CancellationToken::new()).unwrap_err();
    assert!(error.to_string().contains("wrong password"), "{error}");
}

#[test]
fn nodes_with_the_same_schedule_create_one_repository_and_lost_files_are_stored_again() {
    let temp = tempfile::tempdir().unwrap();
    let (source, target) = (temp.path().join("data"), temp.path().join("repository"));
    fs::create_dir(&source).unwrap();
    fill(&source);
    std::thread::scope(|scope| {
        let backup = |number: usize| {
            let (source, target) = (&source, &target);
            move || open(target, true)?.back_up(source, &format!("data-{number}"), &mut |_| {})
        };
        let backups: Vec<_> = (0..3).map(|number| scope.spawn(backup(number))).collect();
        for backup in backups {
            backup.join().unwrap().unwrap();
        }
    });
    let mut repository = open(&target, false).unwrap();
    assert_eq!((repository.snapshots().unwrap().len(), repository.store.list(FileKind::Key).unwrap().len()), (3, 1));

    fs::remove_dir_all(target.join("data")).unwrap();
    let (id, snapshot) = repository.find("data-0", "").unwrap();
    let into = temp.path().join("incomplete");
    fs::create_dir(&into).unwrap();
    assert!(repository.restore(&snapshot, &into, &mut |_| {}).is_err(), "{id} is complete");
    repository.back_up(&source, "data-0", &mut |_| {}).unwrap();
    let mut repository = open(&target, false).unwrap();
    let (_, snapshot) = repository.find("data-0", "").unwrap();
    let into = temp.path().join("complete");
    fs::create_dir(&into).unwrap();
    repository.restore(&snapshot, &into, &mut |_| {}).unwrap();
    assert_eq!(describe(&into), describe(&source));
}

#[test]
fn a_backup_waits_while_data_is_removed() {
    let temp = tempfile::tempdir().unwrap();
    let (source, target) = (temp.path().join("data"), temp.path().join("repository"));
    fs::create_dir(&source).unwrap();
    let (mut one, mut other) = (open(&target, true).unwrap(), open(&target, true).unwrap());
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let backup = one
            .with_lock(true, |one| {
                let backup = scope.spawn(move || {
                    let backup = other.back_up(&source, "data", &mut |_| {});
                    sender.send(()).unwrap();
                    backup.unwrap()
                });
                let wait = std::time::Duration::from_millis(500);
                assert!(receiver.recv_timeout(wait).is_err(), "the backup did not wait");
                assert!(one.snapshots()?.is_empty());
                Ok(backup)
            })
            .unwrap();
        backup.join().unwrap();
    });
    assert_eq!((one.snapshots().unwrap().len(), one.store.list(FileKind::Lock).unwrap().len()), (1, 0));
}

/// Runs restic with a repository; `None`: this machine does not have it.
fn restic(repository: &Path, arguments: &[&str]) -> Option<String> {
    let own = std::env::current_exe().unwrap();
    let program =
        own.ancestors().map(|above| above.join("test-clients/restic/usr/bin/restic")).find(|path| path.exists());
    let Some(program) = program else {
        println!("UNTESTED: restic is not in test-clients of the build directory: `make setup-test` installs it");
        return None;
    };
    let output = Command::new(program)
        .args(["--no-cache", "--repo"])
        .arg(repository)
        .args(arguments)
        .env("RESTIC_PASSWORD", PASSWORD)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "restic {arguments:?}: {text}");
    Some(text)
}

#[test]
fn a_hostile_snapshot_writes_nothing_outside() {
    let temp = tempfile::tempdir().unwrap();
    let mut repository = open(&temp.path().join("repository"), true).unwrap();
    let node = |name: &str, kind, subtree, linktarget: &str| Node {
        name: Name(name.into()),
        kind,
        mode: 0o755,
        linktarget: linktarget.to_owned(),
        subtree,
        ..Node::default()
    };
    let file = |name: &str| node(name, NodeKind::File, None, "");
    let outside = temp.path().to_str().unwrap().to_owned();
    let write = |repository: &mut Repository, nodes: Vec<Node>| {
        let mut writer = PackWriter::default();
        let id = writer.add(repository, BlobKind::Tree, &serde_json::to_vec(&Tree { nodes }).unwrap()).unwrap();
        writer.finish(repository).unwrap();
        id
    };
    let inner = write(&mut repository, vec![file("escaped")]);
    for (number, nodes) in [
        vec![file("../escaped")],
        vec![node("..", NodeKind::Dir, Some(inner), "")],
        vec![node("out", NodeKind::Symlink, None, &outside), node("out", NodeKind::Dir, Some(inner), "")],
        vec![node("escaped", NodeKind::Symlink, None, &format!("{outside}/escaped")), file("escaped")],
    ]
    .into_iter()
    .enumerate()
    {
        let subtree = write(&mut repository, nodes);
        let tree = write(&mut repository, vec![node("data", NodeKind::Dir, Some(subtree), "")]);
        let snapshot = Snapshot {
            time: jiff::Timestamp::now(),
            parent: None,
            tree,
            paths: vec!["/data".to_owned()],
            hostname: String::new(),
            username: String::new(),
            tags: Vec::new(),
        };
        let into = temp.path().join(number.to_string());
        fs::create_dir(&into).unwrap();
        repository.restore(&snapshot, &into, &mut |_| {}).unwrap_err();
        assert!(!temp.path().join("escaped").exists(), "case {number}");
    }
}
