//! Tests of the log and the snapshots: the library's storage test suite, and tests of damage, wrong keys, encryption
//! and sizes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use openraft::StorageError;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use openraft::{RaftLogReader, SnapshotMeta, StoredMembership};
use tempfile::TempDir;

use super::snapshot::{CHUNK_BYTES, SnapshotStore};
use super::state_machine::StateMachineAdapter;
use super::types::{Blob, Entry, LeaderId, LogId, Payload, TypeConfig, Vote};
use super::{Dialer, SnapshotFn, StateMachine};
use crate::log::blocks::BlockFile;
use crate::log::crypt::Cipher;
use crate::log::disk_storage::DiskStorage;
use crate::log::room::BLOCK;
use crate::log::storage::{Changes, Storage};
use crate::log::store::{Closer, LogStore};

/// The dialer of a manager that is alone.
pub(super) struct NoPeers;

impl Dialer for NoPeers {
    fn channel(&self, address: &str) -> io::Result<tonic::transport::Channel> {
        Err(io::Error::other(format!("this test has no manager at {address}")))
    }
}

#[derive(Default)]
struct Recorder(Mutex<Vec<u8>>);

impl StateMachine for Recorder {
    fn apply(&self, _index: u64, command: &[u8]) -> std::io::Result<Vec<u8>> {
        self.0.lock().unwrap().extend_from_slice(command);
        Ok(Vec::new())
    }
    fn snapshot(&self) -> SnapshotFn {
        let state = self.0.lock().unwrap().clone();
        Box::new(move |out| out.write_all(&state))
    }
    fn restore(&self, snapshot: &mut dyn Read) -> std::io::Result<()> {
        let mut state = Vec::new();
        snapshot.read_to_end(&mut state)?;
        *self.0.lock().unwrap() = state;
        Ok(())
    }
}

const KEY: [u8; 32] = [42; 32];

fn cipher(key: [u8; 32]) -> Arc<Cipher> {
    Arc::new(Cipher::new(key).unwrap())
}

/// A storage whose writes can hang.
pub(super) struct HangingStorage {
    pub(super) disk: DiskStorage,
    hanging: Mutex<Option<Receiver<()>>>,
}

impl HangingStorage {
    /// Opens the log in `dir` with such a storage.
    pub(super) fn open(dir: &Path, key: [u8; 32]) -> (LogStore, Closer, Arc<Self>) {
        let (disk, loaded) = DiskStorage::open(dir, cipher(key)).unwrap();
        let storage = Arc::new(Self { disk, hanging: Mutex::default() });
        let (log, closer) = LogStore::start(Arc::clone(&storage) as _, loaded).unwrap();
        (log, closer, storage)
    }

    /// The next write waits until the returned value is dropped.
    pub(super) fn hang(&self) -> Sender<()> {
        let (guard, released) = std::sync::mpsc::channel();
        *self.hanging.lock().unwrap() = Some(released);
        guard
    }

    fn wait(&self) {
        let hanging = self.hanging.lock().unwrap().take();
        hanging.map(|released| released.recv());
    }
}

impl Storage for HangingStorage {
    fn write(&self, changes: &Changes) -> io::Result<()> {
        self.wait();
        self.disk.write(changes)
    }
    fn truncate(&self, first: u64, last: u64, end: Option<LogId>) -> io::Result<()> {
        self.wait();
        self.disk.truncate(first, last, end)
    }
    fn purge(&self, upto: &LogId, end: Option<LogId>) -> io::Result<()> {
        self.wait();
        self.disk.purge(upto, end)
    }
    fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.disk.read(first, last, max_bytes)
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachineAdapter, (TempDir, Closer)> for Builder {
    async fn build(&self) -> Result<((TempDir, Closer), LogStore, StateMachineAdapter), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (log, closer, snapshots) = crate::files::open(dir.path(), KEY).unwrap();
        let machine = StateMachineAdapter::new(Arc::new(Recorder::default()), Arc::new(snapshots));
        Ok(((dir, closer), log, machine))
    }
}

