//! Directories with all kinds of files go into a repository and come back, also by restic's own program.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout)]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use rustic_core::jiff::{SignedDuration, Timestamp};
use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};

use super::lock::Lock;
use super::*;

mod clean_up;
mod hostile;
mod library;

const PASSWORD: &str = "a good password";

fn open(directory: &Path, create: bool) -> io::Result<Repository> {
    let target = directory.to_str().unwrap().to_owned();
    let location = Location { target, password: PASSWORD.to_owned(), ..Location::default() };
    let machine = Machine { hostname: "node-1".into(), id: Some("first".into()) };
    Repository::open(&location, machine, create, Context::new(CancellationToken::new()))
}

#[test]
fn machines_with_one_host_name_keep_their_own_snapshots() -> io::Result<()> {
    let (place, content) = (tempfile::tempdir()?, tempfile::tempdir()?);
    std::fs::write(content.path().join("file"), "text")?;
    let mut repository = open(place.path(), true)?;
    for id in ["first", "second", "second"] {
        repository.machine.id = Some(id.into());
        let (made, _) = repository.back_up(content.path(), "data", Timestamp::now())?;
        repository.keep_newest("data", 1, &made, Timestamp::UNIX_EPOCH)?;
    }
    assert_eq!(repository.snapshots()?.len(), 2);
    assert!(repository.find("data", "").unwrap_err().to_string().contains("several nodes"));
    // The volume was created before both backups, between them, and after them.
    let newest = repository.snapshots()?.remove(1);
    for (created, is_clear) in [(Timestamp::MIN, true), (newest.time, false), (Timestamp::MAX, true)] {
        assert_eq!(repository.require_one_volume("data", &newest, Some(created)).is_ok(), is_clear);
    }
    // No node has the volume any more. Its successor was backed up, or it was empty in the end.
    let empty = tempfile::tempdir()?;
    for (name, created, last, problem) in [
        ("same", Timestamp::UNIX_EPOCH, content.path(), None),
        ("again", Timestamp::now(), content.path(), Some("was recreated")),
        ("emptied", Timestamp::UNIX_EPOCH, empty.path(), Some("has no data")),
    ] {
        repository.volume_created = Some(Timestamp::UNIX_EPOCH);
        repository.back_up(content.path(), name, Timestamp::now())?;
        repository.volume_created = Some(created);
        repository.back_up(last, name, Timestamp::now())?;
        let error = repository.require_one_volume(name, &repository.find(name, "")?, None).err();
        assert_eq!(error.is_some(), problem.is_some(), "{name}: {error:?}");
        assert!(error.is_none_or(|error| error.to_string().contains(problem.unwrap_or_default())), "{name}");
    }
    Ok(())
}

#[test]
fn data_that_is_older_than_the_last_snapshot_is_noticed() -> io::Result<()> {
    let (_temp, source, target) = directories();
    let mut repository = open(&target, true)?;
    let data_version = |(identity, epoch, generation)| Some(DataVersion { identity, epoch, generation });
    repository.data_version = data_version((1, 2, 5));
    back_up(&repository, &source);
    for (what, own, expected) in [
        ("at rest", (1, 2, 5), true),
        ("a reset disk", (1, 2, 4), false),
        ("from before a move", (1, 1, 9), false),
        ("adopted", (1, 3, 1), true),
        ("another volume", (2, 0, 1), true),
    ] {
        repository.data_version = data_version(own);
        assert_eq!(repository.require_progress("data").is_ok(), expected, "{what}");
    }
    Ok(())
}

#[test]
fn an_id_names_no_other_snapshot() -> io::Result<()> {
    let (_temp, source, target) = directories();
    let repository = open(&target, true)?;
    let [recorded, forged] = [(); 2].map(|()| back_up(&repository, &source).id());
    fs::rename(target.join("snapshots").join(forged), target.join("snapshots").join(&recorded))?;
    assert!(repository.find("data", &recorded).unwrap_err().to_string().contains("is damaged"));
    Ok(())
}

#[test]
fn an_image_is_found_behind_a_snapshot_that_lacks_it() -> io::Result<()> {
    let (temp, source, target) = directories();
    let (repository, digest) = (open(&target, true)?, skep_image::Digest::of(b""));
    let image = |name: &&str| {
        let manifest = (&digest, "");
        serde_json::json!({ "name": name, "is_tagged": true, "indexes": [], "manifest": manifest, "config": digest })
    };
    let mut ids = Vec::new();
    for names in [&["a", "b"][..], &["a"], &[]] {
        fs::write(source.join("images.json"), serde_json::to_vec(&names.iter().map(image).collect::<Vec<_>>())?)?;
        ids.push(back_up(&repository, &source).id());
    }
    let found = crate::images::find_saved(&repository, vec!["a", "b", "c"], temp.path())?;
    let found: Vec<_> = found.into_iter().map(|(snapshot, names)| (snapshot.id(), names.concat())).collect();
    assert_eq!(found, [(ids[1].clone(), "a".to_owned()), (ids[0].clone(), "b".to_owned())]);
    Ok(())
}

