//! Reads data of earlier versions. `tests/samples` contains data directories that earlier versions wrote: of managers
//! (identity, Raft log and state, records of networks and volumes) and of workers (`-worker`: identity, records of
//! containers, networks and volumes), and of a manager together with a worker that has the volume of a stack
//! (`-stack`). The keys in them are only used here. One sample is too old to be read (`-refused`).
//!
//! To add a sample before a format changes: `SKEP_WRITE_SAMPLE=NAME cargo nextest run -p skep-tests samples::`

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::{Lab, Plan, Stage};
use skep_tests::notes::Notes;
use skep_tests::{Cluster, artifact, eventually};

/// In the names of workers' samples.
const WORKER: &str = "-worker";
/// In the names of samples with a stack.
const STACK: &str = "-stack";
/// In the name of the sample that is too old.
const REFUSED: &str = "-refused";

/// The certificates in samples must be valid for a long time.
const EXPIRY: &str = "438000h0m0s";

/// An object of a sample: the command that creates the object, the command that shows it, and the expected output.
type Object = (&'static [&'static str], &'static [&'static str], &'static str);

/// The objects in the sample of a manager.
const OBJECTS: [Object; 6] = [
    (
        &["network", "create", "--driver", "overlay", "net"],
        &["network", "inspect", "--format", "{{.Driver}}", "net"],
        "overlay",
    ),
    (
        &["network", "create", "--driver", "bridge", "local"],
        &["network", "inspect", "--format", "{{.Driver}}", "local"],
        "bridge",
    ),
    (&["volume", "create", "--label", "a=b", "data"], &["volume", "inspect", "--format", "{{.Labels.a}}", "data"], "b"),
    (&["config", "create", "config", "/etc/hostname"], &["config", "ls", "--format", "{{.Name}}"], "config"),
    (&["secret", "create", "secret", "/etc/hostname"], &["secret", "ls", "--format", "{{.Name}}"], "secret"),
    (
        &[
            "service",
            "create",
            "--detach",
            "--name",
            "web",
            "--replicas",
            "0",
            "--network",
            "net",
            "--publish",
            "8080:80",
            "--config",
            "config",
            "--secret",
            "secret",
            "whoami",
        ],
        &["service", "ls", "--format", "{{.Name}} {{.Replicas}}"],
        "web 0/0",
    ),
];

/// The objects in the sample of a worker. Images are not part of a sample, so no container can be started.
const LOCAL_OBJECTS: [Object; 7] = [
    (
        &["network", "create", "--driver", "bridge", "--subnet", "10.99.0.0/24", "local"],
        &["network", "inspect", "--format", "{{(index .IPAM.Config 0).Subnet}}", "local"],
        "10.99.0.0/24",
    ),
    (&["volume", "create", "--label", "a=b", "data"], &["volume", "inspect", "--format", "{{.Labels.a}}", "data"], "b"),
    (
        &["create", "--name", "new", "--network", "local", "--volume", "data:/data", "--label", "a=b", "whoami"],
        &["inspect", "--format", "{{.State.Status}} {{.Config.Labels.a}} {{(index .Mounts 0).Name}}", "new"],
        "created b data",
    ),
    (
        &[
            "run",
            "--detach",
            "--name",
            "ended",
            "--hostname",
            "web",
            "--restart",
            "on-failure:3",
            "--publish",
            "8099:80",
            "whoami",
        ],
        &["inspect", "--format", "{{.HostConfig.RestartPolicy.Name}} {{.Config.Image}}", "ended"],
        "on-failure whoami",
    ),
    (&["logs", "ended"], &["logs", "ended"], "listening on [::]:80 (tcp, udp), name web"),
    (&["kill", "ended"], &["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", "ended"], "exited 137"),
    // The identity: the node is in the swarm, although no manager answers.
    (&["info"], &["info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}"], "active false"),
];

fn samples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples")
}

fn tar(args: &[&str], archive: &Path, dir: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    let output = command.args(args).arg(archive).arg("-C").arg(dir).arg(".").stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "tar: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn data_of_earlier_versions_is_read() -> Result<()> {
    if let Some(name) = std::env::var_os("SKEP_WRITE_SAMPLE") {
        let sample = |role: &str| samples().join(format!("{}{role}.tar.xz", name.display()));
        write(&sample(""))?;
        write_stack(&sample(STACK))?;
        return write_worker(&sample(WORKER));
    }
    let mut read = 0;
    for sample in std::fs::read_dir(samples())? {
        let sample = sample?.path();
        let result = match sample.file_name().unwrap_or_default().to_string_lossy() {
            name if name.contains(REFUSED) => refuse(&sample),
            name if name.contains(WORKER) => read_worker(&sample),
            name if name.contains(STACK) => read_stack(&sample),
            _ => self::read(&sample),
        };
        result.with_context(|| format!("{}", sample.display()))?;
        read += 1;
    }
    ensure!(read > 0, "there is no sample");
    Ok(())
}

fn write(archive: &Path) -> Result<()> {
    let cluster = Cluster::staged("write", 1, 1, Stage::Daemons)?;
    cluster.skep("n1", &["swarm", "init", "--cert-expiry", EXPIRY])?;
    for (create, _, _) in OBJECTS {
        cluster.skep("n1", create)?;
    }
    cluster.lab.kill_daemon("n1")?;
    tar(&["--sort=name", "--exclude=./images", "-cJf"], archive, &cluster.lab.data_dir("n1"))?;
    cluster.down()
}

