//! Deployments: each command that changes a service ends with one result, and no request fails. Jobs with a schedule.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_tests::{Cluster, Load, api, artifact, eventually};

/// Good and broken images of the service `web` that are deployed by turns.
const ROUNDS: usize = 10;

/// The exit status and the errors of a `skep` command at the socket of a node.
fn run(socket: &Path, args: &[&str]) -> Result<(i32, String)> {
    let node = format!("unix://{}", socket.display());
    let mut command = Command::new("timeout");
    command.arg("60").arg(artifact("skep")?).args(args).env("SKEP_HOST", node);
    let output = command.output()?;
    let status = output.status.code().with_context(|| format!("{} was killed", args.join(" ")))?;
    Ok((status, String::from_utf8_lossy(&output.stderr).into_owned()))
}

/// A pipeline repeats a command that was interrupted, and then revokes the old password.
#[test]
fn a_repeated_change_of_a_secret_waits_for_its_services() -> Result<()> {
    let cluster = Cluster::up("repeated", 1, 1)?;
    let file = tempfile::NamedTempFile::new()?;
    let skep = |line: &str| {
        let line = line.replace("FILE", &file.path().to_string_lossy());
        cluster.skep("n1", &line.split(' ').collect::<Vec<_>>())
    };
    std::fs::write(&file, "old")?;
    skep("secret create password FILE")?;
    skep("service create --name web --secret password --replicas 2 --update-delay 2s --update-monitor 100ms whoami")?;
    std::fs::write(&file, "new")?;
    skep("secret update --detach password FILE")?;
    skep("secret update password FILE")?;
    let status = &api(&cluster.lab.socket("n1"), "/services/web")?["UpdateStatus"];
    ensure!(status["State"] == "completed", "{status}");
    Ok(())
}

#[test]
fn each_deployment_under_load_ends_with_its_own_result() -> Result<()> {
    let cluster = Cluster::up("deployments", 2, 1)?;
    cluster.web(2)?;
    cluster.wait_until_reachable(2)?;
    let addresses = [cluster.published_address("n1")?, cluster.published_address("n2")?];
    let load = Load::start(&cluster.lab, &addresses);
    let socket = cluster.lab.socket("n1");
    let policy = ["--update-order", "start-first", "--update-failure-action", "rollback", "--update-monitor", "500ms"];
    let update =
        |change: &[&str]| run(&socket, &[&["service", "update", "--quiet"], &policy[..], change, &["web"]].concat());
    // All images have the same name, as when a project is built again.
    let context = tempfile::tempdir()?;
    let deploy = |instruction: String| {
        std::fs::write(context.path().join("Dockerfile"), format!("FROM whoami\n{instruction}\n"))?;
        cluster.skep("n1", &["build", "--quiet", "--tag", "web", &context.path().to_string_lossy()])?;
        update(&["--image", "web", "--update-parallelism", "2", "--rollback-monitor", "100ms"])
    };
    for round in 0..ROUNDS {
        let good = deploy(format!("ENV ROUND={round}"))?;
        ensure!(good.0 == 0, "round {round}: {good:?}");
        // Its process ends at once, because it has no such option.
        let broken = deploy(format!("CMD [\"--broken\", \"{round}\"]"))?;
        let is_explained =
            ["rolled back", " on n", "non-zero exit", "usage: whoami"].map(|part| broken.1.contains(part));
        ensure!(broken.0 == 2 && is_explained == [true; 4], "round {round}: {broken:?}");
        let running = cluster.skep("n1", &["container", "inspect", "--format", "{{.Config.Env}}", "web.1", "web.2"])?;
        ensure!(running.matches(&format!("ROUND={round}")).count() == 2, "round {round}: {running}");
    }
    // A second change replaces a first change that is not completed yet.
    let replaced = std::thread::scope(|scope| {
        let first = scope.spawn(|| update(&["--update-parallelism", "1", "--update-delay", "20s", "--env-add", "A=1"]));
        eventually("the first change", || {
            let service = api(&socket, "/services/web")?;
            ensure!(service["UpdateStatus"]["State"] == "updating", "{}", service["UpdateStatus"]);
            Ok(())
        })?;
        let second = update(&["--update-delay", "0s", "--env-add", "A=2"])?;
        ensure!(second.0 == 0, "{second:?}");
        first.join().expect("the thread does not panic")
    })?;
    ensure!(replaced.0 == 3 && replaced.1.contains("was changed again"), "{replaced:?}");
    // The only task leaves its node without a gap, although updates stop it first.
    cluster.skep("n1", &["service", "update", "--detach", "--replicas", "1", "--update-order", "stop-first", "web"])?;
    let node = cluster.wait_for_tasks("n1", "web", 1)?.into_values().next().context("no task")?;
    let drained = run(&socket, &["node", "drain", "--wait", &node])?;
    ensure!(drained.0 == 0 && cluster.tasks("n1", "web")?.iter().all(|task| task.node != node), "{drained:?}");
    load.more(100)?;
    let (sent, failed) = load.stop();
    ensure!(failed.is_empty(), "{} of {sent} requests failed: {failed:?}", failed.len());
    // The managers complete this update, but it has failed.
    let tolerant = "service update --quiet --update-failure-action continue --update-monitor 30s --args=--broken web";
    let tolerated = run(&socket, &tolerant.split(' ').collect::<Vec<_>>())?;
    ensure!(tolerated.0 == 1 && tolerated.1.contains("is in a crash loop"), "{tolerated:?}");
    let history = api(&socket, "/services/web/history")?;
    let newest = history[0]["ChangedBy"].as_str().unwrap_or_default().to_owned();
    ensure!(newest.starts_with("root@"), "the author of a specification is missing: {newest:?}");
    cluster.down()
}

#[test]
fn scheduled_runs_start_once_although_the_leader_is_lost() -> Result<()> {
    let cluster = Cluster::up("schedule", 3, 3)?;
    cluster.load_shell("n1")?;
    let job = ["service", "create", "--name", "job", "--mode", "replicated-job", "--schedule", "*/3 * * * * *"];
    let command = ["--restart-condition", "none", "busybox", "sh", "-c", "echo the disk is full; exit 3"];
    let created = cluster.skep("n1", &[&job[..], &["--time-zone", "Europe/Berlin"], &command].concat())?;
    ensure!(created.contains("(Europe/Berlin)"), "{created}");
    let runs = |node: &str| -> Result<Vec<Value>> {
        let found = api(&cluster.lab.socket(node), "/services/job/runs")?;
        Ok(found["Runs"].as_array().cloned().unwrap_or_default())
    };
    eventually("the first run", || {
        ensure!(runs("n1")?.iter().any(|run| run["State"] == "failed" && run["ExitCode"] == 3), "{:?}", runs("n1")?);
        Ok(())
    })?;
    let shown = cluster.skep("n1", &["service", "runs", "job"])?;
    ensure!(shown.contains("the disk is full"), "{shown}");
    let leader = cluster.leader("n1")?;
    cluster.lab.kill(&leader)?;
    let other = if leader == "n1" { "n2" } else { "n1" };
    let runs = eventually("three more runs", || {
        let runs = runs(other)?;
        ensure!(runs.iter().filter(|run| run["State"] == "failed").count() >= 4, "{runs:?}");
        Ok(runs)
    })?;
    let due: Vec<&str> = runs.iter().filter_map(|run| run["DueAt"].as_str()).collect();
    ensure!(due.windows(2).all(|pair| pair[0] > pair[1]), "a run started twice: {due:?}");
    cluster.down()
}
