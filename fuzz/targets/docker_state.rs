//! The files of Docker's engine, as `skep migrate` reads them. Each input is tried as each kind of file: JSON, a bbolt
//! database, a Raft log, a snapshot, a key, and the decrypted content of a log entry.
#![no_main]

use std::fs;
use std::path::Path;

use libfuzzer_sys::fuzz_target;
use prost::encoding::{bytes, uint64};
use skep_migrate::engine::Engine;
use skep_migrate::swarm::{Hold, Store, request, started};

const KEY: &[u8] = include_bytes!("../../migrate/samples/swarm/certificates/swarm-node.key");
const KEY_FILE: &str = "certificates/swarm-node.key";
const LOG_FILE: &str = "raft/wal-v3-encrypted/0.wal";
const CONFIG: &[u8] = br#"{"Name":"/a","Config":{},"MountPoints":{"/d":{"Name":"v","Destination":"/d"}}}"#;

/// Calls `read` with a directory that has these files.
fn with_files(files: &[(&str, &[u8])], read: impl FnOnce(&Path)) {
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    for (path, content) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    read(root.path());
}

fn read_engine(root: &Path) {
    let engine = Engine::open(root).unwrap();
    let _ = (engine.containers(), engine.images(), engine.stored_images(), engine.managers(), engine.plugins());
    engine.volumes().iter().flatten().for_each(|volume| drop(volume.request()));
    engine.networks().iter().flatten().for_each(|network| drop((network.request(), network.bridge())));
}

fn read_swarm(directory: &Path) {
    let Ok(store) = Store::read(directory, None) else { return };
    for hold in [Hold::CompletedJobs, Hold::All] {
        for service in request(&store, None, hold).body.services {
            let _ = serde_json::from_value(service.spec).map(|spec| started(&spec, true));
        }
    }
}

/// A protobuf message with numbers and one field of bytes.
fn message(numbers: &[(u32, u64)], (tag, data): (u32, &[u8])) -> Vec<u8> {
    let mut message = Vec::new();
    numbers.iter().for_each(|(tag, number)| uint64::encode(*tag, number, &mut message));
    bytes::encode(tag, &data.to_vec(), &mut message);
    message
}

/// A valid log with one committed entry that is not encrypted. A fuzzer can't guess checksums and ciphertexts.
fn log_with(change: &[u8]) -> Vec<u8> {
    let entry = message(&[(3, 1)], (4, &message(&[], (2, change))));
    let commit = [3 << 3, 1];
    let (mut log, mut checksum) = (Vec::new(), 0);
    for (kind, data) in [(2, &entry[..]), (3, &commit)] {
        checksum = crc32c::crc32c_append(checksum, data);
        let record = message(&[(1, kind), (2, checksum.into())], (3, data));
        log.extend((record.len() as u64).to_le_bytes().into_iter().chain(record));
    }
    log
}

fuzz_target!(|input: &[u8]| {
    let image = format!("image/overlay2/imagedb/content/sha256/{}", "0".repeat(64));
    let files = [
        "containers/1/config.v2.json",
        "plugins/1/config.json",
        "swarm/state.json",
        "image/overlay2/repositories.json",
        "volumes/metadata.db",
        "network/files/local-kv.db",
        "containerd/daemon/io.containerd.metadata.v1.bolt/meta.db",
    ];
    with_files(&files.map(|path| (path, input)), read_engine);
    // Without its own directory for containerd, an engine uses that of this machine.
    let valid = [("containers/1/config.v2.json", CONFIG), ("containerd/daemon/empty", b"")];
    with_files(&[valid[0], valid[1], ("containers/1/hostconfig.json", input), (&image, input)], read_engine);

    let log = log_with(input);
    let snapshot = message(&[(1, crc32c::crc32c(input).into())], (2, input));
    with_files(&[(KEY_FILE, KEY), (LOG_FILE, &log)], read_swarm);
    with_files(&[(KEY_FILE, KEY), (LOG_FILE, input)], read_swarm);
    with_files(&[(KEY_FILE, KEY), (LOG_FILE, b""), ("raft/snap-v3-encrypted/0.snap", &snapshot)], read_swarm);
    with_files(&[(KEY_FILE, input), (LOG_FILE, b"")], read_swarm);
});