/// Creates one file of each kind.
fn fill(directory: &Path) {
    let inner = directory.join("inner");
    fs::create_dir(&inner).unwrap();
    // All chunks of this file differ.
    let large: Vec<u8> = (0..700_000_u32).flat_map(|number| number.wrapping_mul(2_654_435_761).to_be_bytes()).collect();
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
            content = format!("{:?}", ring::digest::digest(&ring::digest::SHA256, &fs::read(&path).unwrap()));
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

/// An empty directory for a volume, and the path for a repository.
fn directories() -> (tempfile::TempDir, PathBuf, PathBuf) {
    let temp = tempfile::tempdir().unwrap();
    let (source, target) = (temp.path().join("data"), temp.path().join("repository"));
    fs::create_dir(&source).unwrap();
    (temp, source, target)
}

fn back_up(repository: &Repository, source: &Path) -> Snapshot {
    repository.back_up(source, "data", Timestamp::now()).unwrap().0
}

/// Writes an encrypted file, and returns its path in the repository.
fn write_file(repository: &Repository, kind: FileKind, content: &[u8]) -> String {
    let (id, sealed) = repository.seal_file(content).unwrap();
    repository.backend.store.write(&kind.path(&id), sealed).unwrap();
    kind.path(&id)
}

/// The files of a kind.
fn files(repository: &Repository, kind: FileKind) -> Vec<String> {
    repository.backend.store.list(kind).unwrap().iter().map(|file| kind.path(&file.id)).collect()
}

fn assert_restic_finds_no_error(target: &Path) {
    if let Some(checked) = restic(target, &["check", "--read-data"]) {
        assert!(checked.contains("no errors were found"), "{checked}");
    }
}

/// Restores the newest snapshot, and returns the directory.
fn restore(repository: &Repository, temp: &Path, name: &str) -> PathBuf {
    let into = temp.join(name);
    fs::create_dir(&into).unwrap();
    let snapshot = repository.find("data", "").unwrap();
    repository.restore(&snapshot, &into).unwrap();
    into
}

#[test]
fn a_directory_comes_back_as_it_was() {
    let (temp, source, target) = directories();
    fill(&source);
    assert!(open(&target, false).unwrap_err().to_string().contains("is no repository"));
    let repository = open(&target, true).unwrap();
    let (_, first) = repository.back_up(&source, "data", Timestamp::now()).unwrap();
    assert!(first.added > 1 << 20 && first.size > 20 << 20, "{first:?}");
    let copy = restore(&repository, temp.path(), "copy");
    assert_eq!(describe(&copy), describe(&source));
    assert!(fs::metadata(copy.join("sparse")).unwrap().blocks() < 1024, "the holes of a file are gone");

    // The second backup has one new small file, and the repository is opened again.
    fs::write(source.join("new"), "new").unwrap();
    let repository = open(&target, true).unwrap();
    let (_, second) = repository.back_up(&source, "data", Timestamp::now()).unwrap();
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
        let snapshot = open(&target, false).unwrap().snapshots().unwrap().pop().unwrap();
        let into = temp.path().join("from-restic");
        fs::create_dir(&into).unwrap();
        repository.restore(&snapshot, &into).unwrap();
        assert_eq!(describe(&into), describe(&source));
        restic(&["forget", &snapshot.id()]);
    }

    // Only the newest snapshot stays, and the data of the large file goes.
    fs::remove_file(source.join("large")).unwrap();
    fs::remove_file(source.join("inner/same")).unwrap();
    assert_eq!(repository.keep_newest("data", 1, &back_up(&repository, &source), Timestamp::MIN).unwrap(), 2);
    let size: u32 = repository.backend.store.list(FileKind::Pack).unwrap().iter().map(|pack| pack.size).sum();
    assert!(size < 100_000, "{size} bytes are left");
    assert_eq!(describe(&restore(&open(&target, false).unwrap(), temp.path(), "last")), describe(&source));
    assert_restic_finds_no_error(&target);
    let location = Location { target: target.to_str().unwrap().into(), password: "x".into(), ..Location::default() };
    let error =
        Repository::open(&location, Machine::default(), false, Context::new(CancellationToken::new())).unwrap_err();
    assert!(error.to_string().contains("wrong password"), "{error}");
}

