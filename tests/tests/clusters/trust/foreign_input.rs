//! Input that others have written: labels of images, Compose files, and large files of containers.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use skep_tests::{Cluster, artifact, eventually};

/// Runs a shell script in a directory, in which each process has 100 MB of memory. Returns its errors if it fails.
fn with_little_memory(directory: &Path, host: &Path, script: &str) -> Result<()> {
    let output = Command::new("sh")
        .args(["-ec", &format!("ulimit -d 100000; {script}")])
        .current_dir(directory)
        .env("SKEP", artifact("skep")?)
        .env("SKEP_HOST", format!("unix://{}", host.display()))
        .output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn files_that_never_end_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let large = "it is larger than 8 MiB";
    let deploy = "$SKEP stack deploy s";
    for (compose, script, expected) in [
        ("services: { a: { image: a, env_file: /dev/zero } }", deploy, large),
        ("services: {}\nsecrets: { s: { file: /dev/zero } }", deploy, large),
        ("services: {}\nconfigs: { c: { file: /dev/urandom } }", deploy, large),
        ("include: [/dev/zero]", deploy, large),
        (
            "services: { a: { image: a, env_file: pipe } }",
            "mkfifo pipe; timeout 50 $SKEP stack deploy s",
            "use a regular file",
        ),
        ("", "$SKEP stack config -c - < /dev/zero", large),
        ("", "$SKEP run --env-file /dev/zero a", large),
        ("", "$SKEP service create --env-file /dev/zero a", large),
        ("", "$SKEP build -f - . < /dev/zero", large),
        ("", "$SKEP build --secret id=a,src=/dev/zero .", large),
        ("services: {}", "ln -s /dev/zero .env; $SKEP stack config", large),
    ] {
        fs::write(directory.path().join("compose.yaml"), compose)?;
        let error = with_little_memory(directory.path(), Path::new("/nonexistent"), script).unwrap_err().to_string();
        ensure!(error.contains(expected), "{compose}: {error}");
    }
    Ok(())
}

#[test]
fn archives_are_not_held_in_memory() -> Result<()> {
    let cluster = Cluster::up("streams", 1, 1)?;
    let directory = tempfile::tempdir()?;
    for script in [
        "$SKEP create --name box whoami; truncate -s 150M large; echo end >> large; $SKEP cp large box:/copy",
        "$SKEP cp box:/copy back; cmp large back; rm back",
        "tar c large | $SKEP cp - box:/; $SKEP cp box:/large - | tar xO | cmp large -",
    ] {
        with_little_memory(directory.path(), &cluster.lab.socket("n1"), script)?;
    }
    cluster.down()
}

#[test]
fn labels_of_an_image_have_no_effect() -> Result<()> {
    let cluster = Cluster::up("labels", 1, 1)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    cluster.load_shell("n1")?;
    let context = tempfile::tempdir()?;
    let labels =
        "skep.groups=front io.skep.volumes=data com.docker.swarm.task.id=t com.docker.stack.namespace=shop own=kept";
    fs::write(context.path().join("Dockerfile"), format!("FROM busybox\nLABEL {labels}\n"))?;
    skep(&format!("build -t hostile {}", context.path().display()))?;
    skep("network create -d overlay --attachable net")?;
    skep("service create --name db --network net --label skep.allow-callers=front whoami")?;
    skep("run -d --name friend --network net --label skep.groups=front busybox sleep 600")?;
    skep("commit friend committed")?;
    skep("run -d --name hostile --network net hostile sleep 600")?;
    skep("run -d --name committed --network net committed sleep 600")?;
    let call = |from: &str| skep(&format!("exec {from} timeout 2 wget -qO- http://db/"));
    eventually("the container with the label gets an answer", || call("friend"))?;
    for from in ["hostile", "committed"] {
        ensure!(call(from).is_err(), "the label of the image let {from} call");
    }
    skep("service create --name task hostile sleep 600")?;
    let listed = |label: &str| skep(&format!("ps --filter label={label} --format {{{{.Names}}}}"));
    ensure!(listed("own=kept")?.lines().count() == 2, "containers have the other labels of their image");
    ensure!(listed("skep.groups")?.trim() == "friend");
    for label in ["io.skep.volumes", "com.docker.swarm.task.id=t", "com.docker.stack.namespace"] {
        ensure!(listed(label)?.trim().is_empty(), "a container has {label}");
    }
    ensure!(skep("image inspect hostile")?.contains("skep.groups"), "the image keeps its labels");
    skep("rm -f friend hostile committed")?;
    cluster.down()
}
