//! Services after a reboot, with and without managers.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually};

use crate::routes::{HttpClient, skep};

const PASSWORD: &str = "a password of the shop";

fn wait_for_https(http_client: &HttpClient<'_>, node: &str) -> Result<()> {
    eventually("an answer over HTTPS", || {
        let said = http_client.curl(node, "https://shop.test/health")?;
        ensure!(said == "ok\n", "{said}");
        Ok(())
    })
}

/// What a node has stored for its next boot.
fn stored(cluster: &Cluster, node: &str) -> Result<String> {
    let id = skep(cluster, node, "info --format {{.Swarm.NodeID}}")?;
    let file = cluster.lab.data_dir(node).join("assignments").join(id.trim());
    Ok(String::from_utf8_lossy(&std::fs::read(file)?).into_owned())
}

#[test]
fn a_worker_starts_what_is_safe_without_managers() -> Result<()> {
    let cluster = Cluster::up("coldboot", 3, 1)?;
    let (lab, http_client) = (&cluster.lab, HttpClient::new(&cluster)?);
    let settings = std::fs::read_to_string(lab.settings("n3")).unwrap_or_default();
    std::fs::write(lab.settings("n3"), format!("keep-secrets = true\n{settings}"))?;
    lab.restart_daemon("n3")?;
    let secret = tempfile::NamedTempFile::new()?;
    std::fs::write(&secret, PASSWORD)?;
    skep(&cluster, "n1", &format!("secret create password {}", secret.path().display()))?;
    let create = |name: &str, tasks, options: &str| {
        skep(&cluster, "n1", &format!("service create --detach --name {name} {options} whoami"))?;
        cluster.wait_for_tasks("n1", name, tasks)
    };
    let web = create("web", 3, "--mode global --publish 8080:80")?;
    create("shop", 1, "--constraint node.hostname==n3 --secret password --label skep.http=shop.test")?;
    eventually("the CA", || http_client.trust(&skep(&cluster, "n1", "route ca")?))?;
    wait_for_https(&http_client, "n3")?;
    create("mail", 1, "--constraint node.hostname==n2 --secret password")?;
    create("db", 2, "--mode global --constraint node.role==worker --mount source=rows,target=/last-service")?;
    for (node, keeps) in [("n2", false), ("n3", true)] {
        eventually("the assignments to be stored", || {
            let stored = stored(&cluster, node)?;
            ensure!(stored.contains("/last-service"), "the last task is missing");
            ensure!([PASSWORD, "PRIVATE KEY"].map(|text| stored.contains(text)) == [keeps; 2], "secrets on {node}");
            Ok(())
        })?;
    }

    lab.nodes().iter().try_for_each(|node| lab.kill(node))?;
    ["n2", "n3"].iter().try_for_each(|node| lab.restart(node))?;
    wait_for_https(&http_client, "n3")?;
    let address = cluster.published_address("n2")?;
    eventually("only answers, from the tasks of both workers", || {
        let answers = (0..9).map(|_| Ok(lab.ask(OUTSIDE, address, REQUEST_TIMEOUT)?.hostname));
        let tasks: BTreeSet<_> = answers.collect::<Result<_>>()?;
        ensure!(tasks.len() == 2, "{tasks:?}");
        Ok(())
    })?;
    let warnings = || skep(&cluster, "n2", "info --format {{.Warnings}}");
    let (said, running) = (warnings()?, skep(&cluster, "n2", "ps --format {{.Names}}")?);
    ensure!(running.starts_with("web.") && running.lines().count() == 1, "{running}");
    ensure!(["the data of rows", "its secrets", "the router waits"].iter().all(|text| said.contains(text)), "{said}");

    lab.restart("n1")?;
    wait_for_https(&http_client, "n2")?;
    eventually("all tasks", || {
        let running = skep(&cluster, "n2", "ps --format {{.Names}}")?;
        ensure!(running.lines().count() == 3 && !warnings()?.contains("waits"), "{running}");
        ensure!(web.keys().any(|id| running.contains(id)), "the task that served was replaced: {running}");
        Ok(())
    })?;
    skep(&cluster, "n3", "swarm leave")?;
    eventually("the secrets to be removed", || {
        ensure!(std::fs::read_dir(lab.data_dir("n3").join("assignments")).map_or(0, Iterator::count) == 0);
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn a_boot_of_all_nodes_waits_for_no_restart_delay() -> Result<()> {
    let cluster = Cluster::up("allboot", 3, 3)?;
    let (lab, http_client) = (&cluster.lab, HttpClient::new(&cluster)?);
    let options = "--restart-delay 1h --mount source=rows,target=/data --label skep.http=shop.test";
    skep(&cluster, "n1", &format!("service create --name shop {options} whoami"))?;
    eventually("the CA", || http_client.trust(&skep(&cluster, "n1", "route ca")?))?;
    wait_for_https(&http_client, "n1")?;
    lab.nodes().iter().try_for_each(|node| lab.kill(node))?;
    let started = Instant::now();
    lab.nodes().iter().try_for_each(|node| lab.restart(node))?;
    let booted = started.elapsed();
    wait_for_https(&http_client, "n1")?;
    println!("all daemons run after {booted:?}, and HTTPS answers after {:?}", started.elapsed());
    cluster.down()
}
