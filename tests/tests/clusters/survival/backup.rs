//! A backup of the state, and `swarm restore` after the loss of all managers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually, retry};

use super::managers;

#[test]
fn a_swarm_is_restored_on_a_new_machine_and_its_workers_come_back() -> Result<()> {
    let cluster = Cluster::up("backup", 3, 1)?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let (repository, password, other) = (path("repository"), path("password"), path("other"));
    std::fs::write(&password, "open sesame\n")?;
    std::fs::write(&other, "another one\n")?;
    // This machine gets another address than the lost manager has.
    cluster.skep("n3", &["swarm", "leave"])?;
    cluster.skep("n1", &["secret", "create", "password", &password])?;
    cluster.skep("n1", &["config", "create", "settings", &other])?;
    let on_worker = ["--constraint", "node.hostname==n2", "whoami"];
    let web = ["service", "create", "--detach", "--name", "web", "--secret", "password", "--config", "settings"];
    cluster.skep("n1", &[&web[..], &on_worker].concat())?;
    let tasks = cluster.wait_for_tasks("n1", "web", 1)?;
    let process = |cluster: &Cluster| cluster.lab.container_processes("n2").first().map(|container| container.pid);
    let container = process(&cluster).context("no container on n2")?;

    let with = ["--password-file", password.as_str()];
    let made = cluster.skep("n1", &[&["backup", "create", "-r", &repository], &with[..]].concat())?;
    let listed = ["backup", "ls", "-r", &repository, "--format", "{{.Snapshot}}"];
    let listed = cluster.skep("n3", &[&listed[..], &with[..]].concat())?;
    ensure!(listed.trim().len() == 8 && made.contains(listed.trim()), "{made}\n{listed}");
    let old_file = path("swarm.backup");
    std::fs::write(&old_file, "age-encryption.org/v1\n")?;
    let refused = cluster.skep("n3", &["swarm", "restore", &old_file]).expect_err("an encrypted file");
    ensure!(format!("{refused:#}").contains("age --decrypt"), "{refused:#}");
    let restore = ["swarm", "restore", repository.as_str()];
    let refusals = [
        ("n2", password.as_str(), "already part of a swarm"),
        ("n3", other.as_str(), "password"),
        ("n3", password.as_str(), "still runs"),
    ];
    for (node, password, expected) in refusals {
        let refused = cluster.skep(node, &[&restore[..], &["--password-file", password]].concat());
        let refused = format!("{:#}", refused.expect_err(expected));
        ensure!(refused.contains(expected), "{node}: {refused}");
    }

    cluster.lab.kill("n1")?;
    let address = cluster.lab.address("n3")?;
    cluster.skep("n3", &[&restore[..], &with, &["--advertise-addr", &address]].concat())?;
    ensure!(managers(&cluster, "n3")? == ["n3"], "another manager than n3");
    let is_ready = |node: &str| {
        let list = cluster.skep("n3", &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
        ensure!(list.lines().any(|line| line.trim() == format!("{node} Ready")), "{list}");
        Ok(())
    };
    // The new state has "Ready" from before the loss, so wait for something that needs the worker.
    let late = ["service", "create", "--detach", "--name", "late", "--secret", "password"];
    cluster.skep("n3", &[&late[..], &on_worker].concat())?;
    cluster.wait_for_tasks("n3", "late", 1)?;
    is_ready("n2")?;
    ensure!(cluster.wait_for_tasks("n3", "web", 1)? == tasks, "the task was replaced");
    let processes = cluster.lab.container_processes("n2");
    ensure!(processes.iter().any(|process| process.pid == container), "the container was restarted");

    // The lost manager returns with its old state, and is a worker of the new swarm.
    cluster.lab.restart("n1")?;
    eventually("the old manager as a worker", || {
        let control = cluster.skep("n1", &["info", "--format", "{{.Swarm.ControlAvailable}}"])?;
        ensure!(control.trim() == "false", "it is still a manager");
        is_ready("n1")
    })?;
    ensure!(managers(&cluster, "n3")? == ["n3"], "another manager than n3");

    // A second restore would make another swarm with the same nodes. The managers in the backup are gone.
    cluster.skep("n1", &["swarm", "leave"])?;
    let refused = cluster.skep("n1", &[&restore[..], &with].concat()).expect_err("two swarms");
    ensure!(format!("{refused:#}").contains(&format!("a manager of this swarm at {address}:2377")), "{refused:#}");
    cluster.down()
}

#[test]
fn a_restore_keeps_volumes_admits_no_removed_node_and_leaves_one_writable_swarm() -> Result<()> {
    let cluster = Cluster::up("restore", 3, 1)?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let (repository, password) = (path("repository"), path("password"));
    std::fs::write(&password, "open sesame\n")?;
    let backup = || cluster.skep("n1", &["backup", "create", "-r", &repository, "--password-file", &password]);
    let restore = |node: &str, more: &[&str]| -> Result<(bool, String)> {
        let address = cluster.lab.address(node)?;
        let args = ["swarm", "restore", &repository, "--password-file", &password, "--advertise-addr", &address];
        let output = cluster.lab.exec(node, "skep")?.args(args).args(more).output()?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
    };
    let nodes = |asked: &str| -> Result<Vec<String>> {
        let list = cluster.skep(asked, &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])?;
        Ok(list.lines().map(str::to_owned).collect())
    };
    let token = || cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"]);
    let database = ["service", "create", "--detach", "--name", "db", "--mount", "src=data,dst=/data"];
    cluster.skep("n1", &[&database[..], &["--constraint", "node.hostname==n1", "whoami"]].concat())?;
    cluster.wait_for_tasks("n1", "db", 1)?;
    let leaked = token()?;
    backup()?;

    cluster.skep("n1", &["node", "rm", "--force", "n3"])?;
    cluster.skep("n1", &["swarm", "join-token", "--rotate", "worker"])?;
    // A node that has a later task also knows of the removal.
    cluster.skep(
        "n1",
        &["service", "create", "--detach", "--name", "late", "--constraint", "node.hostname==n2", "whoami"],
    )?;
    cluster.wait_for_tasks("n1", "late", 1)?;
    cluster.skep("n1", &["swarm", "leave", "--force"])?;
    let (is_restored, said) = restore("n1", &[])?;
    ensure!(!is_restored && said.contains("according to n2: n3") && said.contains("--without n3"), "{said}");
    let (is_restored, said) = restore("n1", &["--without", "n3"])?;
    ensure!(is_restored && said.contains("The join tokens are new"), "{said}");
    let leads_since = Instant::now();
    ensure!(token()? != leaked, "the rotated token is back");
    // The task can only run on the node that has its volume.
    cluster.wait_for_tasks("n1", "db", 1)?;
    eventually("one node for each machine", || {
        let nodes = nodes("n1")?;
        ensure!(nodes == ["n1 Ready", "n2 Ready"], "{nodes:?}");
        Ok(())
    })?;

    // The swarm is restored a second time, while its manager is only cut off.
    backup()?;
    cluster.skep("n3", &["swarm", "leave", "--force"])?;
    cluster.lab.partition(&["n1".to_owned(), "n2,n3".to_owned()])?;
    eventually("a restore, once n2 has lost its session", || {
        let (is_restored, said) = restore("n3", &[])?;
        ensure!(is_restored && said.contains("did not answer, and can connect again: n1"), "{said}");
        Ok(())
    })?;
    // A manager that has led for less than a minute would stop by itself.
    let changes = std::cell::Cell::new(0);
    let change = |node: &str| {
        let name = format!("config-{}", changes.replace(changes.get() + 1));
        cluster.skep(node, &["config", "create", &name, &password])
    };
    retry(Duration::from_secs(120), Duration::from_secs(1), "a swarm that has worked for a minute", || {
        change("n1")?;
        ensure!(leads_since.elapsed() > Duration::from_secs(70), "it is younger");
        Ok(())
    })?;
    cluster.lab.heal()?;
    eventually("both swarms report the conflict", || {
        let refused = change("n1").err().context("the former manager accepts changes")?;
        ensure!(format!("{refused:#}").contains("was restored from a backup"), "{refused:#}");
        for node in ["n1", "n3"] {
            let status = String::from_utf8(cluster.lab.skep(node, &["status", "--all"])?.stdout)?;
            ensure!(status.split_whitespace().any(|word| word == "follow\""), "{node}: {status}");
        }
        Ok(())
    })?;
    change("n3")?;
    cluster.skep("n1", &["swarm", "follow"])?;
    eventually("the former manager as a worker", || {
        let nodes = nodes("n3")?;
        ensure!(nodes == ["n1 Ready", "n2 Ready", "n3 Ready"], "{nodes:?}");
        let control = cluster.skep("n1", &["info", "--format", "{{.Swarm.ControlAvailable}}"])?;
        ensure!(control.trim() == "false", "it is still a manager");
        Ok(())
    })?;
    cluster.wait_for_tasks("n3", "db", 1)?;

    // After a rotation, the nodes do not answer a manager of the backup, although their swarm works.
    cluster.skep("n3", &["swarm", "ca", "--rotate"])?;
    cluster.skep("n1", &["swarm", "leave"])?;
    let (is_restored, said) = restore("n1", &[])?;
    ensure!(!is_restored && said.contains("the CA was rotated after the backup"), "{said}");
    cluster.down()
}
