//! Files that change while a container is created: a limited number of rounds in which a naive runtime would fail.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use anyhow::{Context, Result};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_runtime::Mount;

use crate::fixture::{Fixture, TIMEOUT};

/// The usual number of rounds. A busy host stops after `TIMEOUT / 2`.
const ROUNDS: u32 = 150;

/// Repeatedly exchanges two names until dropped, as another container with the same volume could.
struct Swapper {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Swapper {
    fn new(one: &Path, other: &Path) -> Self {
        let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (one, other) = (one.to_owned(), other.to_owned());
        let thread = std::thread::spawn({
            let (stop, count) = (Arc::clone(&stop), Arc::clone(&count));
            move || {
                while !stop.load(Ordering::Relaxed) {
                    if renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE).is_ok() {
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
        Swapper { stop, count, thread: Some(thread) }
    }
}

impl Drop for Swapper {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// CVE-2024-45310, GHSA-rg2x-37c3-w2rh, GHSA-vp62-88p7-qqf5: a name in a shared volume alternates between a directory
/// and a symbolic link to a host directory, while mount points are created below it.
#[tokio::test]
async fn mount_targets_that_change_do_not_lead_to_the_host() -> Result<()> {
    let fixture = Fixture::new()?;
    let (shared, data, canary) = (tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?);
    fs::write(data.path().join("file"), "data\n")?;
    let (here, there) = (shared.path().join("a"), shared.path().join("b"));
    fs::create_dir(&here)?;
    // A relative link to the host's root directory. In the container, this path doesn't exist.
    symlink(format!("{}{}", "../".repeat(40), canary.path().display()), &there)?;
    let swapper = Swapper::new(&here, &there);

    // Proves that a program that simply opens the path would be affected.
    let begun = Instant::now();
    while fs::read_dir(canary.path())?.count() == 0 {
        anyhow::ensure!(begun.elapsed() < TIMEOUT, "a careless program was never hit");
        let _ = fs::create_dir_all(here.join("careless"));
    }
    fs::remove_dir(canary.path().join("careless"))?;

    let (mut made, mut refused) = (0, 0);
    let bind = |source: &Path, target: &str| Mount::bind(source, target, false);
    let begun = Instant::now();
    for round in 0.. {
        // Only an exchange within a few microseconds is refused, and the swapper may have no CPU at that time.
        let is_enough = round >= ROUNDS || begun.elapsed() > TIMEOUT / 2;
        if (is_enough && refused > 0) || begun.elapsed() > 2 * TIMEOUT {
            break;
        }
        let mut spec = fixture.spec(&format!("r{round}"), &["true"]);
        spec.filesystem.mounts = vec![
            bind(shared.path(), "/vol"),
            bind(data.path(), "/vol/a/new"),
            bind(&data.path().join("file"), "/vol/a/file"),
            Mount::tmpfs("/vol/a/deep/er", Some(4096)),
        ];
        match fixture.runtime.create(&spec).await {
            Ok(()) => made += 1,
            Err(_) => refused += 1,
        }
        fixture.runtime.remove(&spec.id).await?;
        assert_eq!(fs::read_dir(canary.path())?.count(), 0, "the host was hit in round {round}");
    }
    let swaps = swapper.count.load(Ordering::Relaxed);
    drop(swapper);
    assert!(made > 0 && refused > 0 && swaps > 1000, "no race: {made} made, {refused} refused, {swaps} swaps");
    assert_eq!(fs::read_to_string(data.path().join("file"))?, "data\n");
    assert_eq!(fixture.traces(), Vec::<String>::new());
    Ok(())
}

/// CVE-2025-31133, CVE-2025-52881: the same, with a link to a kernel file system. In every case the container must find
/// the kernel's file systems, and nothing may be created in the volume.
#[tokio::test]
async fn mount_targets_that_change_do_not_replace_kernel_file_systems() -> Result<()> {
    let fixture = Fixture::new()?;
    let (shared, data) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (here, there) = (shared.path().join("a"), shared.path().join("b"));
    let script = "stat -f -c %T /proc /sys /dev; stat -c %t:%T /dev/null; head -c 1 /proc/interrupts | wc -c; \
        test -e /vol/a/mark && echo landed";
    let sound = ["proc", "sysfs", "tmpfs", "1:3", "0"];
    fs::write(data.path().join("mark"), "")?;
    for place in ["/dev", "/proc"] {
        // The last exchange left the directory under either name.
        for name in [&here, &there] {
            let _ = fs::remove_file(name).or_else(|_| fs::remove_dir(name));
        }
        fs::create_dir(&here)?;
        symlink(place, &there).context("the other name")?;
        let swapper = Swapper::new(&here, &there);
        let begun = Instant::now();
        let (mut landed, mut astray) = (0, 0);
        for round in 0..ROUNDS / 3 {
            if begun.elapsed() > TIMEOUT / 2 {
                break;
            }
            let mut spec = fixture.shell(&format!("r{round}"), script);
            spec.filesystem.mounts = [(shared.path(), "/vol"), (data.path(), "/vol/a")]
                .map(|(source, target)| Mount::bind(source, target, false))
                .to_vec();
            match fixture.run(&spec).await {
                Ok((_, lines)) => {
                    assert_eq!(lines[..5], sound, "{lines:?}");
                    if lines.len() > 5 { landed += 1 } else { astray += 1 }
                }
                Err(_) => {
                    astray += 1;
                    fixture.runtime.remove(&spec.id).await?;
                }
            }
            let left: Vec<_> = fs::read_dir(data.path())?.flatten().map(|entry| entry.file_name()).collect();
            assert_eq!(left, ["mark"], "something was made in the volume");
        }
        drop(swapper);
        assert!(landed + astray > 5 && astray > 0, "no race: {landed} landed, {astray} astray");
        assert_eq!(fs::read_dir(shared.path())?.count(), 2);
    }
    Ok(())
}
