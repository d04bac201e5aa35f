//! The content of a repository can't hang a backup, exhaust the memory, or write outside of a volume.

use rustic_core::repofile::NodeType;

use super::library::{Entries, archive, node};
use super::*;

#[test]
fn a_hostile_snapshot_writes_nothing_outside() {
    let (temp, _, target) = directories();
    let repository = open(&target, true).unwrap();
    let (file, directory) = (|name| node(name, NodeType::File), |name| node(name, NodeType::Dir));
    let link = |name, target: &Path| node(name, NodeType::from_link(target));
    for (number, entries) in [
        vec![("/data/a", file("../escaped"))],
        vec![("/data/a", directory("..")), ("/data/a/b", file("escaped"))],
        vec![("/data/a", link("out", temp.path())), ("/data/b", directory("out")), ("/data/b/c", file("escaped"))],
        vec![("/data/a", link("escaped", &temp.path().join("escaped"))), ("/data/b", file("escaped"))],
    ]
    .into_iter()
    .enumerate()
    {
        let into = temp.path().join(number.to_string());
        fs::create_dir(&into).unwrap();
        repository.restore(&archive(&repository, &Entries(entries)), &into).unwrap_err();
        assert!(!temp.path().join("escaped").exists(), "case {number}");
    }
}

#[test]
fn pipes_and_devices_in_a_repository_are_never_opened() {
    let (temp, source, target) = directories();
    fs::write(source.join("file"), "content").unwrap();
    let repository = open(&target, true).unwrap();
    back_up(&repository, &source);
    let pipe = |path: &Path| mknodat(CWD, path, FileType::Fifo, Mode::RWXU, 0).unwrap();
    for directory in ["keys", "locks", "snapshots", "index", "data/00"].map(|name| target.join(name)) {
        fs::create_dir_all(&directory).unwrap();
        pipe(&directory.join("0".repeat(64)));
        symlink("/dev/zero", directory.join(format!("{}1", "0".repeat(63)))).unwrap();
    }
    for pack in files(&repository, FileKind::Pack) {
        fs::remove_file(target.join(&pack)).unwrap();
        pipe(&target.join(pack));
    }
    let repository = open(&target, false).unwrap();
    repository.keep_newest("data", 1, &back_up(&repository, &source), Timestamp::MIN).unwrap();
    assert_eq!(describe(&restore(&repository, temp.path(), "copy")), describe(&source));

    fs::remove_file(target.join(CONFIG)).unwrap();
    pipe(&target.join(CONFIG));
    let error = open(&target, true).unwrap_err();
    assert!(error.to_string().contains("config: it is not a regular file"), "{error}");
    open(&target.join(CONFIG), true).unwrap_err();
}

#[test]
fn a_file_system_that_does_not_answer_can_be_cancelled() {
    let (directory, (_sender, never)) =
        (Directory { path: "/mnt".into(), stop: CancellationToken::new() }, std::sync::mpsc::channel::<()>());
    directory.stop.cancel();
    let error = directory.with_deadline("read", CONFIG, move |_| Ok(never.recv().is_ok())).unwrap_err();
    assert_eq!(error.to_string(), "cannot read /mnt/config: it was cancelled");
}

#[test]
fn a_store_that_fails_ends_the_backup_with_its_error() {
    let (_temp, source, target) = directories();
    let mut content = vec![0; 40 << 20];
    rand::fill(&mut content[..]);
    fs::write(source.join("large"), content).unwrap();
    let repository = open(&target, true).unwrap();
    fs::write(target.join("data"), "").unwrap();
    let error = repository.back_up(&source, "data", Timestamp::now()).unwrap_err();
    assert!(error.to_string().starts_with("cannot write"), "{error}");
    assert_eq!((files(&repository, FileKind::Snapshot).len(), files(&repository, FileKind::Lock).len()), (0, 0));
}

#[test]
fn files_that_would_exhaust_the_memory_are_refused() {
    let (_temp, source, target) = directories();
    let repository = open(&target, true).unwrap();
    let refusal = || repository.back_up(&source, "data", Timestamp::now()).unwrap_err().to_string();

    let frames = zstd::bulk::compress(&vec![0; 16 << 20], 1).unwrap().repeat(65);
    let bomb = write_file(&repository, FileKind::Index, &[&[backend::COMPRESSED], &frames[..]].concat());
    assert_eq!(refusal(), format!("{bomb} of the repository is too large"));
    fs::remove_file(target.join(bomb)).unwrap();

    let valid = repository.library().unwrap().config().clone();
    for config in [
        ConfigFile { datapack_size: Some(u32::MAX), ..valid.clone() },
        ConfigFile { chunk_max_size: Some(usize::MAX), ..valid.clone() },
        ConfigFile { chunker_polynomial: "0".to_owned(), ..valid },
    ] {
        fs::write(target.join(CONFIG), repository.seal_file(&serde_json::to_vec(&config).unwrap()).unwrap().1).unwrap();
        assert!(refusal().contains("unsupported settings"), "{config:?}");
    }

    let path = target.join(&files(&repository, FileKind::Key)[0]);
    let mut key: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for cost in [0, 1 << 30] {
        key["N"] = cost.into();
        fs::write(&path, key.to_string()).unwrap();
        assert!(open(&target, false).unwrap_err().to_string().contains("unsupported parameters"), "{cost}");
    }
}
