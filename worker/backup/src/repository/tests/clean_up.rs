//! Backups that make no snapshot leave no data in the repository.

use super::*;

/// A repository with one snapshot. Returns its pack files.
fn with_snapshot(source: &Path, target: &Path) -> Vec<String> {
    fs::write(source.join("kept"), "content").unwrap();
    let repository = open(target, true).unwrap();
    back_up(&repository, source);
    packs(&repository)
}

fn packs(repository: &Repository) -> Vec<String> {
    let mut packs = files(repository, FileKind::Pack);
    packs.sort();
    packs
}

/// Makes a backup that fails at its last step, when its pack files and its index are written.
fn fail_backup(source: &Path, target: &Path) -> Repository {
    fs::write(source.join("new"), "other content").unwrap();
    let (repository, snapshots, away) = (open(target, false).unwrap(), target.join("snapshots"), target.join("away"));
    fs::rename(&snapshots, &away).unwrap();
    fs::write(&snapshots, "").unwrap();
    let error = repository.back_up(source, "data", Timestamp::now()).unwrap_err();
    assert!(error.to_string().starts_with("cannot write"), "{error}");
    fs::remove_file(&snapshots).unwrap();
    fs::rename(away, snapshots).unwrap();
    repository
}

#[test]
fn a_failed_or_cancelled_backup_frees_its_space() {
    let (temp, source, target) = directories();
    let before = with_snapshot(&source, &target);
    for is_cancelled in [false, true] {
        let repository = fail_backup(&source, &target);
        if is_cancelled {
            repository.backend.context.stop.cancel();
        }
        assert!(packs(&repository).len() > before.len());
        repository.clean_up(true, &CancellationToken::new());
        assert_eq!((packs(&repository), files(&repository, FileKind::Lock).len()), (before.clone(), 0));
    }
    let restored = restore(&open(&target, false).unwrap(), temp.path(), "restored");
    assert_eq!(fs::read_to_string(restored.join("kept")).unwrap(), "content");
    assert_restic_finds_no_error(&target);
}

#[test]
fn the_next_backup_removes_what_a_killed_one_has_left_unless_the_repository_is_in_use() {
    let (_temp, source, target) = directories();
    let before = with_snapshot(&source, &target);
    let indexes = files(&open(&target, false).unwrap(), FileKind::Index);
    let killed = fail_backup(&source, &target);
    for index in files(&killed, FileKind::Index).iter().filter(|index| !indexes.contains(index)) {
        fs::remove_file(target.join(index)).unwrap();
    }
    let (left, next, shutdown) = (packs(&killed), open(&target, false).unwrap(), CancellationToken::new());
    let while_in_use = || {
        next.clean_up(false, &shutdown);
        Ok(())
    };
    killed.with_lock(false, while_in_use).unwrap();
    assert_eq!(packs(&next), left);
    next.clean_up(false, &shutdown);
    assert_eq!(packs(&next), before);

    let partial = target.join(&before[0]).with_file_name(".tmpAb12Cd");
    fs::write(&partial, "the start of a pack file").unwrap();
    next.clean_up(false, &shutdown);
    assert!(!partial.exists());
    assert_restic_finds_no_error(&target);
}

#[test]
fn the_data_of_a_snapshot_stays_although_its_index_is_lost() {
    let (temp, source, target) = directories();
    let before = with_snapshot(&source, &target);
    fs::remove_dir_all(target.join("index")).unwrap();
    let repository = open(&target, false).unwrap();
    repository.clean_up(false, &CancellationToken::new());
    assert_eq!(packs(&repository), before);
    assert_eq!(fs::read_to_string(restore(&repository, temp.path(), "restored").join("kept")).unwrap(), "content");
}
