//! A volume with a standby has the space of a plain one. Replication gives way first, and resumes by itself.

use anyhow::{Context as _, Result, ensure};
use skep_tests::status::findings;
use skep_tests::{Cluster, api, has_btrfs};

use super::databases::{patiently, skep};
use super::files;

const MANUAL: &str = ",volume-label=skep.volume.standby=manual";

/// Two nodes with the service of [`files`]. `None`: this machine has no btrfs.
fn cluster(name: &str, disk_bytes: u64, options: &str) -> Result<Option<Cluster>> {
    if !has_btrfs()? {
        return Ok(None);
    }
    let cluster = Cluster::with_disks(name, 2, 1, disk_bytes)?;
    files::create(&cluster, &format!("{MANUAL}{options}"))?;
    Ok(Some(cluster))
}

/// Waits until the btrfs image of a node occupies this many bytes.
fn await_image(cluster: &Cluster, node: &str, bytes: u64) -> Result<()> {
    patiently("a larger image", || {
        let image = api(&cluster.lab.socket(node), "/system/df")?["BtrfsImage"].clone();
        ensure!(image["Size"].as_u64() >= Some(bytes), "{image}");
        Ok(())
    })
}

fn overwrite(cluster: &Cluster, mebibytes: u32) -> Result<()> {
    let write = format!("dd if=/dev/urandom of=file bs=1M count={mebibytes} conv=notrunc,fsync");
    files::run(cluster, &write).map(drop)
}

#[test]
fn a_volume_can_allocate_more_than_its_image_has_reserved() -> Result<()> {
    let Some(cluster) = cluster("allocate", 10 << 30, "")? else { return Ok(()) };
    files::run(&cluster, "fallocate -l 3G file; echo end >> file")?;
    let [primary, _] = files::await_copy(&cluster)?;
    await_image(&cluster, &primary, 3 << 30)?;
    let usage = skep(&cluster, &format!("system df --verbose --filter node={primary}"))?;
    ensure!(usage.contains("Btrfs Image") && usage.contains("reserved"), "{usage}");
    cluster.down()
}

#[test]
fn a_volume_keeps_the_size_in_its_label_when_others_fill_the_disk() -> Result<()> {
    let Some(cluster) = cluster("reserve", 10 << 30, ",volume-label=skep.volume.size=5g")? else { return Ok(()) };
    let [primary, _] = files::await_copy(&cluster)?;
    await_image(&cluster, &primary, 5 << 30)?;
    cluster.lab.fill_disk(&primary)?;
    // The daemon can't start a process in the container now.
    let write = "fallocate -l 5G db/_data/file && dd if=/dev/zero of=db/_data/file seek=5100 bs=1M count=20 conv=fsync";
    super::in_volumes(&cluster, &primary, write)?;
    cluster.lab.free_disk(&primary)?;
    files::await_copy(&cluster)?;
    cluster.down()
}

#[test]
fn replication_gives_way_to_a_file_that_is_overwritten_on_a_small_disk() -> Result<()> {
    let Some(cluster) = cluster("overwrite", 1 << 30, "")? else { return Ok(()) };
    files::await_copy(&cluster)?;
    for round in 0..4 {
        overwrite(&cluster, 400).with_context(|| format!("round {round}"))?;
    }
    // The page cache takes these writes faster than a snapshot is freed.
    files::run(&cluster, "for _ in 1 2 3 4; do dd if=/dev/zero of=file bs=1M count=400 conv=notrunc; done")?;
    files::run(&cluster, "mkdir small; cd small; for name in $(seq 5000); do echo row > $name; done; rm -r ../small")?;
    overwrite(&cluster, 500)?;
    patiently("the condition", || {
        let found = findings(&cluster.lab, "n1")?;
        ensure!(found.iter().any(|found| found.object == "db" && found.message.contains("paused")), "{found:?}");
        Ok(())
    })?;
    files::run(&cluster, "truncate -s 200M file")?;
    let [_, standby] = files::await_copy(&cluster)?;
    files::require_copied(&cluster, &standby, "file")?;
    cluster.down()
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: make test-full"]
    fn a_standby_without_room_for_two_versions_replaces_its_copy() -> Result<()> {
        let Some(cluster) = cluster("outgrown", 2 << 30, "")? else { return Ok(()) };
        let [_, standby] = files::await_copy(&cluster)?;
        // The image keeps the half of the disk that it has reserved.
        cluster.lab.fill_disk(&standby)?;
        for _ in 0..2 {
            overwrite(&cluster, 500)?;
            files::await_copy(&cluster)?;
            files::require_copied(&cluster, &standby, "file")?;
        }
        cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn a_first_copy_grows_the_image_of_the_standby_without_a_failure() -> Result<()> {
        if !has_btrfs()? {
            return Ok(());
        }
        let cluster = Cluster::with_disks("first-copy", 2, 1, 4 << 30)?;
        skep(&cluster, "node update --availability pause n2")?;
        files::create(&cluster, MANUAL)?;
        files::run(&cluster, "dd if=/dev/zero of=file bs=1M count=1024")?;
        skep(&cluster, "node update --availability active n2")?;
        files::await_copy(&cluster)?;
        files::require_copied(&cluster, "n2", "file")?;
        let log = std::fs::read_to_string(cluster.lab.log("n2"))?;
        ensure!(!log.contains("replication to the standby copy failed"), "{log}");
        cluster.down()
    }
}
