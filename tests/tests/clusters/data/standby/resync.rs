//! A standby continues from the copy that its node already has.

use anyhow::{Context as _, Result, ensure};
use skep_tests::Cluster;

use super::databases::{patiently, skep};
use super::{AUTO, cluster, files};

const VOLUME_MIB: u64 = 128;
/// Enough for a few changed blocks, an image, and the managers' messages.
const RESYNC_MIB: u64 = VOLUME_MIB / 8;

/// The bytes that a node has received since it was turned on.
fn received_bytes(cluster: &Cluster, node: &str) -> Result<u64> {
    let table = std::fs::read_to_string(format!("/proc/{}/net/dev", cluster.lab.init(node)?.pid))?;
    let first_number = |line: &str| line.trim().strip_prefix("eth0:")?.split_whitespace().next()?.parse().ok();
    table.lines().find_map(first_number).context(table)
}

/// Waits until a node is the standby. Checks that its copy is equal, and that it has received little since `before`.
fn require_resync(cluster: &Cluster, node: &str, before: u64) -> Result<()> {
    let [_, standby] = files::await_copy(cluster)?;
    ensure!(standby == node, "the standby is {standby}, although {node} has a copy");
    let received = received_bytes(cluster, node)? - before;
    eprintln!("{node} has received {} KiB", received >> 10);
    ensure!(received < RESYNC_MIB << 20, "{node} has received {} of {VOLUME_MIB} MiB", received >> 20);
    files::require_copied(cluster, node, "file")
}

fn change_a_block(cluster: &Cluster, block: u32) -> Result<()> {
    files::run(cluster, &format!("dd if=/dev/urandom of=file bs=8k seek={block} count=1 conv=notrunc,fsync")).map(drop)
}

#[test]
fn only_differences_travel_after_a_move_a_change_of_the_service_and_a_failover() -> Result<()> {
    let Some(cluster) = cluster("resync", 3 << 30)? else { return Ok(()) };
    let set_n1 = |availability| skep(&cluster, &format!("node update --availability {availability} n1"));
    set_n1("pause")?;
    files::create(&cluster, AUTO)?;
    files::run(&cluster, &format!("dd if=/dev/urandom of=file bs=1M count={VOLUME_MIB}"))?;
    let [first, second] = files::await_copy(&cluster)?;

    // n1 could be the standby, too, but has no copy.
    set_n1("active")?;
    let before = received_bytes(&cluster, &first)?;
    patiently("the move", || skep(&cluster, &format!("volume move db {second}")))?;
    patiently("a write", || change_a_block(&cluster, 100))?;
    require_resync(&cluster, &first, before).context("after a move")?;

    for change in ["--env-add CHANGED=1", "--mount-add source=logs,target=/logs", "--mount-rm /logs"] {
        let before = received_bytes(&cluster, &first)?;
        patiently(change, || skep(&cluster, &format!("service update --quiet {change} db")))?;
        require_resync(&cluster, &first, before).with_context(|| format!("after {change}"))?;
    }

    set_n1("pause")?;
    let require = |field: &str, expected: &str| {
        let volume = files::volume(&cluster, "n1")?;
        ensure!(volume.pointer(field).is_some_and(|value| value.to_string().trim_matches('"') == expected), "{volume}");
        Ok(())
    };
    patiently("a lease", || require("/Standby/Automatic", "true"))?;
    // Only the former primary has this write.
    cluster.lab.partition(std::slice::from_ref(&second))?;
    let lost_write = "dd if=/dev/urandom of=db/_data/file bs=8k seek=200 count=1 conv=notrunc,fsync";
    super::in_volumes(&cluster, &second, lost_write)?;
    cluster.lab.cut_power(&second)?;
    patiently("the failover", || require("/Node", &first))?;
    patiently("a write", || change_a_block(&cluster, 300))?;
    cluster.lab.heal()?;
    cluster.lab.restart(&second)?;
    require_resync(&cluster, &second, 0).context("after a failover")?;
    cluster.down()
}
