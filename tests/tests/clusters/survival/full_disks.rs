//! A task on each manager takes every block that becomes free.

use anyhow::{Result, ensure};
use skep_lab::disk::FileSystem;
use skep_tests::{Cluster, eventually};

const DISK: u64 = 512 << 20;
/// Waits for the file `/go`. The shell is process 1, so it ignores the stop signal.
const FILLER: &str = "touch /fill; until [ -e /go ]; do sleep 0.2; done; end=0; while :; do \
    for size in 33554432 1048576 32768 1024; do \
    while fallocate -o $end -l $size /fill 2>/dev/null; do end=$((end + size)); done; done; sleep 0.1; done";
/// Like [`FILLER`], and takes the metadata with empty files that have long names.
const METADATA_FILLER: &str = "touch /fill; until [ -e /go ]; do sleep 0.2; done; exec 2>/dev/null; \
    name=$(printf %0240d 0); end=0; files=0; while :; do for size in 33554432 1048576 32768 1024; do \
    while fallocate -o $end -l $size /fill; do end=$((end + size)); done; done; \
    while true > /$name$files; do files=$((files + 1)); done; sleep 0.1; done";

#[test]
fn an_administrator_removes_the_task_that_keeps_the_disks_of_all_managers_full() -> Result<()> {
    let cluster = Cluster::with_disks("full", 3, 3, DISK)?;
    let (lab, nodes) = (&cluster.lab, cluster.lab.nodes());
    let on = |node: &str, line: &str| cluster.skep(node, &line.split(' ').collect::<Vec<_>>());
    let wait_for_space = |what: &str, is_expected: fn(u64) -> bool| {
        eventually(what, || {
            for node in &nodes {
                let output = lab.exec(node, "stat")?.args(["-f", "-c", "%a"]).arg(lab.data_dir(node)).output()?;
                let blocks = String::from_utf8(output.stdout)?.trim().parse()?;
                ensure!(is_expected(blocks), "{node} has {blocks} free blocks");
            }
            Ok(())
        })
    };
    cluster.load_shell("n1")?;
    cluster.web(3)?;
    on("n1", "token create ci --role deploy --stack shop")?;
    let create = "service create --detach --name filler --mode global --stop-grace-period 1s busybox sh -c";
    cluster.skep("n1", &create.split(' ').chain([FILLER]).collect::<Vec<_>>())?;
    cluster.wait_for_tasks("n1", "filler", 3)?;
    for node in &nodes {
        on(node, &format!("exec --detach {} touch /go", on(node, "ps -q --filter name=filler")?.trim()))?;
    }
    wait_for_space("full disks", |blocks| blocks == 0)?;

    // More than the rest of a block, each time after the tasks have taken what was freed.
    let content = tempfile::NamedTempFile::new()?;
    std::fs::write(&content, vec![b'x'; 400_000])?;
    for name in ["a", "b", "c"] {
        on("n1", &format!("config create {name} {}", content.path().display()))?;
        wait_for_space("full disks", |blocks| blocks == 0)?;
    }
    // After this, no manager has the configs in memory, and each quorum has one that has lost its cache.
    lab.kill_daemon("n1")?;
    lab.cut_power("n2")?;
    lab.cut_power("n3")?;
    nodes.iter().try_for_each(|node| lab.restart(node))?;
    ensure!(eventually("a leader", || on("n2", "config ls -q"))?.lines().count() == 3, "a config is lost");

    on("n1", "token revoke ci")?;
    on("n2", "service scale --detach web=0")?;
    eventually("the end of the tasks of web", || {
        ensure!(on("n1", "ps -q --filter name=web")?.trim().is_empty(), "one still runs");
        Ok(())
    })?;
    on("n3", "service rm filler")?;
    wait_for_space("free space", |blocks| blocks > 50_000)?;
    on("n1", "service scale --detach web=3")?;
    cluster.wait_for_tasks("n1", "web", 3)?;
    cluster.down()
}

#[test]
fn an_administrator_removes_the_task_that_keeps_the_metadata_of_btrfs_full() -> Result<()> {
    if !skep_tests::has_btrfs()? {
        return Ok(());
    }
    let cluster = Cluster::on_file_system("fullbtrfs", 1, FileSystem::Btrfs, DISK)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let can_create_file = || -> Result<bool> {
        Ok(cluster.lab.exec("n1", "mktemp")?.arg("-p").arg(cluster.lab.data_dir("n1")).output()?.status.success())
    };
    cluster.load_shell("n1")?;
    skep("token create ci --role deploy --stack shop")?;
    skep("service create --detach --name idle --stop-grace-period 1s busybox sleep 1000")?;
    let create = "service create --detach --name filler --stop-grace-period 1s busybox sh -c";
    cluster.skep("n1", &create.split(' ').chain([METADATA_FILLER]).collect::<Vec<_>>())?;
    ["idle", "filler"].iter().try_for_each(|service| cluster.wait_for_tasks("n1", service, 1).map(drop))?;
    skep(&format!("exec --detach {} touch /go", skep("ps -q --filter name=filler")?.trim()))?;
    eventually("full metadata", || {
        ensure!(!can_create_file()?, "a file can be created");
        Ok(())
    })?;

    skep("token revoke ci")?;
    skep("service scale --detach idle=0")?;
    skep("service rm filler")?;
    eventually("the removal of the containers", || {
        ensure!(skep("ps -q")?.trim().is_empty() && can_create_file()?, "one still runs, or its files remain");
        Ok(())
    })?;
    skep("service scale --detach idle=1")?;
    cluster.wait_for_tasks("n1", "idle", 1)?;
    cluster.down()
}
