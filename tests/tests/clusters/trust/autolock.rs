//! Locked managers: after a restart, they need the unlock key. Their keys on disk are encrypted.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Plan, Topology};
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually, lab_name};

/// Unlocks a node with a key.
fn unlock(cluster: &Cluster, node: &str, key: &str) -> Result<()> {
    let mut client = Command::new(artifact("skep")?)
        .args(["swarm", "unlock"])
        .env("SKEP_HOST", format!("unix://{}", cluster.lab.socket(node).display()))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    writeln!(client.stdin.take().context("no input")?, "{key}")?;
    let output = client.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The quorum needs the tunnel, so the tunnel must not need a quorum.
#[test]
fn a_manager_behind_nat_is_part_of_the_quorum_after_a_power_failure() -> Result<()> {
    let cluster = Cluster::planned(Plan { topology: Topology::Sites, ..Plan::new(lab_name("locked-home"), 3, 3) })?;
    cluster.skep("n1", &["swarm", "update", "--autolock"])?;
    let key = cluster.skep("n1", &["swarm", "unlock-key", "--quiet"])?;
    for node in ["n2", "n3"] {
        eventually("a disk with the tunnel, and without the networks", || {
            let dir = cluster.lab.data_dir(node);
            let stored = std::fs::read_dir(dir.join("assignments"))?.next().context("no stored assignments")??;
            let content = String::from_utf8_lossy(&std::fs::read(stored.path())?).into_owned();
            ensure!(dir.join("autolock").exists() && content.contains("240.0.0.") && !content.contains("ingress"));
            Ok(())
        })?;
    }
    cluster.lab.nodes().iter().try_for_each(|node| cluster.lab.kill(node))?;
    for node in ["n2", "n3"] {
        cluster.lab.restart(node)?;
        eventually("the unlock", || unlock(&cluster, node, key.trim()))?;
    }
    eventually("a change without n1", || cluster.skep("n3", &["node", "update", "--label-add", "back=yes", "n3"]))?;
    cluster.down()
}

#[test]
fn a_locked_manager_needs_the_unlock_key_after_a_restart() -> Result<()> {
    let cluster = Cluster::up("autolock", 2, 2)?;
    cluster.web(2)?;
    cluster.wait_for_tasks("n1", "web", 2)?;
    let create =
        "service create --detach --name db --constraint node.hostname==n1 --mount source=data,target=/data whoami";
    cluster.skep("n1", &create.split(' ').collect::<Vec<_>>())?;
    cluster.wait_for_tasks("n1", "db", 1)?;
    let web = format!("{}:8080", cluster.lab.address("n1")?).parse()?;
    let answers = || cluster.lab.ask(OUTSIDE, web, REQUEST_TIMEOUT).map(drop);
    eventually("an answer", answers)?;
    let state = |wanted: &str| {
        eventually(wanted, || {
            let state = cluster.skep("n1", &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
            ensure!(state.trim() == wanted, "{state}");
            Ok(())
        })
    };
    let is_encrypted = |wanted: bool| {
        eventually("the keys on disk", || {
            for node in ["n1", "n2"] {
                let dir = cluster.lab.data_dir(node);
                let certificate = String::from_utf8_lossy(&std::fs::read(dir.join("identity/node.key"))?).into_owned();
                let log = std::fs::read(dir.join("raft.key"))?;
                let is_sealed = log.windows(11).any(|part| part == b"skep-sealed");
                ensure!(certificate.contains("PRIVATE KEY") != wanted && is_sealed == wanted, "{node}");
                // Removed last. A daemon that is killed before that is still locked.
                ensure!(dir.join("autolock").exists() == wanted, "{node} still has its lock");
            }
            Ok(())
        })
    };
    let restart = || cluster.lab.kill_daemon("n1").and_then(|()| cluster.lab.restart("n1"));
    let key = || Ok::<_, anyhow::Error>(cluster.skep("n2", &["swarm", "unlock-key", "--quiet"])?.trim().to_owned());

    cluster.skep("n1", &["swarm", "update", "--autolock"])?;
    let first = key()?;
    is_encrypted(true)?;
    restart()?;
    state("locked")?;
    answers()?;
    let refused = cluster.skep("n1", &["volume", "rm", "data"]).expect_err("a task has the volume").to_string();
    ensure!(refused.contains("volume is in use"), "{refused}");
    let refused = cluster.skep("n1", &["service", "ls"]).expect_err("a locked manager shows services").to_string();
    ensure!(refused.contains("needs to be unlocked"), "{refused}");
    let refused =
        cluster.skep("n1", &["swarm", "leave"]).expect_err("a locked manager leaves without force").to_string();
    ensure!(refused.contains("is locked"), "{refused}");
    match unlock(&cluster, "n1", &first.replace("SWMKEY-1-", "SWMKEY-1-A")) {
        Err(error) if error.to_string().contains("invalid key") => {}
        other => bail!("a wrong key: {other:?}"),
    }
    unlock(&cluster, "n1", &first)?;
    state("active")?;
    eventually("the services", || cluster.skep("n1", &["service", "inspect", "web"]))?;

    // After a rotation, the previous key must not unlock the node.
    let file = cluster.lab.data_dir("n1").join("autolock");
    let before = std::fs::read(&file)?;
    cluster.skep("n2", &["swarm", "unlock-key", "--rotate", "--quiet"])?;
    let second = key()?;
    ensure!(first != second, "the key is the same");
    eventually("the new key", || {
        ensure!(std::fs::read(&file)? != before, "the key file has not changed");
        Ok(())
    })?;
    restart()?;
    state("locked")?;
    ensure!(unlock(&cluster, "n1", &first).is_err(), "the old key still works");
    unlock(&cluster, "n1", &second)?;
    state("active")?;

    eventually("the end of the lock", || cluster.skep("n1", &["swarm", "update", "--autolock=false"]))?;
    is_encrypted(false)?;
    // The daemon was killed after it has decrypted its keys, and before it has removed the lock.
    cluster.lab.kill_daemon("n1")?;
    std::fs::write(&file, [&b"skep-open-1\n"[..], &[7; 32]].concat())?;
    cluster.lab.restart("n1")?;
    state("active")?;
    is_encrypted(false)?;
    answers()?;
    cluster.down()
}
