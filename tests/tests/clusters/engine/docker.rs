//! Runs the unmodified `docker` command against a cluster of Skep nodes: Debian's version and, if installed, a newer
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually};

/// A version of the docker client, and the lab that it controls.
struct Docker<'a> {
    client: &'a Path,
    lab: &'a Lab,
}

impl Docker<'_> {
    fn run(&self, node: &str, args: &[&str]) -> Result<String> {
        let host = format!("unix://{}", self.lab.socket(node).display());
        let output = Command::new("timeout")
            .arg("60")
            .arg(self.client)
            .args(args)
            .env_remove("DOCKER_CONTEXT")
            .env("DOCKER_HOST", host)
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(text);
        }
        bail!("docker {}: {text}{}", args.join(" "), String::from_utf8_lossy(&output.stderr))
    }
}

/// The tested clients: path, how the version starts, and name.
const CLIENTS: [(&str, &str, &str); 2] =
    [("/usr/bin/docker", "20.10.", "Debian's docker 20.10"), ("/usr/local/bin/docker", "28.", "docker 28")];

/// The installed clients with their versions. Each program is listed once.
fn clients() -> BTreeMap<PathBuf, String> {
    let found = CLIENTS.iter().filter_map(|(path, ..)| {
        let client = Path::new(path).canonicalize().ok()?;
        // "Docker version 28.2.2, build ..."
        let said = Command::new(&client).arg("--version").output().ok()?.stdout;
        let said = String::from_utf8(said).ok()?;
        let version = said.trim().strip_prefix("Docker version ")?.split(',').next()?.to_owned();
        Some((client, version))
    });
    found.collect()
}

#[test]
fn docker_client_manages_a_swarm_and_services() -> Result<()> {
    let clients = clients();
    for (client, version) in &clients {
        println!("docker client {version}: {}", client.display());
    }
    for (path, wanted, name) in CLIENTS {
        if !clients.values().any(|version| version.starts_with(wanted)) {
            println!("UNTESTED: {name} ({path}) is not on this machine");
        }
    }
    for (i, (client, version)) in clients.iter().enumerate() {
        let cluster = Cluster::staged(&format!("docker{i}"), 3, 3, Stage::Daemons)?;
        run_first_steps(&Docker { client, lab: &cluster.lab }).with_context(|| format!("with docker {version}"))?;
        cluster.down()?;
    }
    Ok(())
}

/// A running `docker events` for the swarm's events of one manager.
struct Events {
    client: Child,
    file: tempfile::NamedTempFile,
}

impl Events {
    fn follow(docker: &Docker<'_>, node: &str) -> Result<Self> {
        let file = tempfile::NamedTempFile::new()?;
        // With `since`, no events are lost before the client is connected.
        let since = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs().to_string();
        let client = Command::new(docker.client)
            .args(["events", "--since", &since, "--filter", "scope=swarm", "--format"])
            .arg("{{.Scope}} {{.Type}} {{.Action}} {{.Actor.Attributes.name}}")
            .env_remove("DOCKER_CONTEXT")
            .env("DOCKER_HOST", format!("unix://{}", docker.lab.socket(node).display()))
            .stdin(Stdio::null())
            .stdout(File::create(file.path())?)
            .spawn()?;
        Ok(Self { client, file })
    }

