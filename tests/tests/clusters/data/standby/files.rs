//! A service `db` that does nothing, so that a test can write the files of its volume `db`.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skep_tests::{Cluster, api};

use super::databases::{patiently, skep};
use super::in_volumes;

/// Creates the service. `options`: further ones for the mount of its volume.
pub(super) fn create(cluster: &Cluster, options: &str) -> Result<()> {
    cluster.load_shell("n1")?;
    let create = "service create --detach --name db --stop-signal KILL --update-monitor 1s";
    skep(cluster, &format!("{create} --mount source=db,target=/data{options} busybox sleep 10000"))?;
    cluster.wait_for_tasks("n1", "db", 1).map(drop)
}

/// Runs a script in the volume.
pub(super) fn run(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.skep("n1", &["exec", "db", "sh", "-ec", &format!("cd /data; {script}")])
}

/// The volume in the list of a manager.
pub(super) fn volume(cluster: &Cluster, asked: &str) -> Result<Value> {
    let listed = api(&cluster.lab.socket(asked), "/swarm/volumes")?;
    let is_wanted = |volume: &&Value| volume["Name"] == "db" && volume["State"] == "ready";
    listed.as_array().into_iter().flatten().find(is_wanted).cloned().with_context(|| listed.to_string())
}

/// Waits until a current standby has all that was written so far. Returns the primary and the standby.
pub(super) fn await_copy(cluster: &Cluster) -> Result<[String; 2]> {
    let mark =
        patiently("a mark", || run(cluster, "mark=$(cat /proc/sys/kernel/random/uuid); touch $mark; echo $mark"))?;
    let found = patiently("a current standby", || {
        let volume = volume(cluster, "n1")?;
        ensure!(volume["Standby"]["Current"] == true, "{volume}");
        let nodes = [&volume["Node"], &volume["Standby"]["Node"]];
        let [primary, standby] = nodes.map(|node| node.as_str().unwrap_or_default().to_owned());
        in_volumes(cluster, &standby, &format!("ls .pool/*.complete.*/db/_data/{}", mark.trim()))?;
        Ok([primary, standby])
    });
    found.with_context(|| format!("{:?}", cluster.lab.skep("n1", &["status"])))
}

/// Checks that a standby has the same content in a file as the volume.
pub(super) fn require_copied(cluster: &Cluster, standby: &str, file: &str) -> Result<()> {
    let hash = run(cluster, &format!("md5sum {file} | cut -c-32"))?;
    let compare = format!("md5sum .pool/*.complete.*/db/_data/{file} | grep {}", hash.trim());
    // The next pass may remove the snapshot.
    patiently("an equal copy", || in_volumes(cluster, standby, &compare))
}