#[test]
fn nodes_with_the_same_schedule_create_one_repository_and_lost_files_are_stored_again() {
    let (temp, source, target) = directories();
    fill(&source);
    std::thread::scope(|scope| {
        let backup = |number: usize| {
            let (source, target) = (&source, &target);
            move || open(target, true)?.back_up(source, &format!("data-{number}"), Timestamp::now())
        };
        let backups: Vec<_> = (0..3).map(|number| scope.spawn(backup(number))).collect();
        for backup in backups {
            backup.join().unwrap().unwrap();
        }
    });
    let repository = open(&target, false).unwrap();
    assert_eq!((repository.snapshots().unwrap().len(), files(&repository, FileKind::Key).len()), (3, 1));

    fs::remove_dir_all(target.join("data")).unwrap();
    let snapshot = repository.find("data-0", "").unwrap();
    let into = temp.path().join("incomplete");
    fs::create_dir(&into).unwrap();
    assert!(repository.restore(&snapshot, &into).is_err(), "it is complete");
    repository.back_up(&source, "data-0", Timestamp::now()).unwrap();
    let repository = open(&target, false).unwrap();
    let snapshot = repository.find("data-0", "").unwrap();
    let into = temp.path().join("complete");
    fs::create_dir(&into).unwrap();
    repository.restore(&snapshot, &into).unwrap();
    assert_eq!(describe(&into), describe(&source));
}

#[test]
fn the_key_of_a_node_that_lost_the_race_to_create_a_repository_is_ignored() {
    let places = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let keys = places.each_ref().map(|place| files(&open(place.path(), true).unwrap(), FileKind::Key).remove(0));
    // Whichever key is tried first, it is the wrong one for one of the repositories.
    for (own, other) in [(0, 1), (1, 0)] {
        fs::copy(places[other].path().join(&keys[other]), places[own].path().join(&keys[other])).unwrap();
    }
    for place in &places {
        open(place.path(), false).unwrap().library().unwrap();
    }
}

#[test]
fn each_lost_pack_file_is_stored_again() {
    let (temp, source, target) = directories();
    fs::create_dir(source.join("inner")).unwrap();
    fs::write(source.join("inner/file"), "unchanged").unwrap();
    let repository = open(&target, true).unwrap();
    back_up(&repository, &source);
    let first = files(&repository, FileKind::Pack);
    for (number, pack) in first.iter().enumerate() {
        // The newest tree of the volume is in another pack file than the tree of `inner`.
        fs::write(source.join("new"), pack).unwrap();
        back_up(&repository, &source);
        fs::write(target.join(pack), "").unwrap();
        let made = back_up(&repository, &source);
        repository.keep_newest("data", 1, &made, Timestamp::MIN).unwrap();
        assert_eq!(describe(&restore(&repository, temp.path(), &number.to_string())), describe(&source));
    }
}

#[test]
fn the_newest_snapshots_are_kept_and_restored_whatever_the_clock_showed() {
    let (temp, source, target) = directories();
    let (repository, mut made) = (open(&target, true).unwrap(), Vec::new());
    // The error of the clock in hours, and the number of snapshots to keep.
    for (number, (hours, keep)) in [(24, 1), (0, 1), (24, 3), (0, 3), (-24, 3), (0, 3), (0, 2)].into_iter().enumerate()
    {
        fs::write(source.join("file"), "x".repeat(number)).unwrap();
        let time = Timestamp::now() + SignedDuration::from_hours(hours);
        let (snapshot, _) = repository.back_up(&source, "data", time).unwrap();
        repository.keep_newest("data", keep, &snapshot, Timestamp::MIN).unwrap();
        made.push(snapshot.id());
        made.drain(..made.len().saturating_sub(keep));
        assert_eq!(repository.snapshots().unwrap().iter().map(Snapshot::id).collect::<Vec<_>>(), made, "{number}");
        assert_eq!(describe(&restore(&repository, temp.path(), &number.to_string())), describe(&source));
    }
}