    /// Waits until the events of the service were received, in the right order.
    fn wait_for_service(&self, service: &str) -> Result<()> {
        eventually("the service's events", || {
            let told = std::fs::read_to_string(self.file.path())?;
            ensure!(told.lines().all(|line| line.starts_with("swarm ")), "an event of another scope: {told}");
            let of_service = told.lines().filter_map(|line| line.strip_prefix("swarm service "));
            let mut actions: Vec<&str> =
                of_service.filter_map(|line| line.strip_suffix(service)).map(str::trim_end).collect();
            actions.dedup();
            ensure!(actions == ["create", "update", "remove"], "{told}");
            Ok(())
        })
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}

/// `service logs` returns the output of all tasks. Each line starts with the names of its task and node.
fn service_logs_work(docker: &Docker<'_>, tasks: usize) -> Result<()> {
    let format = "{{.Name}}.{{.ID}}@{{.Node}}";
    let running =
        docker.run("n1", &["service", "ps", "--filter", "desired-state=running", "--format", format, "web"])?;
    let running: BTreeSet<&str> = running.lines().collect();
    assert_eq!(running.len(), tasks, "{running:?}");
    eventually("a line of every task", || {
        let log = docker.run("n2", &["service", "logs", "--tail", "5", "web"])?;
        let mut listening = BTreeSet::new();
        for line in log.lines() {
            let (task, text) = line.split_once('|').with_context(|| format!("a line without a task: {line:?}"))?;
            if text.starts_with(" listening on ") {
                listening.insert(task.trim_end());
            }
        }
        ensure!(running.is_subset(&listening), "{running:?} are not all in {log}");
        let raw = docker.run("n2", &["service", "logs", "--raw", "web"])?;
        ensure!(raw.lines().filter(|line| line.starts_with("listening on ")).count() >= tasks, "raw: {raw}");
        ensure!(!raw.contains('|'), "`--raw` shows names: {raw}");
        Ok(())
    })
}

/// `docker stats` and `docker top` for a container of a task.
fn stats_and_top_work(docker: &Docker<'_>, node: &str) -> Result<()> {
    let ids = docker.run(node, &["ps", "-q", "--filter", "name=web."])?;
    let id = ids.lines().next().context("no container of web here")?;
    let used = docker.run(node, &["stats", "--no-stream", "--format", "{{.MemUsage}}", id])?;
    // Without a memory limit, the node's memory is shown.
    assert!(used.contains("iB / ") && used.trim().ends_with("GiB"), "{used}");
    let processes = docker.run(node, &["top", id])?;
    assert!(processes.lines().nth(1).is_some_and(|line| line.starts_with("root ")), "{processes}");
    Ok(())
}

/// A service on the network `host` listens on the ports of its nodes, and its containers have the nodes' host names.
fn host_network_works(docker: &Docker<'_>) -> Result<()> {
    let create = ["service", "create", "-d", "--name", "own", "--mode", "global", "--network", "host", "whoami"];
    docker.run("n1", &create)?;
    for node in docker.lab.nodes() {
        let address = format!("{}:80", docker.lab.address(&node)?).parse()?;
        let answer =
            eventually("an answer on the node's own port", || docker.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT))?;
        assert_eq!(answer.hostname, node);
    }
    let network = "{{(index .Spec.TaskTemplate.Networks 0).Target}}";
    let id = docker.run("n1", &["service", "inspect", "--format", network, "own"])?;
    assert_eq!(docker.run("n1", &["network", "inspect", "--format", "{{.Name}}", id.trim()])?.trim(), "host");
    docker.run("n1", &["service", "rm", "own"])?;
    Ok(())
}

/// When a user has paused the container of a task, an update still replaces it.
fn paused_tasks_are_replaced(docker: &Docker<'_>) -> Result<()> {
    docker.run("n1", &["service", "create", "--name", "still", "--constraint", "node.hostname==n1", "whoami"])?;
    let container = docker.run("n1", &["ps", "-q", "--filter", "name=still"])?;
    docker.run("n1", &["pause", container.trim()])?;
    let status = docker.run("n1", &["ps", "--filter", "name=still", "--format", "{{.Status}}"])?;
    assert!(status.contains("(Paused)"), "{status}");
    docker.run("n1", &["service", "update", "--force", "still"])?;
    eventually("one container that runs", || {
        let now = docker.run("n1", &["ps", "--filter", "name=still", "--format", "{{.ID}} {{.Status}}"])?;
        let replaced = now.lines().count() == 1 && !now.contains("Paused") && !now.contains(container.trim());
        if replaced { Ok(()) } else { bail!("{now}") }
    })?;
    docker.run("n1", &["service", "rm", "still"]).map(drop)
}

