//! A stack has the same standby copy, whether an administrator, a token or Git deploys it.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skep_lab::disk::FileSystem;
use skep_tests::git::{GitServer, LOGIN};
use skep_tests::{Cluster, api, eventually};

use super::databases::{patiently, skep};
use super::has_btrfs;

/// Appends a random row each second.
const COMPOSE: &str = "
services:
  db:
    image: busybox
    init: true
    command: [sh, -c, 'while cat /proc/sys/kernel/random/uuid >> /data/rows; do sleep 1; done']
    volumes: [data:/data]
    deploy:
      update_config: {monitor: 1s}
volumes:
  data:
    labels: {skep.volume.standby: auto}
";
/// A current standby copy may lack five seconds of writes, so it has the first of this many rows.
const ENOUGH_ROWS: usize = 8;

/// Where the volume of a stack is.
#[derive(Debug, PartialEq, Eq)]
struct Placement {
    primary: String,
    standby: String,
}

/// Waits until the volume of a stack has a current standby copy that would take over.
fn await_standby(cluster: &Cluster, stack: &str) -> Result<Placement> {
    let name = format!("{stack}_data");
    let found = patiently(&format!("the standby of {name}"), || {
        let listed = api(&cluster.lab.socket("n1"), "/swarm/volumes")?;
        let is_wanted = |volume: &&Value| volume["Name"] == *name && volume["State"] == "ready";
        let volume = listed.as_array().into_iter().flatten().find(is_wanted).with_context(|| listed.to_string())?;
        ensure!(volume["Standby"]["Automatic"] == true && volume["Standby"]["Current"] == true, "{volume}");
        let text = |node: &Value| node.as_str().unwrap_or_default().to_owned();
        Ok(Placement { primary: text(&volume["Node"]), standby: text(&volume["Standby"]["Node"]) })
    });
    found.with_context(|| format!("{:?}", cluster.lab.skep("n1", &["status"])))
}

fn rows(cluster: &Cluster, asked: &str, stack: &str) -> Result<Vec<String>> {
    let text = cluster.skep(asked, &["exec", &format!("{stack}_db"), "cat", "/data/rows"])?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// Makes a stack follow the repository, and waits until its commit is deployed.
fn follow(cluster: &Cluster, stack: &str, server: &GitServer) -> Result<()> {
    skep(cluster, &format!("stack follow {stack} {} --branch main --credentials git", server.url)).map(drop)
}

fn restricted_stacks_have_standby_copies(name: &str, file_system: FileSystem) -> Result<()> {
    if !has_btrfs()? {
        return Ok(());
    }
    let cluster = Cluster::on_file_system(name, 3, file_system, 2 << 30)?;
    cluster.load_shell("n1")?;
    let (server, files) = (GitServer::start(&cluster.lab)?, tempfile::tempdir()?);
    server.commit(&[("compose.yaml", COMPOSE)])?;
    let (compose, login) = (files.path().join("compose.yaml"), files.path().join("login"));
    fs::write(&compose, COMPOSE)?;
    fs::write(&login, LOGIN)?;
    skep(&cluster, &format!("secret create git {}", login.display()))?;

    // The running stack `bank` gets a token, and then follows Git. The stack `shop` follows Git from the start.
    skep(&cluster, &format!("stack deploy --compose-file {} bank", compose.display()))?;
    let bank = || anyhow::Ok((await_standby(&cluster, "bank")?, cluster.wait_for_tasks("n1", "bank_db", 1)?));
    let before = bank()?;
    skep(&cluster, "token create ci --role deploy --stack bank")?;
    follow(&cluster, "bank", &server)?;
    follow(&cluster, "shop", &server)?;
    let first_row = eventually("enough rows", || {
        let mut rows = rows(&cluster, "n1", "shop")?;
        ensure!(rows.len() >= ENOUGH_ROWS, "{rows:?}");
        Ok(rows.remove(0))
    })?;
    let Placement { primary, standby } = await_standby(&cluster, "shop")?;
    let after = bank()?;
    ensure!(after == before, "the stack bank had {before:?}, and has {after:?}");

    cluster.lab.kill(&primary)?;
    let recovered = patiently("the failover", || {
        let tasks = cluster.tasks(&standby, "shop_db")?;
        ensure!(tasks.iter().any(|task| task.node == standby && task.state.starts_with("Running")), "{tasks:?}");
        rows(&cluster, &standby, "shop")
    })?;
    ensure!(recovered.first() == Some(&first_row), "{first_row} is lost: {recovered:?}");
    cluster.down()
}

#[test]
fn tokens_and_git_cost_a_stack_on_btrfs_neither_its_tasks_nor_its_standby() -> Result<()> {
    restricted_stacks_have_standby_copies("git-btrfs", FileSystem::Btrfs)
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: make test-full"]
    fn tokens_and_git_cost_a_stack_on_ext4_neither_its_tasks_nor_its_standby() -> Result<()> {
        restricted_stacks_have_standby_copies("git-ext4", FileSystem::Ext4)
    }
}
