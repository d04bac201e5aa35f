//! Databases survive their node. `make bench PART=standby` measures the times.

mod databases;
mod files;
mod random;
mod restricted;
mod resync;
mod space;

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use skep_tests::status::findings;
use skep_tests::{Cluster, has_btrfs};

use databases::{POSTGRESQL, SQLITE, WrittenDatabase, build, patiently, skep};

const AUTO: &str = ",volume-label=skep.volume.standby=auto";
/// Longer than a lease, in seconds.
const BEYOND_LEASE: f64 = 17.0;
/// While the status is healthy, the standby has all writes that are older than this.
const MAX_LOSS: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The page cache is lost.
    PowerFailure,
    /// The containers go on.
    Partition,
    /// The same, while the daemon, the shims and the processes of the fences are stopped.
    FrozenPartition,
    /// These are stopped, and the kernel still answers.
    Frozen,
    /// Only the daemon is stopped.
    HangingDaemon,
    /// The disk fills up, and then the power fails.
    FullDisk,
    /// The disk returns I/O errors, and the daemon runs on.
    FailedDisk,
    /// Each write waits, and the daemon runs on.
    HangingDisk,
    /// Only the btrfs image refuses writes, so btrfs turns read-only.
    ReadOnlyPool,
}

/// `None`: this machine has no btrfs.
fn cluster(name: &str, disk_bytes: u64) -> Result<Option<Cluster>> {
    has_btrfs()?.then(|| Cluster::with_disks(name, 3, 3, disk_bytes)).transpose()
}

/// Stops or continues everything of Skep that could end a container.
fn freeze(cluster: &Cluster, node: &str, is_frozen: bool) -> Result<()> {
    cluster.lab.pause_daemon(node, is_frozen)?;
    let shims = fs::read_to_string(cluster.lab.cgroup(node).join("shims/cgroup.procs"))?;
    for pid in shims.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
        // It may have ended.
        let _ = kill_process(pid, if is_frozen { Signal::STOP } else { Signal::CONT });
    }
    Ok(())
}

/// Runs a command in the directory of a node's volumes. The error lists what is there.
fn in_volumes(cluster: &Cluster, node: &str, command: &str) -> Result<()> {
    let script = format!("cd $0/engine/volumes && {command} || {{ ls -lA . .pool; exit 1; }}");
    let output = cluster.lab.exec(node, "sh")?.args(["-c", &script]).arg(cluster.lab.data_dir(node)).output()?;
    ensure!(output.status.success(), "{command} on {node}:\n{}", String::from_utf8_lossy(&output.stdout));
    Ok(())
}

/// Waits until the status names no problem but earlier failovers. Returns when it was asked.
fn await_healthy_status(cluster: &Cluster) -> Result<SystemTime> {
    patiently("a healthy status", || {
        let (asked_at, found) = (SystemTime::now(), findings(&cluster.lab, "n1")?);
        ensure!(found.iter().all(|finding| finding.kind == "failed-over"), "{found:?}");
        Ok(asked_at)
    })
}