#[tokio::test]
async fn storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(term: u64, index: u64, command: &[u8]) -> Entry {
    Entry { log_id: id(term, index), payload: Payload::Normal(Blob(command.to_vec().into())) }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: 1 }, index }
}

async fn append(log: &mut LogStore, entries: Vec<Entry>) {
    let (done, wait) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(done)).await.unwrap();
    wait.await.unwrap().unwrap();
}

async fn close(log: LogStore, closer: Closer) {
    drop(log);
    tokio::task::spawn_blocking(move || closer.close()).await.unwrap().unwrap();
}

fn open(dir: &Path) -> (LogStore, Closer) {
    let (log, closer, _) = crate::files::open(dir, KEY).unwrap();
    (log, closer)
}

fn create() -> (TempDir, LogStore, Closer) {
    let dir = tempfile::tempdir().unwrap();
    let (log, closer) = open(dir.path());
    (dir, log, closer)
}

fn refusal(dir: &Path, key: [u8; 32]) -> String {
    match crate::files::open(dir, key) {
        Ok(_) => panic!("the log opened"),
        Err(e) => e.to_string(),
    }
}

#[tokio::test]
async fn the_log_is_the_same_after_a_restart() {
    let (dir, mut log, closer) = create();
    log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
    append(&mut log, (0..500).map(|index| entry(1, index, format!("old {index}").as_bytes())).collect()).await;
    log.truncate_after(Some(id(1, 399))).await.unwrap();
    append(&mut log, (400..600).map(|index| entry(3, index, format!("new {index}").as_bytes())).collect()).await;
    log.save_committed(Some(id(3, 590))).await.unwrap();
    log.purge(id(1, 99)).await.unwrap();
    close(log, closer).await;

    let (mut log, closer) = open(dir.path());
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 1)));
    assert_eq!(log.read_committed().await.unwrap(), Some(id(3, 590)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(1, 99)), Some(id(3, 599))));
    let all = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(all.len(), 500);
    assert_eq!(all[0], entry(1, 100, b"old 100"));
    assert_eq!(all[299], entry(1, 399, b"old 399"));
    assert_eq!(all[300], entry(3, 400, b"new 400"));
    close(log, closer).await;
}

#[tokio::test]
async fn an_incompletely_created_file_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("blocks.new"), b"half").unwrap();
    let (mut log, closer) = open(dir.path());
    append(&mut log, vec![entry(1, 0, b"kept")]).await;
    close(log, closer).await;
    let (mut log, closer) = open(dir.path());
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), [entry(1, 0, b"kept")]);
    close(log, closer).await;
}

#[test]
fn a_log_of_disk_version_1_is_refused_and_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("log")).unwrap();
    assert!(refusal(dir.path(), KEY).contains("has disk version 1"));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn a_purge_returns_immediately_and_is_written_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, closer, storage) = HangingStorage::open(dir.path(), KEY);
    append(&mut log, (0..100).map(|index| entry(1, index, b"old")).collect()).await;
    let hanging = storage.hang();
    assert!(log.purge(id(1, 99)).now_or_never().is_some(), "the purge waits for the disk");
    let (done, mut durable) = TypeConfig::oneshot();
    log.append(vec![entry(1, 100, b"new")], IOFlushed::signal(done)).await.unwrap();
    assert!((&mut durable).now_or_never().is_none());
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), [entry(1, 100, b"new")]);
    drop(hanging);
    durable.await.unwrap().unwrap();
    drop(storage);
    close(log, closer).await;
    let (mut log, closer) = open(dir.path());
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(1, 99)), Some(id(1, 100))));
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), [entry(1, 100, b"new")]);
    close(log, closer).await;
}