#[test]
fn backups_of_a_new_volume_do_not_displace_those_of_the_lost_one() {
    let (_temp, source, target) = directories();
    let repository = open(&target, true).unwrap();
    let lost = back_up(&repository, &source);
    let (created, mut last) = (lost.time + SignedDuration::from_secs(1), String::new());
    for hours in 1..=3 {
        let (made, _) = repository.back_up(&source, "data", created + SignedDuration::from_hours(hours)).unwrap();
        repository.keep_newest("data", 1, &made, created).unwrap();
        last = made.id();
    }
    assert_eq!(repository.snapshots().unwrap().iter().map(Snapshot::id).collect::<Vec<_>>(), [lost.id(), last]);
}

#[test]
fn a_damaged_file_is_named_and_another_volume_is_not_restored_by_mistake() {
    let (temp, source, target) = directories();
    fill(&source);
    let repository = open(&target, true).unwrap();
    let (first, second) = (back_up(&repository, &source), back_up(&repository, &source));
    let refused = repository.find("other", &first.id()).unwrap_err().to_string();
    assert!(refused.contains("--from data"), "{refused}");

    let damaged = format!("snapshots/{}", second.id());
    fs::write(target.join(&damaged), [7; 200]).unwrap();
    let refused = repository.find("data", "").unwrap_err().to_string();
    assert!(refused.contains(&damaged), "{refused}");
    repository.find("data", &first.id()).unwrap();
    fs::remove_file(target.join(damaged)).unwrap();

    let size = |path: &String| fs::metadata(target.join(path)).unwrap().len();
    let pack = files(&repository, FileKind::Pack).into_iter().max_by_key(size).unwrap();
    fs::File::options().write(true).open(target.join(&pack)).unwrap().set_len(1000).unwrap();
    let refused = repository.back_up(&source, "data", Timestamp::now()).unwrap_err().to_string();
    assert!(refused.contains(&pack), "{refused}");
    fs::remove_file(target.join(pack)).unwrap();
    let repository = open(&target, true).unwrap();
    back_up(&repository, &source);
    assert_eq!(describe(&restore(&repository, temp.path(), "copy")), describe(&source));
}

#[test]
fn a_store_into_a_mapped_page_that_was_already_dirty_is_in_the_next_backup() -> io::Result<()> {
    use std::io::{Read as _, Write as _};
    use std::process::Stdio;

    // Stores each byte of its input into the file, and then prints it.
    const WRITER: &str = "import mmap, os, sys
page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 1)
while byte := os.read(0, 1):
    page[:] = byte
    os.write(1, byte)";
    // The usual directory may be a tmpfs, which never cleans a page.
    let content = tempfile::tempdir_in(std::env::current_exe()?.with_file_name(""))?;
    let (place, restored, file) = (tempfile::tempdir()?, tempfile::tempdir()?, content.path().join("db"));
    fs::write(&file, "0")?;
    let mut python = Command::new("python3");
    let mut writer = python.args(["-c", WRITER]).arg(&file).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let repository = open(place.path(), true)?;
    for byte in [b"1", b"2"] {
        writer.stdin.as_mut().unwrap().write_all(byte)?;
        writer.stdout.as_mut().unwrap().read_exact(&mut [0])?;
        repository.back_up(content.path(), "data", Timestamp::now())?;
    }
    drop(writer.stdin.take());
    writer.wait()?;
    repository.restore(&repository.find("data", "")?, restored.path())?;
    assert_eq!(fs::read_to_string(restored.path().join("db"))?, "2");
    Ok(())
}

#[test]
fn a_recovery_does_not_wait_for_the_lock_of_a_clean_up() -> io::Result<()> {
    let [place, content, restored] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    fs::write(content.path().join("rows"), "95")?;
    let repository = open(place.path(), true)?;
    let (snapshot, _) = repository.back_up(content.path(), "data", Timestamp::now())?;
    let other_node = open(place.path(), false)?;
    repository.with_lock(true, || other_node.recover(&snapshot, restored.path()))?;
    assert_eq!(fs::read_to_string(restored.path().join("rows"))?, "95");
    Ok(())
}

