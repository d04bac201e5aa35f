//! Runs the `docker` commands of `compatibility*.txt`, one per line, with Skep and with Docker's own engine, and
//! compares the output.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::Stage;
use skep_tests::Cluster;
use skep_tests::peer::Peer;

use crate::engine::read_back;

/// Runs a command. Returns its output and exit code.
pub(crate) fn run(socket: &Path, line: &str) -> Result<(String, Option<i32>)> {
    let output = Command::new("timeout")
        .args(["60", "sh", "-c", &format!("{}{line}", include_str!("compatibility.sh"))])
        .env("DOCKER_HOST", format!("unix://{}", socket.display()))
        .env_remove("DOCKER_CONTEXT")
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.code() != Some(124), "{line}: still running after 60 s");
    let text = [output.stdout, output.stderr].concat();
    Ok((without_ids(&String::from_utf8_lossy(&text)), output.status.code()))
}

/// Replaces ids and the padding after them, because they differ between runs.
fn without_ids(text: &str) -> String {
    let is_id = |word: &str| word.len() >= 12 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let word = |word: &str| if is_id(word) { "ID".to_owned() } else { word.to_owned() };
    let line = |line: &str| line.split_whitespace().map(word).collect::<Vec<_>>().join(" ");
    text.lines().map(line).collect::<Vec<_>>().join("\n")
}

pub(crate) fn has_peer() -> bool {
    let found = Command::new("dockerd").arg("--version").output().is_ok();
    if !found {
        println!("UNTESTED: commands beside Docker's own engine (there is no dockerd)");
    }
    found
}

/// Runs the commands of a table with Skep on a node and with the peer. Returns the differences.
fn compare(cluster: &Cluster, node: &str, peer: &Peer, table: &str, directory: &Path) -> Result<Vec<String>> {
    let (ours, theirs) = (cluster.lab.socket(node), peer.socket());
    cluster.load_shell(node)?;
    // Both engines get the same image.
    let image = peer.directory().join("image.tar");
    run(&ours, &format!("docker save -o {} busybox", image.display()))?;
    run(&theirs, &format!("docker load -i {}", image.display()))?;
    for name in ["own", "other"] {
        fs::create_dir(directory.join(name))?;
    }
    let lines: Vec<&str> = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(lines.len() > 50, "{}", lines.len());
    let mut differences = Vec::new();
    for line in lines {
        let (kind, line) = line.split_once(' ').context("a line without its kind")?;
        let line = line.replace("$DIR", &directory.to_string_lossy()).replace("$LAB", cluster.name());
        let line = if ["+", "!"].contains(&kind) { format!("set -e; {line}") } else { line };
        let [own, other] = ["own", "other"].map(|name| line.replace("$OWN", &directory.join(name).to_string_lossy()));
        let (expected, found) = std::thread::scope(|scope| {
            let other = scope.spawn(|| if kind == "!" { Ok((String::new(), None)) } else { run(&theirs, &other) });
            let own = run(&ours, &own);
            (other.join(), own)
        });
        let (expected, found) = (expected.map_err(|_| anyhow::anyhow!("a thread panicked"))??, found?);
        let same = match kind {
            "=" => expected == found,
            "~" => expected.1 == found.1 && expected.0.is_empty() == found.0.is_empty(),
            "+" => expected == found && found.1 == Some(0),
            "!" => found.1 == Some(0),
            other => panic!("unknown kind {other:?}"),
        };
        if !same {
            differences.push(format!("{line}\n  docker: {expected:?}\n  skep:   {found:?}"));
        }
    }
    Ok(differences)
}

#[test]
fn docker_output_is_the_same_as_with_dockers_own_engine() -> Result<()> {
    if !has_peer() {
        return Ok(());
    }
    let cluster = Cluster::staged("compatibility", 1, 1, Stage::Daemons)?;
    // Docker replaces a stub on a loopback address by Google's servers, which Skep does not copy.
    let resolv_conf = tempfile::NamedTempFile::new()?;
    std::fs::write(&resolv_conf, "nameserver 192.0.2.53\n")?;
    let mount =
        cluster.lab.exec("n1", "mount")?.arg("--bind").arg(resolv_conf.path()).arg("/etc/resolv.conf").status()?;
    ensure!(mount.success());
    let peer = Peer::start(&cluster.lab, cluster.name())?;
    let (ours, theirs) = (cluster.lab.socket("n1"), peer.socket());
    let directory = tempfile::tempdir()?;
    let mut differences = compare(&cluster, "n1", &peer, include_str!("compatibility.txt"), directory.path())?;
    differences.extend(read_back::differences(&ours, &theirs, &directory.path().join("own"))?);
    differences.extend(read_back::other_statuses(&ours, &theirs)?);
    drop(peer);
    ensure!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    cluster.down()
}

#[test]
fn networks_and_services_work_as_with_dockers_own_engine() -> Result<()> {
    if !has_peer() {
        return Ok(());
    }
    let cluster = Cluster::staged("compared", 2, 1, Stage::Daemons)?;
    let peer = Peer::start_with(&cluster.lab, cluster.name(), &[])?;
    let directory = tempfile::tempdir()?;
    let mut differences = compare(&cluster, "n2", &peer, include_str!("compatibility_networks.txt"), directory.path())?;
    differences.extend(read_back::service_differences(&cluster.lab.socket("n2"), &peer.socket())?);
    differences.extend(super::declarative::differences(&cluster.lab.socket("n2"), &peer.socket())?);
    drop(peer);
    ensure!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    cluster.down()
}