#[tokio::test]
async fn reads_combine_memory_and_disk_within_the_size_limit() {
    let (_dir, mut log, closer) = create();
    // 15 MB: more than the log keeps in memory.
    for i in 0..150 {
        append(&mut log, vec![entry(1, i, &vec![i as u8; 100_000])]).await;
    }
    let all = log.try_get_log_entries(0..150).await.unwrap();
    assert!(
        all.iter().enumerate().all(|(index, stored)| *stored == entry(1, index as u64, &vec![index as u8; 100_000]))
    );
    assert_eq!(all.len(), 150);
    let mut next = 0;
    while next < 150 {
        let some = log.limited_get_log_entries(next, 150).await.unwrap();
        assert!(!some.is_empty() && some.len() <= 10, "{}", some.len());
        assert_eq!(some[0].log_id.index, next);
        next += some.len() as u64;
    }
    let stream = log.entries_stream(0..150).await;
    let indexes: Vec<u64> = futures::StreamExt::collect::<Vec<_>>(stream)
        .await
        .into_iter()
        .map(|entry| entry.unwrap().log_id.index)
        .collect();
    assert_eq!(indexes, (0..150).collect::<Vec<_>>());
    close(log, closer).await;
}

#[tokio::test]
async fn a_gap_is_not_written_and_a_read_of_purged_entries_returns_the_next_one() {
    let (_dir, mut log, closer) = create();
    append(&mut log, (0..100).map(|index| entry(1, index, b"x")).collect()).await;
    log.purge(id(1, 49)).await.unwrap();
    for (start, end, first) in [(10, 60, Some(50)), (10, 20, Some(50)), (50, 60, Some(50)), (100, 110, None)] {
        let some = log.limited_get_log_entries(start, end).await.unwrap();
        assert_eq!(some.first().map(|entry| entry.log_id.index), first, "{start}..{end}");
    }
    assert!(log.try_get_log_entries(10..20).await.unwrap().is_empty());
    for (what, entries) in [
        ("after the last", vec![entry(1, 101, b"y")]),
        ("within", vec![entry(1, 100, b"y"), entry(1, 102, b"y")]),
        ("again", vec![entry(1, 99, b"y")]),
    ] {
        let (done, _wait) = TypeConfig::oneshot();
        let refused = log.append(entries, IOFlushed::signal(done)).await.unwrap_err();
        assert!(refused.to_string().contains("gap"), "{what}: {refused}");
        assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(1, 99)), "{what}");
    }
    append(&mut log, vec![entry(1, 100, b"y")]).await;
    close(log, closer).await;
}

#[tokio::test]
async fn a_second_process_and_another_key_are_refused() {
    let (dir, mut log, closer) = create();
    append(&mut log, vec![entry(1, 0, b"x")]).await;
    assert!(refusal(dir.path(), KEY).contains("in use by another process"), "{}", refusal(dir.path(), KEY));
    close(log, closer).await;
    let message = refusal(dir.path(), [1; 32]);
    assert!(message.contains("another data-encryption key"), "{message}");
    // The refusal changed nothing.
    let (log, closer) = open(dir.path());
    assert_eq!(log.position().last, Some(id(1, 0)));
    close(log, closer).await;
}

/// Offset of the first block after the superblock's slots.
const CONTENT: usize = 2 * BLOCK as usize;

/// The start of the block file. Tests that use this write no more.
fn read_blocks(dir: &Path) -> Vec<u8> {
    let mut bytes = vec![0; 4 << 20];
    std::fs::File::open(dir.join("blocks")).unwrap().read_exact(&mut bytes).unwrap();
    bytes
}

fn write_blocks(dir: &Path, at: usize, bytes: &[u8]) {
    std::fs::File::options().write(true).open(dir.join("blocks")).unwrap().write_all_at(bytes, at as u64).unwrap();
}

