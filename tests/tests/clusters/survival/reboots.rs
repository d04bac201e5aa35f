//! Containers and volumes after a power failure of their node.

use anyhow::{Result, ensure};
use skep_tests::{Cluster, eventually};

fn run(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    cluster.skep(node, &line.split_whitespace().collect::<Vec<_>>()).map(|output| output.trim().to_owned())
}

/// Waits until the state of a container of n2, with its error, starts with a text.
fn wait_for_state(cluster: &Cluster, container: &str, wanted: &str) -> Result<()> {
    eventually(&format!("{container} is {wanted}"), || {
        let state =
            run(cluster, "n2", &format!("inspect --format {{{{.State.Status}}}}:{{{{.State.Error}}}} {container}"))?;
        ensure!(state.starts_with(wanted), "{state}");
        Ok(())
    })
}

#[test]
fn restart_policies_wait_for_managers_and_other_containers() -> Result<()> {
    let cluster = Cluster::up("reboots", 2, 1)?;
    cluster.load_shell("n2")?;
    run(&cluster, "n1", "network create --driver overlay --attachable open")?;
    let containers = [
        ("overlay", "--network open"),
        ("cancelled", "--network open"),
        ("behind", "--network container:overlay"),
        ("base", "--ipc shareable --volume /data"),
        ("net", "--network container:base"),
        ("pid", "--pid container:net"),
        ("ipc", "--ipc container:base"),
        ("linked", "--link base"),
        ("volumes", "--volumes-from base"),
        ("once", "--restart no"),
        ("orphan", "--network container:once"),
    ];
    for (name, options) in containers {
        let policy = if options.contains("--restart") { "" } else { "--restart always" };
        run(&cluster, "n2", &format!("run --detach --name {name} {policy} {options} busybox sleep 1000"))?;
    }
    cluster.lab.kill("n1")?;
    cluster.lab.kill("n2")?;
    cluster.lab.restart("n2")?;
    for name in ["base", "net", "pid", "ipc", "linked", "volumes"] {
        wait_for_state(&cluster, name, "running")?;
    }
    wait_for_state(&cluster, "orphan", "exited:cannot join the namespace")?;
    wait_for_state(&cluster, "overlay", "exited:waiting for a manager")?;
    wait_for_state(&cluster, "behind", "exited:waiting for container overlay")?;
    run(&cluster, "n2", "stop cancelled")?;

    cluster.lab.restart("n1")?;
    wait_for_state(&cluster, "behind", "running")?;
    run(&cluster, "n2", "exec behind nslookup overlay.")?;
    ensure!(run(&cluster, "n2", "inspect --format {{.State.Status}}:{{.State.Error}} cancelled")? == "exited:");
    cluster.down()
}

#[test]
fn anonymous_volumes_of_tasks_without_a_container_are_removed() -> Result<()> {
    let cluster = Cluster::up("leaks", 2, 1)?;
    cluster.load_shell("n2")?;
    let mut found = Vec::new();
    for service in ["gone", "shared", "stays"] {
        let options = "--constraint node.hostname==n2 --restart-condition none --mount type=volume,target=/data";
        run(&cluster, "n1", &format!("service create --detach --name {service} {options} busybox sleep 1000"))?;
        cluster.wait_for_tasks("n1", service, 1)?;
        let container = run(&cluster, "n2", &format!("ps --quiet --no-trunc --filter name={service}"))?;
        let volume = cluster.skep("n2", &["inspect", "--format", "{{range .Mounts}}{{.Name}}{{end}}", &container])?;
        found.push((container, volume.trim().to_owned()));
    }
    run(&cluster, "n2", &format!("create --name reader --volumes-from {} busybox true", found[1].0))?;
    let unused = run(&cluster, "n2", "volume create")?;
    // The state after a daemon was killed between the creation, or the removal, of a task's volumes and of its
    // container.
    cluster.lab.kill("n2")?;
    for (container, _) in &found[..2] {
        std::fs::remove_dir_all(cluster.lab.data_dir("n2").join("containers").join(container))?;
    }
    run(&cluster, "n1", "service rm gone shared")?;
    cluster.lab.restart("n2")?;
    // A volume that a user's container has had belongs to the user.
    run(&cluster, "n2", "rm reader")?;
    cluster.lab.restart_daemon("n2")?;
    let mut expected = [found[1].1.as_str(), &found[2].1, &unused];
    expected.sort_unstable();
    let volumes = run(&cluster, "n2", "volume ls --quiet")?;
    ensure!(volumes.lines().eq(expected), "{volumes} instead of {expected:?}");
    cluster.down()
}