/// The client waits until all tasks of a job have succeeded. `--force` runs a job again.
fn jobs_work(docker: &Docker<'_>) -> Result<()> {
    let program = ["whoami", "get", "http://web/"];
    let create = ["service", "create", "--network", "net", "--name"];
    let replicated = ["many", "--mode", "replicated-job", "--replicas", "5", "--max-concurrent", "2"];
    docker.run("n1", &[&create[..], &replicated, &program].concat())?;
    let shown = || docker.run("n2", &["service", "ls", "--filter", "name=many", "--format", "{{.Replicas}}"]);
    assert_eq!(shown()?.trim(), "0/2 (5/5 completed)");
    docker.run("n1", &["service", "update", "--force", "many"])?;
    assert_eq!(shown()?.trim(), "0/2 (5/5 completed)");
    docker.lab.skep_ok("n1", &["service", "update", "--detach", "--max-concurrent", "3", "many"])?;
    let limit = ["service", "inspect", "--format", "{{.Spec.Mode.ReplicatedJob.MaxConcurrent}}", "many"];
    assert_eq!(docker.lab.skep_ok("n1", &limit)?.trim(), "3");
    docker.run("n1", &[&create[..], &["each", "--mode", "global-job"], &program].concat())?;
    let tasks = docker.run("n1", &["service", "ps", "--format", "{{.Node}} {{.CurrentState}}", "each"])?;
    assert_eq!(tasks.lines().filter(|task| task.contains("Complete")).count(), 3, "{tasks}");
    docker.run("n1", &["service", "rm", "many", "each"]).map(drop)
}

/// The tasks of a service with a volume always run on the volume's node.
fn tasks_stay_with_their_volume(docker: &Docker<'_>) -> Result<()> {
    let mut file = tempfile::NamedTempFile::new()?;
    let stack = r#"{"version": "3.8", "services": {"kept": {"image": "whoami", "volumes": ["data:/v"]}}, "volumes": {"data": {}}}"#;
    file.write_all(stack.as_bytes())?;
    let path = file.path().to_string_lossy().into_owned();
    docker.run("n1", &["stack", "deploy", "-c", &path, "kept"])?;
    let list =
        ["service", "ps", "--filter", "desired-state=running", "--format", "{{.ID}} {{.Node}} {{.CurrentState}}"];
    let runs = |last: &str| {
        eventually("a task that runs", || {
            let tasks = docker.run("n1", &[&list[..], &["kept_kept"]].concat())?;
            let words: Vec<&str> = tasks.split_whitespace().collect();
            anyhow::ensure!(words.get(2) == Some(&"Running") && words[0] != last, "{tasks}");
            Ok((words[0].to_owned(), words[1].to_owned()))
        })
    };
    let (mut task, home) = runs("")?;
    let volumes = docker.run(&home, &["volume", "ls", "--quiet"])?;
    assert!(volumes.lines().any(|volume| volume == "kept_data"), "{volumes}");
    for _ in 0..3 {
        docker.run("n1", &["service", "update", "--force", "--detach", "kept_kept"])?;
        let (next, node) = runs(&task)?;
        assert_eq!(node, home, "the task doesn't run on its volume's node");
        task = next;
    }
    if docker.run("n1", &["stack", "rm", "--help"])?.contains("--detach") {
        docker.run("n1", &["stack", "rm", "--detach=false", "kept"])?;
        assert_eq!(docker.run(&home, &["ps", "--quiet", "--filter", "name=kept_kept"])?, "", "it returned too early");
    } else {
        docker.run("n1", &["stack", "rm", "kept"])?;
    }
    eventually("the volume is unused", || docker.run(&home, &["volume", "rm", "kept_data"]))?;
    Ok(())
}

/// A worker stores the events of its containers and images.
fn worker_events_are_stored(docker: &Docker<'_>) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    // `until` has a resolution of one second, so it is the end of the current second.
    let now = (now + 1).to_string();
    let events = |filter: &str| {
        docker.run("n3", &["events", "--since", "0", "--until", &now, "--filter", filter, "--format", "{{.Action}}"])
    };
    let actions = events("type=container")?;
    for action in ["create", "start", "kill", "die", "stop", "destroy"] {
        assert!(actions.lines().any(|line| line == action), "no {action} in {actions}");
    }
    // As with Docker, this event names only the id of the image.
    assert!(events("type=image")?.lines().any(|line| line == "load"));
    Ok(())
}

