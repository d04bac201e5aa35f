//! Faults that only their node can see. `make chaos` checks how fast the status shows each of them.

use anyhow::{Result, ensure};
use skep_tests::status::{FailingBackup, exhaust_memory, findings, require_healthy, restore_memory};
use skep_tests::{Cluster, eventually};

const DISK: u64 = 512 << 20;

#[test]
fn nodes_report_their_faults_and_get_no_tasks_that_they_can_not_start() -> Result<()> {
    let cluster = Cluster::with_disks("faults", 4, 1, DISK)?;
    let lab = &cluster.lab;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let named = |expected: &[(&str, &str)]| {
        eventually("the faults in the status", || {
            let found = findings(lab, "n1")?;
            let is_named = |(kind, object): &(&str, &str)| {
                found.iter().any(|finding| finding.kind == *kind && finding.is_about(object))
            };
            ensure!(expected.iter().all(is_named), "{found:?}");
            Ok(())
        })
    };
    cluster.web(4)?;
    let mut backup = FailingBackup::prepare(lab, "n1")?;
    eventually("a healthy cluster", || require_healthy(lab, "n1"))?;

    lab.hang_disk("n3")?;
    // The managers don't know of the fault yet, so n3 gets one of these tasks.
    skep("service create --detach --name late --replicas 4 --constraint node.hostname!=n2 whoami")?;
    lab.fill_disk("n2")?;
    lab.block_overlay(&["n4".to_owned()])?;
    exhaust_memory(lab, "n2")?;
    backup.set_failing(true)?;
    named(&[
        ("disk-full", "n2"),
        ("memory-low", "n2"),
        ("disk-hangs", "n3"),
        ("overlay-down", "n4"),
        ("backup-failed", FailingBackup::VOLUME),
    ])?;
    ensure!(!lab.skep("n1", &["status"])?.status.success(), "the exit code says that all is well");
    let late = cluster.wait_for_tasks("n1", "late", 4)?;
    ensure!(late.values().all(|node| node != "n3"), "{late:?}");
    skep("service create --detach --name pinned --constraint node.hostname==n2 whoami")?;
    eventually("the reason why the task waits", || {
        let tasks = skep("service ps --no-trunc pinned")?;
        ensure!(tasks.contains("disk full on 1 node"), "{tasks}");
        Ok(())
    })?;

    lab.free_disk("n2")?;
    restore_memory(lab, "n2")?;
    lab.resume_disk("n3")?;
    lab.heal()?;
    backup.set_failing(false)?;
    cluster.wait_for_tasks("n1", "pinned", 1)?;
    eventually("a healthy cluster", || require_healthy(lab, "n1"))?;
    backup.remove()?;

    // The only manager can't store this fact, and shows it nevertheless. A lab can be removed while a disk hangs.
    lab.hang_disk("n1")?;
    named(&[("disk-hangs", "n1")])?;
    cluster.down()
}
