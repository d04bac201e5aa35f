//! `skep stack` with Compose files of many kinds: deployed, compared, changed, rolled back and removed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;
use skep_lab::Lab;
use skep_tests::{Cluster, api, artifact, eventually, shell_archive};

/// Stacks that are deployed at the same time. Most of the time they only wait.
const PARALLEL: usize = 20;

/// Runs `skep stack` in the directory with the files. Returns its standard output.
fn stack(lab: &Lab, theme: &str, args: &[&str]) -> Result<String> {
    let node = format!("unix://{}", lab.socket("n1").display());
    let mut command = Command::new("timeout");
    command.args(["120", &artifact("skep")?.to_string_lossy(), "stack"]).args(args).current_dir(files());
    let output = command.env("SKEP_HOST", node).env("IMAGE", "busybox").env("THEME", theme).output()?;
    if !output.status.success() {
        bail!("stack {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn files() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("stacks")
}

/// The specifications of a stack's services, and the digests of their images.
fn deployed(lab: &Lab, name: &str) -> Result<Vec<[Value; 2]>> {
    let newest = |id: &str| {
        let mut history = eventually("the history", || api(&lab.socket("n1"), &format!("/services/{id}/history")))?;
        Ok(["Spec", "ImageDigest"].map(|member| history[0][member].take()))
    };
    stack(lab, "", &["services", "--quiet", name])?.lines().map(newest).collect()
}

/// Tests one stack from its deployment to its removal.
fn live(lab: &Lab, file: &str) -> Result<()> {
    let name = file.trim_end_matches(".yaml");
    let source = ["--compose-file", file, name];
    let run = |theme: &str, command: &[&str]| stack(lab, theme, &[command, &source].concat());
    run("light", &["deploy"])?;
    let first = deployed(lab, name)?;
    let is_light = || {
        let plan = run("light", &["diff", "--prune"])?;
        let is_kept = |line: &str| !line.starts_with(['~', '+', '-']) && !line.contains("differs");
        ensure!(plan.lines().all(is_kept), "a deployed stack differs from its file:\n{plan}");
        ensure!(deployed(lab, name)? == first, "the services are not those of the first deployment");
        Ok(())
    };
    is_light()?;
    let plan = run("dark", &["deploy", "--plan"])?;
    let expected = if name == "build" { "Image ID: " } else { "~ service" };
    ensure!(plan.contains(expected), "the change is not shown:\n{plan}");
    run("dark", &["deploy"])?;
    ensure!(deployed(lab, name)? != first, "no service has changed");
    stack(lab, "", &["rollback", name])?;
    is_light()?;
    let again = run("light", &["deploy"])?;
    ensure!(again.contains("is unchanged"), "the same file has made a revision:\n{again}");
    is_light()?;
    stack(lab, "", &["rm", name])?;
    Ok(())
}

#[test]
fn compose_files_of_many_kinds_are_deployed_changed_rolled_back_and_removed() -> Result<()> {
    let cluster = Cluster::up("stacks", 2, 1)?;
    // As process 1, `sleep` ignores SIGTERM: each replaced task would take its whole grace period.
    let archive = shell_archive()?;
    cluster.skep(
        "n1",
        &["image", "import", "--change", "STOPSIGNAL SIGKILL", &archive.path().to_string_lossy(), "busybox"],
    )?;
    let entries = std::fs::read_dir(files())?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = entries.collect::<Result<_>>()?;
    names.retain(|name| name.ends_with(".yaml"));
    names.sort_unstable();
    ensure!(names.len() >= 20, "{names:?}");
    let lab = &cluster.lab;
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL {
            scope.spawn(|| {
                while let Some(name) = names.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = live(lab, name).with_context(|| name.clone()) {
                        failed.lock().push(format!("{error:#}"));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    for (node, list) in [
        ("n1", "stack ls"),
        ("n1", "service ls"),
        ("n1", "task ls"),
        ("n1", "secret ls"),
        ("n1", "config ls"),
        ("n1", "secret ls --filter label=skep.version-of"),
        ("n1", "config ls --filter label=skep.version-of"),
        ("n1", "ps --all --filter scope=swarm"),
        ("n1", "network ls --filter label=com.docker.stack.namespace"),
        ("n2", "network ls --filter label=com.docker.stack.namespace"),
    ] {
        eventually(list, || {
            let left = cluster.skep(node, &list.split(' ').chain(["--quiet"]).collect::<Vec<_>>())?;
            ensure!(left.trim().is_empty(), "left on {node}: {left}");
            Ok(())
        })?;
    }
    cluster.down()
}
