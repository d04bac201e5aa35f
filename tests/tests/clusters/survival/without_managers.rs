//! A node that has no connection to a manager: its containers keep running, and ended ones are restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, Load, REQUEST_TIMEOUT, eventually};

/// The process id of the only container of a node.
fn process(cluster: &Cluster, node: &str) -> Result<u32> {
    let id = cluster.skep(node, &["container", "ls", "--quiet"])?;
    ensure!(!id.trim().is_empty(), "no container runs on {node}");
    Ok(cluster.skep(node, &["container", "inspect", "--format", "{{.State.Pid}}", id.trim()])?.trim().parse()?)
}

/// Creates a published service with one task on the only worker. Returns the task and its node.
fn web(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let create = "service create --detach --name web --publish 8080:80 --constraint node.role==worker \
                  --restart-delay 100ms whoami";
    cluster.skep("n1", &create.split_whitespace().collect::<Vec<_>>())?;
    cluster.wait_for_tasks("n1", "web", 1)
}

/// How long a manager without a leader may still accept sessions.
const LEADERLESS_SESSIONS: Duration = Duration::from_secs(3);

/// Waits until the last session of a worker has ended, and no new session starts for [`LEADERLESS_SESSIONS`].
fn wait_for_session_end(cluster: &Cluster, node: &str) -> Result<()> {
    let mut ended = None;
    eventually("the session to end", || {
        let log = std::fs::read_to_string(cluster.lab.log(node))?;
        let sessions: Vec<_> = log.lines().filter(|line| line.contains("session ")).collect();
        let last = sessions.last().filter(|line| line.contains("session ended"));
        ensure!(last.is_some(), "the session is still open");
        let (count, since) = *ended.get_or_insert((sessions.len(), Instant::now()));
        if count != sessions.len() {
            ended = None;
        }
        ensure!(ended.is_some() && since.elapsed() >= LEADERLESS_SESSIONS, "another session may start");
        Ok(())
    })
}

/// Waits until a node has stored the assignment of a task. Returns the file and its content.
fn wait_until_stored(cluster: &Cluster, node: &str, task_id: &str) -> Result<(PathBuf, Vec<u8>)> {
    ensure!(!task_id.is_empty(), "the service has no task");
    let file = cluster.lab.socket(node).with_file_name("r").join("assignments");
    let content = eventually("the task to be stored", || {
        let bytes = std::fs::read(&file)?;
        ensure!(bytes.windows(task_id.len()).any(|window| window == task_id.as_bytes()), "the task is not stored yet");
        Ok(bytes)
    })?;
    Ok((file, content))
}

/// Kills the first process of the only container of a node, and waits until the container was restarted.
fn kill_and_wait_for_restart(cluster: &Cluster, node: &str, first: u32) -> Result<()> {
    // Process ids of a node are those of its PID namespace, so `kill` runs there.
    let killed = cluster.lab.exec(node, "kill")?.args(["-KILL", &first.to_string()]).status()?;
    ensure!(killed.success(), "process 1 was not killed");
    eventually("another process", || match process(cluster, node)? {
        0 => bail!("no process yet"),
        pid if pid == first => bail!("still the old process"),
        _ => Ok(()),
    })
}

