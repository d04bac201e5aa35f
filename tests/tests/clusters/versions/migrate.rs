//! `skep migrate` with Docker's own engine: a swarm with a service, its secret, config, network and volume, and a
//! container.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use skep_lab::Stage;
use skep_tests::peer::Peer;
use skep_tests::{Cluster, artifact, eventually, shell_archive};

/// Runs `docker` with an engine.
fn docker(socket: &Path, line: &str) -> Result<String> {
    let mut command = Command::new("timeout");
    command.args(["60", "docker", "--host"]).arg(format!("unix://{}", socket.display())).args(line.split(' '));
    let output = command.env_remove("DOCKER_CONTEXT").output()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure!(output.status.success(), "docker {line}: {text}{}", String::from_utf8_lossy(&output.stderr));
    Ok(text)
}

/// Runs `skep migrate` with the engine in this directory.
fn migrate(cluster: &Cluster, directory: &Path, flags: &[&str]) -> Result<String> {
    let mut command = cluster.lab.exec("n1", "skep")?;
    command.arg("migrate").args(flags);
    command.arg("--docker-root").arg(directory.join("data"));
    let output = command.arg("--docker-exec-root").arg(directory.join("exec")).output()?;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(!text.contains("the secret"), "a secret is printed");
    if output.status.success() { Ok(text) } else { bail!("skep migrate {flags:?}: {text}") }
}

#[test]
fn a_docker_swarm_continues_with_skep_and_returns() -> Result<()> {
    if Command::new("dockerd").arg("--version").output().is_err() {
        println!("UNTESTED: the migration of a Docker Swarm (there is no dockerd)");
        return Ok(());
    }
    let cluster = Cluster::staged("migrate", 1, 1, Stage::Daemons)?;
    let mut peer = Peer::start_with(&cluster.lab, cluster.name(), &[])?;
    let (socket, directory) = (peer.socket(), peer.directory().to_owned());
    let run = |line: &str| docker(&socket, line);
    let archive = shell_archive()?;
    run(&format!("import {} busybox", archive.path().display()))?;
    let address = cluster.lab.address("n1")?;
    if let Err(error) = run(&format!("swarm init --advertise-addr {address}")) {
        println!("UNTESTED: the migration of a Docker Swarm (no swarm on this machine: {error:#})");
        return Ok(());
    }
    let (secret, config) = (directory.join("secret"), directory.join("config"));
    fs::write(&secret, "the secret")?;
    fs::write(&config, "the config")?;
    run(&format!("secret create password {}", secret.display()))?;
    run(&format!("config create settings {}", config.display()))?;
    run("network create --driver overlay back")?;
    run("volume create --label kept=yes data")?;
    let content = directory.join("data/volumes/data/_data");
    fs::write(content.join("file"), "the content")?;
    // Docker ends its containers at once.
    let stop = "--stop-signal KILL";
    let id = run(&format!(
        "service create --detach --quiet --name db --network back --secret password --config settings {stop} --mount \
         type=volume,source=data,target=/data busybox sleep 1000"
    ))?;
    // A container with a network, a volume without a name, and an image whose name goes to another one.
    run("network create plain")?;
    run("tag busybox app")?;
    let own = "--restart always --network plain --mount type=volume,target=/own";
    run(&format!("run --detach --name solo {stop} {own} app sleep 1000"))?;
    run("exec solo mkdir /own/written")?;
    run("commit solo app")?;
    let image = run("inspect --format {{.Image}} solo")?;
    let token = run("swarm join-token --quiet worker")?;
    eventually("the service runs", || match run("service ls --format {{.Replicas}}")?.as_str() {
        "1/1" => Ok(()),
        replicas => bail!("{replicas}"),
    })?;
    let migrate = |flags: &[&str]| migrate(&cluster, &directory, flags);
    let report = migrate(&["--check"])?;
    ensure!(report.contains("swarm: 1 services, 2 networks, 1 configs, 1 secrets"), "{report}");
    let refused = migrate(&["--yes"]).err().context("Docker still runs")?.to_string();
    ensure!(refused.contains("Docker is running"), "{refused}");
    peer.stop(&cluster.lab)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    skep("volume create data")?;
    let other = Path::new(skep("volume inspect --format {{.Mountpoint}} data")?.trim()).join("other");
    fs::write(&other, "")?;
    for (flags, reason) in [(&[][..], "confirm with --yes"), (&["--yes"], "already has a non-empty volume")] {
        let refused = migrate(flags).err().context(reason)?.to_string();
        ensure!(refused.contains(reason) && other.exists() && content.exists(), "{refused}");
    }
    skep("volume rm data")?;
    migrate(&["--yes"])?;

    cluster.wait_for_tasks("n1", "db", 1)?;
    ensure!(skep("service inspect --format {{.ID}} db")?.trim() == id, "the service has another id");
    let read = skep("exec db.1 cat /run/secrets/password /settings /data/file")?;
    ensure!(read.trim() == "the secretthe configthe content", "{read}");
    ensure!(skep("swarm join-token --quiet worker")?.trim() == token, "the join token has changed");
    ensure!(skep("exec solo ls /own")?.trim() == "written");
    ensure!(skep("inspect --format {{.Image}} solo")?.trim() == image, "the container has another image");
    ensure!(skep("network inspect plain")?.contains("solo"));
    ensure!(skep("volume inspect --format {{.Labels.kept}} data")?.trim() == "yes");
    let rules = cluster.lab.exec("n1", "iptables-save")?.output()?;
    ensure!(!String::from_utf8_lossy(&rules.stdout).contains("DOCKER"), "Docker's firewall rules are left");

    skep("exec db.1 cp /data/file /data/new")?;
    migrate(&["--undo", "--yes"])?;
    ensure!(fs::read_to_string(content.join("new"))? == "the content");
    ensure!(skep("volume ls --quiet")?.is_empty() && skep("ps --all --quiet")?.is_empty());
    drop(peer);
    cluster.down()
}

#[test]
fn containers_that_outlive_an_engine_without_a_swarm_are_ended_and_created_again() -> Result<()> {
    if Command::new("dockerd").arg("--version").output().is_err() {
        println!("UNTESTED: the migration of a Docker Swarm (there is no dockerd)");
        return Ok(());
    }
    let cluster = Cluster::staged("engine", 1, 1, Stage::Daemons)?;
    let mut peer = Peer::start_with(&cluster.lab, cluster.name(), &["--live-restore"])?;
    docker(&peer.socket(), &format!("load --input {}", artifact("whoami.tar")?.display()))?;
    docker(&peer.socket(), "run --detach --name web --publish 8080:80 whoami")?;
    let pid = docker(&peer.socket(), "inspect --format {{.State.Pid}} web")?;
    let runs = || anyhow::Ok(cluster.lab.exec("n1", "kill")?.args(["-0", &pid]).output()?.status.success());
    peer.stop(&cluster.lab)?;
    ensure!(runs()?, "Docker has ended its container");
    let said = migrate(&cluster, peer.directory(), &["--yes"])?;
    ensure!(said.contains("Ended 1 containers") && !runs()?, "{said}");
    let list = cluster.skep("n1", &["ps"])?;
    ensure!(list.contains("web") && list.contains("8080->80"), "{list}");
    drop(peer);
    cluster.down()
}