/// Lets the node of some databases fail, waits until they work elsewhere, repairs the node, and checks them.
/// The fault begins while the status is healthy. `meanwhile` gets the standby of the first database.
fn fail_over(
    cluster: &Cluster,
    databases: &mut [&mut WrittenDatabase<'_>],
    fault: Fault,
    meanwhile: impl FnOnce(&str) -> Result<()>,
) -> Result<()> {
    let (lab, [victim, other]) = (&cluster.lab, databases[0].await_protection()?);
    databases[1..].iter().try_for_each(|database| database.await_protection().map(drop))?;
    let healthy_at = await_healthy_status(cluster)?;
    if matches!(fault, Fault::Frozen | Fault::FrozenPartition) {
        freeze(cluster, &victim, true)?;
    }
    match fault {
        Fault::PowerFailure if lab.has_virtual_machines() => lab.kill(&victim)?,
        Fault::PowerFailure => lab.cut_power(&victim)?,
        Fault::Partition | Fault::FrozenPartition => drop(lab.partition(std::slice::from_ref(&victim))?),
        Fault::Frozen => {}
        Fault::HangingDaemon => lab.pause_daemon(&victim, true)?,
        Fault::ReadOnlyPool => in_volumes(cluster, &victim, "chattr +i .pool.btrfs")?,
        Fault::FailedDisk => lab.fail_disk(&victim)?,
        Fault::HangingDisk => lab.hang_disk(&victim)?,
        Fault::FullDisk => {
            lab.fill_disk(&victim)?;
            databases[0].await_writes_for(2.0)?;
            lab.cut_power(&victim)?;
        }
    }
    meanwhile(&other)?;
    for database in databases.iter_mut() {
        patiently("the failover", || database.note_failover(&other, &victim))?;
        database.limit_last_loss(healthy_at - MAX_LOSS)?;
        database.await_writes()?;
    }
    match fault {
        Fault::PowerFailure => lab.restart(&victim)?,
        Fault::FullDisk => lab.restart(&victim).and_then(|()| lab.free_disk(&victim))?,
        Fault::FailedDisk => lab.kill(&victim).and_then(|()| lab.restart(&victim))?,
        Fault::HangingDisk => lab.resume_disk(&victim)?,
        Fault::ReadOnlyPool => {
            in_volumes(cluster, &victim, "chattr -i .pool.btrfs")?;
            lab.kill(&victim).and_then(|()| lab.restart(&victim))?;
        }
        Fault::HangingDaemon => lab.pause_daemon(&victim, false)?,
        Fault::Partition => drop(lab.heal()?),
        Fault::Frozen | Fault::FrozenPartition => {
            freeze(cluster, &victim, false).and_then(|()| lab.heal().map(drop))?
        }
    }
    for database in databases {
        database.verify().with_context(|| format!("{} after {fault:?} of {victim}", database.name))?;
        for prefix in ["", "-extra"].map(|suffix| format!("{}{suffix}-former-", database.name)) {
            patiently("the copy of the former primary", || {
                let names = cluster.skep(&victim, &["volume", "ls", "--quiet"])?;
                let former = names.lines().find(|name| name.starts_with(&prefix)).with_context(|| names.clone())?;
                cluster.skep(&victim, &["volume", "rm", former])
            })?;
        }
        let left = cluster.skep(&victim, &["volume", "ls", "--quiet"])?;
        ensure!(!left.contains(&database.name), "{victim} can't be the standby of {}: {left}", database.name);
    }
    Ok(())
}

#[test]
fn postgresql_survives_a_power_failure_a_partition_and_a_frozen_node() -> Result<()> {
    let Some(cluster) = cluster("failover", 3 << 30)? else { return Ok(()) };
    if !build(&cluster, POSTGRESQL)? {
        return Ok(());
    }
    let mut database = WrittenDatabase::create(&cluster, "postgresql", "db", AUTO, 0.1)?;
    for fault in [Fault::PowerFailure, Fault::Partition, Fault::FrozenPartition] {
        fail_over(&cluster, &mut [&mut database], fault, |_| Ok(()))?;
    }
    let status = String::from_utf8(cluster.lab.skep("n1", &["status"])?.stdout)?;
    ensure!(status.contains("failed over from"), "{status}");
    cluster.down()
}

#[test]
fn a_volume_gets_a_standby_needs_neither_that_nor_a_quorum_and_loses_it_again() -> Result<()> {
    let Some(cluster) = cluster("standby", 1 << 30)? else { return Ok(()) };
    if !build(&cluster, SQLITE)? {
        return Ok(());
    }
    let (lab, database) = (&cluster.lab, WrittenDatabase::create(&cluster, "sqlite", "db", "", 0.1)?);
    let relabel =
        |label| skep(&cluster, &format!("service update --detach --mount-add source=db,target=/data{label} db"));
    let first = database.volume("n1")?["Node"].clone();
    relabel(AUTO)?;
    let [primary, standby] = database.await_protection()?;
    database.verify()?;
    ensure!(first == primary && database.runs()? == 2, "one restart on {first}");
    ensure!(skep(&cluster, "volume ls --all")?.contains(&format!("{standby}: ")));

    // Both daemons restart, as in an upgrade. Then the standby fails.
    for node in [&primary, &standby] {
        lab.restart(node)?;
    }
    database.await_protection()?;
    lab.cut_power(&standby)?;
    database.await_writes_for(BEYOND_LEASE)?;
    lab.restart(&standby)?;
    database.await_protection()?;

    // A pass that was in progress when its copy ended leaves such a snapshot.
    in_volumes(&cluster, &primary, "btrfs subvolume create .pool/ended.sent.1")?;

    // The managers lose each other.
    let block = "nft add table inet test; nft add chain inet test in '{ type filter hook input priority 0; }'; \
                 nft add rule inet test in tcp dport 2377 iif != lo drop";
    let on_all = |script: &str| {
        lab.nodes().iter().try_for_each(|node| {
            ensure!(lab.exec(node, "sh")?.args(["-ec", script]).status()?.success());
            Ok(())
        })
    };
    on_all(block)?;
    database.await_writes_for(BEYOND_LEASE)?;
    on_all("nft delete table inet test")?;
    ensure!(database.await_protection()?[0] == primary && database.runs()? == 2, "the task was interrupted");
    patiently("the removal of a late snapshot", || in_volumes(&cluster, &primary, "test ! -e .pool/ended.sent.1"))?;

    patiently("the drain", || skep(&cluster, &format!("node drain --move-volumes {primary}")))?;
    database.verify()?;
    let [primary, _] = database.await_protection()?;
    relabel("")?;
    let is_plain = "test ! -L db && test ! -L db-extra && test ! -e .pool.btrfs";
    patiently("a plain directory, and no image", || in_volumes(&cluster, &primary, is_plain))?;
    database.verify()?;
    cluster.down()
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: make test-full"]
    fn a_starved_node_keeps_its_volume_and_a_manual_standby_waits_for_the_user() -> Result<()> {
        let Some(cluster) = cluster("manual", 1 << 30)? else { return Ok(()) };
        if !build(&cluster, SQLITE)? {
            return Ok(());
        }
        skep(&cluster, "node update --availability pause n1")?;
        let (lab, mut database) = (&cluster.lab, WrittenDatabase::create(&cluster, "sqlite", "db", AUTO, 0.1)?);
        let [primary, standby] = database.await_protection()?;
        lab.throttle(&primary, Some(0.02))?;
        database.await_writes_for(2.0 * BEYOND_LEASE)?;
        lab.throttle(&primary, None)?;
        ensure!(database.await_protection()?[0] == primary && database.runs()? == 1, "the task was interrupted");

        skep(
            &cluster,
            &format!("service update --mount-add source=db,target=/data{} db", AUTO.replace("auto", "manual")),
        )?;
        lab.kill_daemon(&primary)?;
        database.await_writes_for(BEYOND_LEASE)?;
        lab.cut_power(&primary)?;
        patiently("the recovery", || skep(&cluster, "volume recover --yes db"))?;
        ensure!(database.volume("n1")?["Node"] == standby);
        database.note_failover("n1", &primary)?;
        database.verify()?;
        cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn a_standby_takes_over_from_a_disk_that_fails_or_hangs() -> Result<()> {
        let Some(cluster) = cluster("dead-disk", 1 << 30)? else { return Ok(()) };
        if !build(&cluster, SQLITE)? {
            return Ok(());
        }
        let mut database = WrittenDatabase::create(&cluster, "sqlite", "db", AUTO, 0.1)?;
        for fault in [Fault::FailedDisk, Fault::HangingDisk, Fault::ReadOnlyPool] {
            fail_over(&cluster, &mut [&mut database], fault, |_| Ok(()))?;
        }
        cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn a_standby_takes_over_after_a_drain_and_after_a_blackout() -> Result<()> {
        let Some(cluster) = cluster("blackout", 1 << 30)? else { return Ok(()) };
        if !build(&cluster, SQLITE)? {
            return Ok(());
        }
        let (lab, mut database) = (&cluster.lab, WrittenDatabase::create(&cluster, "sqlite", "db", AUTO, 0.1)?);
        let [drained, standby] = database.await_protection()?;
        skep(&cluster, &format!("node update --availability drain {drained}"))?;
        patiently("the move", || {
            ensure!(database.volume("n1")?["Node"] == standby);
            Ok(())
        })?;
        database.verify()?;
        skep(&cluster, &format!("node update --availability active {drained}"))?;

        let [primary, standby] = database.await_protection()?;
        for node in [&primary].into_iter().chain(lab.nodes().iter().filter(|node| **node != primary)) {
            lab.cut_power(node)?;
        }
        // The length of the blackout is the input: more than the greatest lag.
        std::thread::sleep(Duration::from_secs(65));
        lab.nodes().iter().filter(|node| **node != primary).try_for_each(|node| lab.restart(node))?;
        patiently("the failover", || database.note_failover(&standby, &primary))?;
        lab.restart(&primary)?;
        database.verify()?;
        cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn a_hanging_standby_that_has_the_session_of_the_primary_stops_no_database() -> Result<()> {
        if !has_btrfs()? {
            return Ok(());
        }
        let cluster = Cluster::with_disks("hung-standby", 4, 3, 1 << 30)?;
        if !build(&cluster, SQLITE)? {
            return Ok(());
        }
        let (lab, managers) = (&cluster.lab, ["n1", "n2", "n3"]);
        let set =
            |node: &str, availability| skep(&cluster, &format!("node update --availability {availability} {node}"));
        managers.iter().try_for_each(|node| set(node, "pause").map(drop))?;
        let database = WrittenDatabase::create(&cluster, "sqlite", "db", AUTO, 0.1)?;
        let log = fs::read_to_string(lab.log("n4"))?;
        let opened = log.lines().rfind(|line| line.contains("session open")).context("n4 has no session")?;
        let has_session = |node: &&str| lab.address(node).is_ok_and(|address| opened.contains(&format!("{address}:")));
        let manager = managers.into_iter().find(has_session).with_context(|| opened.to_owned())?;
        set(manager, "active")?;
        ensure!(database.await_protection()? == ["n4", manager]);

        lab.pause_daemon(manager, true)?;
        database.await_writes_for(BEYOND_LEASE)?;
        lab.pause_daemon(manager, false)?;
        ensure!(database.runs()? == 1, "the task was interrupted");
        cluster.down()
    }
}