#[test]
fn an_ended_container_is_restarted_without_managers() -> Result<()> {
    let cluster = Cluster::up("alone", 2, 1)?;
    let before = web(&cluster)?;
    assert_eq!(before.values().collect::<Vec<_>>(), ["n2"]);
    let first = process(&cluster, "n2")?;

    cluster.lab.kill_daemon("n1")?;
    wait_for_session_end(&cluster, "n2")?;
    // Give the image's name to another image that contains no program. The restart must use the original image.
    let other = tempfile::tempdir()?;
    std::fs::write(other.path().join("note"), "nothing to run\n")?;
    let archive = other.path().join("other.tar");
    let mut tar = std::process::Command::new("tar");
    let packed = tar.arg("-cf").arg(&archive).arg("-C").arg(other.path()).arg("note").status()?;
    ensure!(packed.success(), "no archive was made");
    cluster.skep("n2", &["image", "import", &archive.to_string_lossy(), "whoami:latest"])?;
    kill_and_wait_for_restart(&cluster, "n2", first)?;
    let address = cluster.published_address("n2")?;
    eventually("an answer without managers", || cluster.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT))?;
    let actions = cluster.skep("n2", &["events", "--since", "0", "--until", &now()?, "--format", "{{.Action}}"])?;
    assert_eq!(actions.lines().filter(|action| *action == "start").count(), 2, "{actions}");
    let id = cluster.skep("n2", &["container", "ls", "--quiet"])?;
    let count = cluster.skep("n2", &["container", "inspect", "--format", "{{.RestartCount}}", id.trim()])?;
    assert_eq!(count.trim(), "1");
    let log = cluster.skep("n2", &["container", "logs", id.trim()])?;
    assert_eq!(log.lines().filter(|line| line.starts_with("listening on")).count(), 2, "a run's log is lost: {log}");

    cluster.lab.restart("n1")?;
    eventually("the same task, and what happened to it", || {
        let after = cluster.wait_for_tasks("n1", "web", 1)?;
        ensure!(after == before, "{before:?} became {after:?}");
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn an_ended_container_is_restarted_without_a_quorum() -> Result<()> {
    let cluster = Cluster::up("noquorum", 4, 3)?;
    let before = web(&cluster)?;
    let first = process(&cluster, "n4")?;
    for manager in ["n2", "n3"] {
        cluster.lab.kill_daemon(manager)?;
    }
    // The remaining manager may have the session, or get it.
    wait_for_session_end(&cluster, "n4")?;
    kill_and_wait_for_restart(&cluster, "n4", first)?;
    let address = cluster.published_address("n1")?;
    eventually("an answer through the manager that is left", || cluster.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT))?;
    cluster.lab.restart("n2")?;
    eventually("the same task", || {
        let after = cluster.wait_for_tasks("n1", "web", 1)?;
        ensure!(after == before, "{before:?} became {after:?}");
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn a_container_that_ended_without_a_daemon_is_restarted_with_its_health_check() -> Result<()> {
    let cluster = Cluster::up("checked", 2, 1)?;
    // The image has no shell, so the check never passes.
    let create = "service create --detach --name web --constraint node.role==worker --restart-delay 100ms \
                  --health-cmd true --health-start-period 1h whoami";
    cluster.skep("n1", &create.split_whitespace().collect::<Vec<_>>())?;
    let first = eventually("a process", || process(&cluster, "n2"))?;
    // Without a manager, the next daemon supervises only the tasks that this one has stored.
    wait_until_stored(&cluster, "n2", cluster.tasks("n1", "web")?.first().map_or("", |task| &task.id))?;
    cluster.lab.kill_daemon("n1")?;
    cluster.lab.kill_daemon("n2")?;
    ensure!(cluster.lab.exec("n2", "kill")?.args(["-KILL", &first.to_string()]).status()?.success(), "not killed");
    cluster.lab.restart("n2")?;
    eventually("another process", || {
        ensure!(![0, first].contains(&process(&cluster, "n2")?), "the container has not started again");
        Ok(())
    })?;
    let status = cluster.skep("n2", &["container", "ls", "--format", "{{.Status}}"])?;
    assert!(status.contains("health: starting"), "{status}");
    cluster.down()
}

fn now() -> Result<String> {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    Ok((since.as_secs() + 1).to_string())
}

/// Simulates a crash between receiving an assignment and storing it.
#[test]
fn outdated_stored_assignments_stop_no_running_task() -> Result<()> {
    let cluster = Cluster::up("oldfile", 2, 1)?;
    let create = |words: &str| {
        let line = format!("service create --detach --constraint node.role==worker {words} whoami");
        cluster.skep("n1", &line.split_whitespace().collect::<Vec<_>>())
    };
    create("--name first")?;
    let first = cluster.wait_for_tasks("n1", "first", 1)?;
    let (file, remembered) = wait_until_stored(&cluster, "n2", first.keys().next().map_or("", String::as_str))?;
    create("--name web --publish 8080:80")?;
    let web = cluster.wait_for_tasks("n1", "web", 1)?;
    let containers = || {
        let ids = cluster.skep("n2", &["container", "ls", "--no-trunc", "--quiet"])?;
        let all = ["container", "inspect", "--format", "{{.ID}} {{.State.StartedAt}}"].into_iter().chain(ids.lines());
        let described = cluster.skep("n2", &all.collect::<Vec<_>>())?;
        Ok::<_, anyhow::Error>(described.lines().map(str::to_owned).collect::<BTreeSet<_>>())
    };
    let before = containers()?;
    assert_eq!(before.len(), 2);
    let address = cluster.published_address("n2")?;
    eventually("an answer", || cluster.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT))?;

    // Without a manager, the worker can't learn of the second task.
    cluster.lab.kill_daemon("n1")?;
    cluster.lab.kill_daemon("n2")?;
    std::fs::write(&file, remembered)?;
    // A bind mount file for a network namespace, without a namespace: an interrupted creation leaves it.
    let stale = file.with_file_name("net").join("netns/neverbegan");
    std::fs::write(&stale, "")?;
    let load = Load::start(&cluster.lab, &[address]);
    cluster.lab.restart("n2")?;
    load.more(200)?;
    cluster.lab.restart("n1")?;
    eventually("the same tasks", || {
        ensure!(
            cluster.wait_for_tasks("n1", "web", 1)? == web && cluster.wait_for_tasks("n1", "first", 1)? == first,
            "the tasks were replaced"
        );
        let log = std::fs::read_to_string(cluster.lab.log("n2"))?;
        ensure!(log.matches("session open").count() >= 2, "no session with a manager yet");
        ensure!(!stale.exists(), "the stale file still exists");
        Ok(())
    })?;
    load.more(200)?;
    let (sent, failed) = load.stop();
    assert_eq!(failed, Vec::<String>::new(), "of {sent} requests");
    assert_eq!(containers()?, before, "the same containers");
    cluster.down()
}

/// A node that can't reach any other node answers requests with its own tasks.
#[test]
fn without_managers_unreachable_nodes_get_no_requests() -> Result<()> {
    let cluster = Cluster::up("cutoff", 3, 1)?;
    let create = "service create --detach --name web --publish 8080:80 --replicas 3 whoami";
    cluster.skep("n1", &create.split_whitespace().collect::<Vec<_>>())?;
    cluster.wait_for_tasks("n1", "web", 3)?;
    let address = cluster.published_address("n3")?;
    let ask = || cluster.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT);
    eventually("an answer", ask)?;
    // The only manager ends right after a worker, so that it can't report the lost worker.
    cluster.lab.kill("n2")?;
    cluster.lab.kill("n1")?;
    eventually("thirty answers one after the other", || (0..30).try_for_each(|_| ask().map(drop)))?;
    cluster.down()
}