/// Writes a log of 50 entries, changes its records with `damage`, and opens the log again. Returns the last entry.
async fn reopen_damaged(damage: impl Fn(&mut Vec<u8>)) -> Result<Option<LogId>, String> {
    let (dir, mut log, closer) = create();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    for i in 0..50 {
        append(&mut log, vec![entry(1, i, &[i as u8; 300])]).await;
    }
    close(log, closer).await;
    let mut bytes = read_blocks(dir.path())[CONTENT..][..1 << 16].to_vec();
    bytes.truncate(used(&bytes));
    damage(&mut bytes);
    bytes.resize(1 << 16, 0);
    write_blocks(dir.path(), CONTENT, &bytes);
    match crate::files::open(dir.path(), KEY) {
        Ok((log, closer, _)) => {
            let last = log.position().last;
            close(log, closer).await;
            Ok(last)
        }
        Err(e) => Err(e.to_string()),
    }
}

fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}

#[tokio::test]
async fn a_log_without_acknowledged_entries_is_refused() {
    assert_eq!(reopen_damaged(|_| {}).await, Ok(Some(id(1, 49))));
    // Without the anchor, this would look like a crash during a write.
    for part in [10, 30, 50, 70, 95] {
        let message = reopen_damaged(|bytes| bytes.truncate(bytes.len() * part / 100)).await.unwrap_err();
        assert!(message.contains("under a new id"), "{part} %: {message}");
    }
    let message = reopen_damaged(|bytes| bytes.truncate(bytes.len() - 1)).await.unwrap_err();
    assert!(message.contains("acknowledged"), "{message}");
    // One changed bit.
    for part in 0..25 {
        let flipped = reopen_damaged(|bytes| {
            let at = bytes.len() * part / 25 + part;
            bytes[at] ^= 1;
        });
        let message = flipped.await.unwrap_err();
        assert!(message.contains("under a new id"), "part {part}: {message}");
    }
}

/// Any sectors of an interrupted write reach the disk. Entries have one size, so new records begin where removed ones
/// did.
#[test]
fn a_power_failure_loses_no_acknowledged_entry_and_brings_no_removed_one_back() {
    const SECTOR: usize = 512;
    let dir = tempfile::tempdir().unwrap();
    let open = || DiskStorage::open(dir.path(), cipher(KEY)).unwrap();
    let (mut storage, mut expected, mut next) = (open().0, Vec::<Entry>::new(), 0);
    for (term, dice) in (1..).zip(noise(4 * 60).chunks(4)) {
        if expected.len() > 12 {
            storage.purge(&expected.drain(..10).next_back().unwrap().log_id, None).unwrap();
        }
        if dice[0] % 4 == 0 && expected.len() > 3 {
            expected.truncate(expected.len() - 3);
            next -= 3;
            storage.truncate(next, next + 2, expected.last().map(|entry| entry.log_id)).unwrap();
        }
        let (before, anchor) = (read_blocks(dir.path()), std::fs::read(dir.path().join("position")).unwrap());
        let new: Vec<_> =
            (next..=next + u64::from(dice[1] % 5)).map(|index| entry(term, index, &[1; 40_000])).collect();
        storage.write(&Changes { entries: vec![new.clone()], ..Changes::default() }).unwrap();
        drop(storage);
        let is_interrupted = dice[2] % 2 == 0;
        let acknowledged = expected.len() + if is_interrupted { 0 } else { new.len() };
        if is_interrupted {
            let after = read_blocks(dir.path());
            let changed: Vec<_> = (0..after.len())
                .step_by(SECTOR)
                .filter(|at| before[*at..][..SECTOR] != after[*at..][..SECTOR])
                .collect();
            // The first one is the superblock, if that has changed.
            let lost = changed[changed.len() * usize::from(dice[3] % 4) / 4];
            write_blocks(dir.path(), lost, &before[lost..][..SECTOR]);
            std::fs::write(dir.path().join("position"), anchor).unwrap();
        }
        expected.extend(new);
        let (reopened, loaded) = open();
        let found = loaded.last.map_or(Vec::new(), |last| reopened.read(loaded.first, last.index, usize::MAX).unwrap());
        assert!(found.len() >= acknowledged && expected.starts_with(&found), "term {term}: {found:?}");
        (storage, next, expected) = (reopened, loaded.first + found.len() as u64, found);
    }
}

