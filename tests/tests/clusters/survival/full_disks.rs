//! A task on each manager takes every block that becomes free.

use anyhow::{Result, ensure};
use skep_tests::{Cluster, eventually};

const DISK: u64 = 512 << 20;
/// Waits for the file `/go`. The shell is process 1, so it ignores the stop signal.
const FILLER: &str = "touch /fill; until [ -e /go ]; do sleep 0.2; done; end=0; while :; do \
    for size in 33554432 1048576 32768 1024; do \
    while fallocate -o $end -l $size /fill 2>/dev/null; do end=$((end + size)); done; done; sleep 0.1; done";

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