/// Typical first steps of a user, in their usual order.
fn run_first_steps(docker: &Docker<'_>) -> Result<()> {
    let lab = docker.lab;
    let first = lab.address("n1")?;
    docker.run("n1", &["swarm", "init", "--advertise-addr", &first])?;
    let again = docker.run("n1", &["swarm", "init"]).expect_err("a second init");
    assert!(again.to_string().contains("already part of a swarm"), "{again}");
    for (node, role) in [("n2", "manager"), ("n3", "worker")] {
        let token = docker.run("n1", &["swarm", "join-token", "-q", role])?;
        let own = lab.address(node)?;
        docker.run(
            node,
            &["swarm", "join", "--advertise-addr", &own, "--token", token.trim(), &format!("{first}:2377")],
        )?;
    }
    let nodes = eventually("three ready nodes", || {
        let nodes = docker.run("n1", &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
        if nodes.lines().filter(|line| line.contains("Ready")).count() == 3 { Ok(nodes) } else { bail!("{nodes}") }
    })?;
    assert!(nodes.contains("n1 Ready Leader"), "{nodes}");
    let events = Events::follow(docker, "n1")?;
    let image = artifact("whoami.tar")?;
    for node in lab.nodes() {
        docker.run(&node, &["image", "load", "-i", &image.to_string_lossy()])?;
        assert!(docker.run(&node, &["image", "ls"])?.contains("whoami"));
    }
    docker.run("n1", &["network", "create", "-d", "overlay", "net"])?;
    // The client waits until the service has converged.
    docker.run(
        "n2",
        &["service", "create", "--name", "web", "--replicas", "3", "-p", "8080:80", "--network", "net", "whoami"],
    )?;
    let tasks = docker.run("n1", &["service", "ps", "--format", "{{.Name}} {{.CurrentState}}", "web"])?;
    assert_eq!(tasks.lines().filter(|line| line.contains("Running")).count(), 3, "{tasks}");
    for node in lab.nodes() {
        let address = format!("{}:8080", lab.address(&node)?).parse()?;
        eventually("an answer", || lab.ask(OUTSIDE, address, REQUEST_TIMEOUT))?;
    }
    docker.run("n1", &["service", "scale", "web=5"])?;
    let listed = docker.run("n1", &["service", "ls", "--format", "{{.Name}} {{.Replicas}} {{.Ports}}"])?;
    assert_eq!(listed.trim(), "web 5/5 *:8080->80/tcp");
    docker.run("n1", &["service", "update", "--env-add", "COLOUR=blue", "--update-parallelism", "0", "web"])?;
    let spec =
        docker.run("n1", &["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Env}}", "web"])?;
    assert!(spec.contains("COLOUR=blue"), "{spec}");
    service_logs_work(docker, 5)?;
    stats_and_top_work(docker, "n1")?;
    host_network_works(docker)?;
    jobs_work(docker)?;
    paused_tasks_are_replaced(docker)?;
    tasks_stay_with_their_volume(docker)?;
    assert!(docker.run("n1", &["network", "ls"])?.contains("ingress"));
    let used = docker.run("n1", &["network", "rm", "net"]).expect_err("a network in use");
    assert!(used.to_string().contains("in use"), "{used}");
    let port = docker.run("n1", &["service", "create", "-d", "--name", "other", "-p", "8080:80", "whoami"]);
    assert!(port.expect_err("a port in use").to_string().contains("8080"));
    docker.run("n1", &["service", "rm", "web"])?;
    events.wait_for_service("web")?;
    drop(events);
    eventually("no container", || {
        let left: Vec<String> =
            lab.nodes().iter().map(|node| docker.run(node, &["ps", "-aq"])).collect::<Result<_>>()?;
        if left.concat().trim().is_empty() { Ok(()) } else { bail!("{left:?}") }
    })?;
    worker_events_are_stored(docker)?;
    docker.run("n1", &["network", "rm", "net"])?;
    docker.run("n3", &["swarm", "leave"])?;
    eventually("n3 down", || {
        let nodes = docker.run("n1", &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])?;
        if nodes.contains("n3 Down") { Ok(()) } else { bail!("{nodes}") }
    })?;
    docker.run("n1", &["node", "rm", "n3"])?;
    Ok(())
}