/// n2 is the worker, because its address is part of the sample.
fn manager_and_worker() -> Result<Cluster> {
    let cluster = Cluster::staged("write", 2, 1, Stage::Daemons)?;
    cluster.skep("n1", &["swarm", "init", "--cert-expiry", EXPIRY])?;
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    let manager = format!("{}:2377", cluster.lab.address("n1")?);
    cluster.skep("n2", &["swarm", "join", "--token", token.trim(), &manager])?;
    Ok(cluster)
}

fn write_stack(archive: &Path) -> Result<()> {
    let cluster = manager_and_worker()?;
    Notes::of(&cluster).create(&artifact("skep")?, "n2")?;
    let both = tempfile::tempdir()?;
    for node in ["n1", "n2"] {
        cluster.lab.kill(node)?;
    }
    for node in ["n1", "n2"] {
        copy(&cluster.lab.data_dir(node), &both.path().join(node))?;
    }
    tar(&["--sort=name", "--exclude=./n?/images", "-cJf"], archive, both.path())?;
    cluster.down()
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    ensure!(Command::new("cp").arg("-aT").args([from, to]).status()?.success(), "{} can't be copied", from.display());
    Ok(())
}

fn write_worker(archive: &Path) -> Result<()> {
    let cluster = manager_and_worker()?;
    let image = artifact("whoami.tar")?;
    cluster.skep("n2", &["image", "load", "--input", &image.to_string_lossy()])?;
    for (create, show, expected) in LOCAL_OBJECTS {
        cluster.skep("n2", create)?;
        shows(&cluster, "n2", show, expected)?;
    }
    cluster.lab.kill_daemon("n2")?;
    tar(&["--sort=name", "--exclude=./images", "-cJf"], archive, &cluster.lab.data_dir("n2"))?;
    cluster.down()
}

/// Starts daemons, that of `node` with the data of a sample.
fn start(archive: &Path, nodes: usize, node: &str) -> Result<Cluster> {
    let cluster = Cluster::staged("sample", nodes, 1, Stage::Machines)?;
    let data = cluster.lab.data_dir(node);
    std::fs::create_dir_all(&data)?;
    tar(&["-xJf"], archive, &data)?;
    start_daemons(cluster)
}

fn start_daemons(mut cluster: Cluster) -> Result<Cluster> {
    let nodes = cluster.lab.nodes().len();
    let (name, stage) = (cluster.name().to_owned(), Stage::Daemons);
    let plan = Plan { stage, ..Plan::new(name, nodes, 1) };
    cluster.lab = Lab::up(&plan, &artifact("skep")?, &mut |_| {})?;
    Ok(cluster)
}

/// Waits until a command shows the expected text.
fn shows(cluster: &Cluster, node: &str, show: &[&str], expected: &str) -> Result<()> {
    eventually(&format!("{show:?}"), || {
        let shown = cluster.skep(node, show)?;
        ensure!(shown.trim() == expected, "{shown}");
        Ok(())
    })
}

fn read(archive: &Path) -> Result<()> {
    let cluster = start(archive, 1, "n1")?;
    for (_, show, expected) in OBJECTS {
        shows(&cluster, "n1", show, expected)?;
    }
    // The state can be changed.
    cluster.skep("n1", &["service", "rm", "web"])?;
    cluster.down()
}

/// The daemon says what to do with data that is too old, and changes no file.
fn refuse(archive: &Path) -> Result<()> {
    let (original, data) = (tempfile::tempdir()?, tempfile::tempdir()?);
    tar(&["-xJf"], archive, original.path())?;
    tar(&["-xJf"], archive, data.path())?;
    let daemon = Command::new(artifact("skep")?).args(["daemon", "--data-dir"]).arg(data.path()).output()?;
    let error = String::from_utf8_lossy(&daemon.stderr);
    ensure!(!daemon.status.success() && error.contains(skep_proto::formats::OLDEST_COMMIT), "{error}");
    let difference = Command::new("diff").arg("-r").args([original.path(), data.path()]).output()?;
    ensure!(difference.status.success(), "{}", String::from_utf8_lossy(&difference.stdout));
    Ok(())
}

fn read_worker(archive: &Path) -> Result<()> {
    let cluster = start(archive, 2, "n2")?;
    for (_, show, expected) in LOCAL_OBJECTS {
        shows(&cluster, "n2", show, expected)?;
    }
    // The records can be removed.
    cluster.skep("n2", &["rm", "new", "ended"])?;
    cluster.skep("n2", &["volume", "rm", "data"])?;
    cluster.skep("n2", &["network", "rm", "local"])?;
    cluster.down()
}

fn read_stack(archive: &Path) -> Result<()> {
    let (cluster, both) = (Cluster::staged("sample", 2, 1, Stage::Machines)?, tempfile::tempdir()?);
    tar(&["-xJf"], archive, both.path())?;
    for node in ["n1", "n2"] {
        copy(&both.path().join(node), &cluster.lab.data_dir(node))?;
    }
    let cluster = start_daemons(cluster)?;
    shows(&cluster, "n1", &["stack", "ls", "--format", "{{.Name}} {{.Services}}"], "notes 2")?;
    // The sample has no images, so its tasks can't run until the stack gets this one.
    let stack = Notes::of(&cluster);
    stack.load_image()?;
    stack.adopt()?;
    stack.deploy_again("n2")?;
    cluster.down()
}