#[test]
fn locks_of_ended_programs_are_removed_and_a_wait_for_another_one_is_reported() {
    let (_temp, source, target) = directories();
    let repository = open(&target, true).unwrap();
    let (hour, progress) = (Duration::from_secs(3600), repository.backend.context.progress.subscribe());
    let (recent, old) = (Timestamp::now().to_string(), "2000-01-01T00:00:00Z".to_owned());
    for (case, hostname, pid, process_start, time, age, is_valid) in [
        ("the process has ended", "node-1", u32::MAX, None, &recent, Duration::ZERO, false),
        (
            "the daemon has the same id after a reboot",
            "node-1",
            std::process::id(),
            None,
            &recent,
            Duration::ZERO,
            false,
        ),
        ("another process has the id", "node-1", 1, Some("earlier-boot 7"), &recent, Duration::ZERO, false),
        ("it was not renewed", "node-2", 1, None, &recent, hour, false),
        ("restic runs on this machine", "node-1", 1, None, &recent, Duration::ZERO, true),
        ("the clock of its owner is behind", "node-2", 1, None, &old, Duration::ZERO, true),
    ] {
        let (hostname, process_start) = (hostname.to_owned(), process_start.map(str::to_owned));
        let lock = Lock { time: time.clone(), exclusive: true, hostname, pid, process_start, ..Lock::default() };
        let path = target.join(write_file(&repository, FileKind::Lock, &serde_json::to_vec(&lock).unwrap()));
        fs::File::open(&path).unwrap().set_modified(SystemTime::now() - age).unwrap();
        std::thread::scope(|scope| {
            let backup = scope.spawn(|| back_up(&repository, &source));
            while !backup.is_finished() && progress.borrow().waiting.is_none() {
                std::thread::sleep(Duration::from_millis(5));
            }
            let waiting = progress.borrow().waiting.clone();
            assert_eq!(fs::remove_file(&path).is_ok(), is_valid, "{case}");
            assert_eq!(waiting.is_some_and(|text| text.contains("locked by process 1 on node-")), is_valid, "{case}");
        });
        assert_eq!(files(&repository, FileKind::Lock).len(), 0, "{case}");
    }
}

#[test]
fn our_lock_excludes_other_backups_of_this_process_and_restic() {
    let (_temp, source, target) = directories();
    let (one, other) = (open(&target, true).unwrap(), open(&target, true).unwrap());
    std::thread::scope(|scope| {
        let locked = one.with_lock(true, || {
            if let Some(output) = run_restic(&target, &["check"]) {
                assert!(output.1.contains("already locked exclusively"), "{output:?}");
            }
            let backup = scope.spawn(|| back_up(&other, &source));
            while other.backend.context.progress.borrow().waiting.is_none() {
                assert!(!backup.is_finished(), "the backup did not wait");
                std::thread::sleep(Duration::from_millis(5));
            }
            Ok(())
        });
        locked.unwrap();
    });
    assert_eq!((one.snapshots().unwrap().len(), files(&one, FileKind::Lock).len()), (1, 0));
}

/// The sample was written by Skep's own implementation of the format, which the library has replaced.
#[test]
fn a_repository_of_an_earlier_version_is_restored_and_continued() {
    let (temp, source, target) = directories();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/repository");
    assert!(Command::new("cp").arg("-r").arg(sample).arg(&target).status().unwrap().success());
    let mut repository = open(&target, false).unwrap();
    repository.machine.hostname = "n1".to_owned();
    if rustix::process::geteuid().is_root() {
        let copy = restore(&repository, temp.path(), "copy");
        let (program, about) =
            (fs::File::open(copy.join("program")).unwrap(), fs::metadata(copy.join("same")).unwrap());
        assert_eq!((about.mode(), about.uid(), about.nlink(), about.mtime()), (0o104_750, 999, 2, 1_000_000));
        let attributes = skep_tree::attributes(std::os::fd::AsFd::as_fd(&program)).unwrap();
        assert_eq!(attributes, [(b"user.note".to_vec(), b"\0value".to_vec())]);
        assert_eq!(fs::read(copy.join(OsStr::from_bytes(b"inner/line\nbreak\xff\x01\""))).unwrap(), b"second");
        assert_eq!(fs::read_link(copy.join("link")).unwrap().as_os_str().as_bytes(), b"target\xfe");
        assert_eq!(fs::metadata(copy.join("device")).unwrap().rdev(), 0x103);
        assert_eq!(fs::read(copy.join("zeros")).unwrap(), vec![0; 3 << 20]);
    }
    fs::write(source.join("new"), "new").unwrap();
    assert_eq!(repository.keep_newest("data", 2, &back_up(&repository, &source), Timestamp::MIN).unwrap(), 1);
    assert_eq!(describe(&restore(&repository, temp.path(), "new")), describe(&source));
    assert_restic_finds_no_error(&target);
}

/// Runs restic with a repository; `None`: this machine does not have it.
fn restic(repository: &Path, arguments: &[&str]) -> Option<String> {
    let (has_succeeded, text) = run_restic(repository, arguments)?;
    assert!(has_succeeded, "restic {arguments:?}: {text}");
    Some(text)
}

fn run_restic(repository: &Path, arguments: &[&str]) -> Option<(bool, String)> {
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
    Some((output.status.success(), text))
}