#[tokio::test]
async fn an_incomplete_write_that_was_not_acknowledged_is_dropped() {
    let last = reopen_damaged(|bytes| {
        // The last record may end with zeros, so only the lengths of the records tell its end.
        // They follow a tag of 16 bytes.
        let mut end = 16;
        while end < bytes.len() {
            end += 4 + u32::from_be_bytes(*bytes[end..].first_chunk().unwrap()) as usize;
        }
        assert!(end - bytes.len() < 16);
        bytes.resize(end, 0);
        // The beginning of a batch, as after a crash during a write.
        let start = bytes[end - 400..end - 100].to_vec();
        bytes.extend_from_slice(&start);
    })
    .await;
    assert_eq!(last, Ok(Some(id(1, 49))));
}

#[tokio::test]
async fn all_files_are_encrypted() {
    const SECRET: &[u8] = b"correct horse battery staple";
    let dir = tempfile::tempdir().unwrap();
    let (mut log, closer, snapshots) = crate::files::open(dir.path(), KEY).unwrap();
    let command = [SECRET, b" ", SECRET].concat();
    append(&mut log, (0..200).map(|index| entry(1, index, &command)).collect()).await;
    let file = snapshots.write(&SnapshotMeta::default(), |out| out.write_all(SECRET)).unwrap();
    snapshots.set_current(file, false).unwrap();
    close(log, closer).await;
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    for bytes in [read_blocks(dir.path()), std::fs::read(dir.path().join("position")).unwrap()] {
        for word in [SECRET, b"battery", b"correct horse"] {
            assert!(!bytes.windows(word.len()).any(|window| window == word));
        }
    }
}

fn meta(index: u64) -> super::types::SnapshotMeta {
    SnapshotMeta { last_log_id: Some(id(1, index)), last_membership: StoredMembership::default() }
}

/// Bytes that do not compress.
fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    })
    .take(len)
    .collect()
}

#[test]
fn a_snapshot_replaces_an_older_one_and_damage_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let content = noise(3 * CHUNK_BYTES + 17);
    let path = dir.path().join("blocks");
    let store = SnapshotStore::open(Arc::new(BlockFile::create(&path, cipher(KEY), 0).unwrap())).unwrap();
    let put = |index, content: &[u8]| {
        store.set_current(store.write(&meta(index), |out| out.write_all(content)).unwrap(), true).unwrap()
    };
    let first = put(1, b"first");
    put(2, b"second");
    put(3, b"third");
    assert_eq!(first.read(|state| io::read_to_string(state)).unwrap(), "first", "a reader keeps its blocks");
    drop(first);
    put(9, &content);
    assert_eq!(put(7, b"older").meta, meta(9));
    drop(store);

    let read_all = || -> anyhow::Result<Vec<u8>> {
        let store = SnapshotStore::open(Arc::new(BlockFile::open(&path, cipher(KEY), 0)?))?;
        let mut read = Vec::new();
        store.current().unwrap().read(|snapshot| snapshot.read_to_end(&mut read))?;
        Ok(read)
    };
    assert!(read_all().unwrap() == content);
    let good = read_blocks(dir.path());
    for at in [3, 12, 26, 40, 300, CHUNK_BYTES, 2 * CHUNK_BYTES, 3 * CHUNK_BYTES].map(|at| CONTENT + at) {
        write_blocks(dir.path(), at, &[good[at] ^ 4]);
        assert!(read_all().is_err(), "byte {at}");
        write_blocks(dir.path(), at, &[good[at]]);
    }
    for len in [0, 20, CONTENT, 3 * CHUNK_BYTES] {
        std::fs::write(&path, &good[..len]).unwrap();
        let message = read_all().unwrap_err().to_string();
        assert!(message.contains("damaged"), "{len}: {message}");
    }
}
