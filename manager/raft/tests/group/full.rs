//! Managers on a full disk, while another program takes each block and inode that becomes free.
//!
//! Each test runs [`child`] in a mount namespace with a small disk as its temporary directory.

use std::fs::File;
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use rustix::fs::{FallocateFlags, fallocate};
use skep_net_testkit::until;

use crate::support::{Cluster, SECOND, noise, put};

const ON_SMALL_DISK: &str = "SKEP_RAFT_ON_SMALL_DISK";

/// Keeps the disk full until the sender is dropped.
fn fill() -> (Sender<()>, JoinHandle<()>) {
    let dir = tempfile::tempdir().unwrap();
    let (file, mut names) = (File::create(dir.path().join("filler")).unwrap(), 0..5000);
    let mut take_all = move || {
        for size in [1 << 20, 1 << 12] {
            while fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), size).is_ok() {}
        }
        while names.next().is_some_and(|name| File::create(dir.path().join(name.to_string())).is_ok()) {}
    };
    take_all();
    let (stop, stopped) = channel();
    let thread = std::thread::spawn(move || {
        while stopped.recv_timeout(SECOND / 50) == Err(RecvTimeoutError::Timeout) {
            take_all();
        }
    });
    (stop, thread)
}

/// Repeats a command after an election, and while a compaction is slow.
async fn write(cluster: &Cluster, command: Vec<u8>) {
    let end = Instant::now() + 60 * SECOND;
    while let Err(error) = cluster.raft(cluster.leader().await).propose(command.clone(), 20 * SECOND).await {
        assert!(Instant::now() < end, "{error}");
    }
}

/// Does nothing when the suite runs it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    if std::env::var_os(ON_SMALL_DISK).is_none() {
        return;
    }
    let mut cluster = Cluster::start(3).await;
    let (stop, filler) = fill();
    let size = std::fs::metadata(cluster.dir(1).join("blocks")).unwrap().len();
    let (value, writes) = (noise(200_000), size / 150_000);

    // An election, and then more entries than the file has space for.
    let away = cluster.leader().await;
    cluster.kill(away).await;
    for number in 0..writes {
        write(&cluster, put("large", &value)).await;
        write(&cluster, put(&number.to_string(), "")).await;
    }
    // Clients that give up and repeat must not take the blocks of the next snapshot.
    let leader = cluster.raft(cluster.leader().await);
    for _ in 0..2 * writes {
        leader.propose(put("large", &value), SECOND / 500).await.ok();
    }
    write(&cluster, put("large", &value)).await;
    let has_all = |cluster: &Cluster, id| (0..writes).all(|number| cluster.get(id, &number.to_string()).is_some());
    cluster.restart(away).await;
    until("the manager has received a snapshot", || has_all(&cluster, away) && cluster.restores(away) > 0).await;
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    write(&cluster, put("restarted", "")).await;
    until("no write is lost", || (1..=3).all(|id| has_all(&cluster, id))).await;

    // A state that grows uses up the reserve, which returns with free space.
    let is_scarce = || (1..=3).any(|id| cluster.raft(id).is_space_scarce());
    while !is_scarce() {
        let unique: String = (0..500_000).map(|_| char::from(rand::random::<u8>() % 64 + b'?')).collect();
        write(&cluster, put(&unique[..9], &unique)).await;
    }
    write(&cluster, put("large", "")).await;
    drop(stop);
    filler.join().unwrap();
    until("the reserve is back", || !is_scarce()).await;
    cluster.stop().await;
}

/// `mount`: a script that mounts a disk at `$TMPDIR`, and may use the file `$IMAGE` for it.
fn run_on(name: &str, mount: &str) {
    let dir = tempfile::tempdir().unwrap();
    // The mount is visible only in the namespace, and is removed with the process.
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &format!("{mount} && echo is mounted && exec \"$0\" \"$@\"")])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "full::child", "--nocapture", "--test-threads", "1"])
        .env(ON_SMALL_DISK, "1")
        .env("TMPDIR", dir.path())
        .env("IMAGE", dir.path().join("image"))
        .output();
    let said = output.map_or_else(
        |error| error.to_string(),
        |output| String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    );
    if !said.contains("is mounted") {
        return println!("UNTESTED: a full disk with {name}: {}", said.trim());
    }
    assert!(said.contains("1 passed"), "{name}: {said}");
}

#[test]
fn managers_elect_compact_and_restart_on_a_full_disk() {
    run_on("tmpfs", "mount -t tmpfs -o size=64m,nr_inodes=100 tmpfs $TMPDIR");
}

mod long {
    #[test]
    #[ignore = "long: make test-full"]
    fn managers_work_on_full_disks_with_ext4_xfs_and_btrfs() {
        for (name, options) in [("ext4", "-m 0 -N 1000 -b 4096"), ("xfs", ""), ("btrfs", "")] {
            let format = format!("truncate -s 320M $IMAGE && mkfs.{name} -q {options} $IMAGE");
            super::run_on(name, &format!("{format} && mount -o loop $IMAGE $TMPDIR"));
        }
    }
}
