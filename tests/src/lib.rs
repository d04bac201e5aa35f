//! Helpers for the tests of whole clusters: a cluster that is removed with its test, and functions that query and check
//! it.
#![forbid(unsafe_code)]

pub mod clock;
pub mod cost;
pub mod delay;
pub mod documents;
pub mod git;
pub mod lookups;
pub mod notes;
pub mod peer;
pub mod postgres;
pub mod status;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use parking_lot::{Mutex, MutexGuard};
use skep_lab::disk::FileSystem;
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Plan, Stage, leftovers};

/// The longest that any expected change may take. Long, because it only limits failures.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// The longest that one request may take.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest that the API may take. It must exceed the time for which the daemon itself waits for a dead node.
const API_TIMEOUT: Duration = Duration::from_secs(20);
/// The first pauses of [`eventually`]. Most attempts start `skep`, which takes a third of a core at this rate.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pauses grow to this, so that a long wait leaves the CPUs to other tests.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Only one test at a time can have clusters: `cargo test` runs tests in parallel, and several clusters would overload
/// the machine.
static CLUSTERS: Mutex<()> = Mutex::new(());

/// Permission to have clusters. Held until it is dropped.
pub struct ClusterPermit {
    _guard: MutexGuard<'static, ()>,
}

impl ClusterPermit {
    /// Waits for the permission. A failed test releases it as well.
    pub fn wait() -> Rc<Self> {
        Rc::new(Self { _guard: CLUSTERS.lock() })
    }
}

/// The name of a test's lab. Contains the process id, so that it is unique.
pub fn lab_name(what: &str) -> String {
    format!("{what}-{}", std::process::id())
}

/// A cluster for one test. Removed when it is dropped.
pub struct Cluster {
    /// The lab with the cluster's nodes.
    pub lab: Lab,
    name: String,
    permit: Rc<ClusterPermit>,
}

impl Cluster {
    /// A cluster with `nodes` nodes. The first ones are managers. Every node has the image `whoami`.
    pub fn up(what: &str, nodes: usize, managers: usize) -> Result<Self> {
        Self::swarm(what, nodes, managers, None, ClusterPermit::wait())
    }

    /// Like [`Cluster::up`], with a data disk of `size` bytes in each node.
    pub fn with_disks(what: &str, nodes: usize, managers: usize, size: u64) -> Result<Self> {
        Self::swarm(what, nodes, managers, Some(size), ClusterPermit::wait())
    }

    /// A swarm of managers without images, each with a data disk of `size` bytes.
    pub fn on_file_system(what: &str, managers: usize, file_system: FileSystem, size: u64) -> Result<Self> {
        let plan = Plan { disk: Some(size), file_system, ..Plan::new(lab_name(what), managers, managers) };
        Self::build(plan, ClusterPermit::wait())
    }

    /// Another cluster at the same time.
    pub fn another(&self, what: &str, nodes: usize, managers: usize) -> Result<Self> {
        Self::swarm(what, nodes, managers, None, Rc::clone(&self.permit))
    }

    /// A lab that is only built up to a stage, without images.
    pub fn staged(what: &str, nodes: usize, managers: usize, stage: Stage) -> Result<Self> {
        Self::build(Plan { stage, ..Plan::new(lab_name(what), nodes, managers) }, ClusterPermit::wait())
    }

    /// Like [`Cluster::up`], with virtual machines as nodes.
    pub fn of_virtual_machines(what: &str, nodes: usize, managers: usize) -> Result<Self> {
        let plan = Plan { virtual_machines: true, ..Plan::new(lab_name(what), nodes, managers) };
        Self::build(plan, ClusterPermit::wait())
    }

    /// A swarm without images, with some nodes behind 1:1 NAT.
    pub fn behind_nat(what: &str, nodes: usize, managers: usize, behind_nat: &[&str]) -> Result<Self> {
        let behind_nat = behind_nat.iter().map(ToString::to_string).collect();
        Self::planned(Plan { behind_nat, ..Plan::new(lab_name(what), nodes, managers) })
    }

    /// Any lab, without images. [`lab_name`] gives the plan its name.
    pub fn planned(plan: Plan) -> Result<Self> {
        Self::build(plan, ClusterPermit::wait())
    }

    fn build(plan: Plan, permit: Rc<ClusterPermit>) -> Result<Self> {
        match Lab::up(&plan, &artifact("skep")?, &mut |_| {}) {
            Ok(lab) => Ok(Self { lab, name: plan.name, permit }),
            Err(error) => {
                if let Ok(lab) = Lab::open(&plan.name) {
                    show_logs(&lab);
                }
                Lab::down(&plan.name).ok();
                Err(error)
            }
        }
    }

    fn swarm(what: &str, nodes: usize, managers: usize, disk: Option<u64>, permit: Rc<ClusterPermit>) -> Result<Self> {
        let plan = Plan { disk, ..Plan::new(lab_name(what), nodes, managers) };
        let cluster = Self::build(plan, permit)?;
        let image = artifact("whoami.tar")?;
        for node in cluster.lab.nodes() {
            cluster.lab.skep_ok(&node, &["image", "load", "--input", &image.to_string_lossy()])?;
        }
        Ok(cluster)
    }

    /// Runs `skep upgrade` on the first node. It has deadlines of its own, which are longer than those of other
    /// commands.
    pub fn upgrade(&self, to: &Path, more: &[&str]) -> Result<String> {
        let mut command = self.lab.exec("n1", "skep")?;
        let output = command.arg("upgrade").arg("--to").arg(to).args(more).output()?;
        let [said, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
        if output.status.success() { Ok(said) } else { bail!("{said}{errors}") }
    }

    /// Runs `skep` on a node. Fails if the command does.
    pub fn skep(&self, node: &str, args: &[&str]) -> Result<String> {
        self.lab.skep_ok(node, args)
    }

    /// Loads the image `busybox`, which has a shell, on a node.
    pub fn load_shell(&self, node: &str) -> Result<()> {
        let archive = shell_archive()?;
        self.skep(node, &["image", "import", &archive.path().to_string_lossy(), "busybox"]).map(drop)
    }

    /// Creates the service `web`, which publishes port 8080 and is on the overlay network `net`.
    pub fn web(&self, replicas: usize) -> Result<()> {
        self.skep("n1", &["network", "create", "--driver", "overlay", "net"])?;
        let replicas_text = replicas.to_string();
        self.skep(
            "n1",
            &[
                "service",
                "create",
                "--detach",
                "--name",
                "web",
                "--replicas",
                &replicas_text,
                "--publish",
                "8080:80",
                "--network",
                "net",
                "--restart-delay",
                "100ms",
                "whoami",
            ],
        )?;
        self.wait_for_tasks("n1", "web", replicas).map(|_| ())
    }

    /// Waits until a service has exactly this many running tasks. Returns the node of each task id.
    pub fn wait_for_tasks(&self, asked: &str, service: &str, tasks: usize) -> Result<BTreeMap<String, String>> {
        let shown = eventually(&format!("{tasks} running tasks of {service}"), || {
            let all = self.tasks(asked, service)?;
            let running: BTreeMap<String, String> = all
                .iter()
                .filter(|task| task.state.starts_with("Running"))
                .map(|task| (task.id.clone(), task.node.clone()))
                .collect();
            if running.len() == tasks && all.len() == tasks {
                return Ok(running);
            }
            bail!("{all:?}")
        });
        shown.with_context(|| self.skep(asked, &["service", "ps", "--no-trunc", service]).unwrap_or_default())
    }

    /// The tasks of a service whose desired state is "running".
    pub fn tasks(&self, asked: &str, service: &str) -> Result<Vec<Task>> {
        let format = "{{.ID}}|{{.Node}}|{{.CurrentState}}";
        let list = self.skep(
            asked,
            &["service", "ps", "--no-trunc", "--filter", "desired-state=running", "--format", format, service],
        )?;
        Ok(list
            .lines()
            .filter_map(|line| {
                let mut fields = line.split('|').map(str::to_owned);
                Some(Task { id: fields.next()?, node: fields.next()?, state: fields.next()? })
            })
            .collect())
    }

    /// The address of the published port on a node.
    pub fn published_address(&self, node: &str) -> Result<SocketAddr> {
        Ok(format!("{}:8080", self.lab.address(node)?).parse()?)
    }

    /// Waits until requests from outside through every node reach all tasks.
    pub fn wait_until_reachable(&self, tasks: usize) -> Result<()> {
        for node in self.lab.nodes() {
            let address = self.published_address(&node)?;
            eventually(&format!("{tasks} tasks answering through {node}"), || {
                let mut seen = std::collections::BTreeSet::new();
                for _ in 0..tasks * 4 {
                    seen.insert(self.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT)?.hostname);
                }
                if seen.len() == tasks { Ok(()) } else { bail!("only {seen:?}") }
            })?;
        }
        Ok(())
    }

    /// The name of the leader, according to the node `asked`.
    pub fn leader(&self, asked: &str) -> Result<String> {
        let list = self.skep(asked, &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
        let leader = list.lines().find_map(|line| line.strip_suffix(" Leader"));
        leader.map(|leader| leader.trim().to_owned()).with_context(|| format!("no leader in {list:?}"))
    }

    /// Fails unless the swarm has exactly this many nodes.
    pub fn assert_node_count(&self, asked: &str, nodes: usize) -> Result<()> {
        let list = self.skep(asked, &["node", "ls", "--quiet"])?;
        if list.lines().count() == nodes { Ok(()) } else { bail!("{nodes} nodes wanted: {list:?}") }
    }

    /// The name of its lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Removes the cluster. Fails if something is left of it.
    pub fn down(self) -> Result<()> {
        let name = self.name.clone();
        drop(self);
        let left = leftovers(&name);
        if left.is_empty() { Ok(()) } else { bail!("left behind: {left:?}") }
    }
}

impl Drop for Cluster {
    #[expect(clippy::print_stderr, reason = "drop can't return the error")]
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("SKEP_TEST_LOGS").is_some() {
            show_logs(&self.lab);
        }
        if let Err(error) = Lab::down(&self.name) {
            eprintln!("lab {} could not be taken down: {error:#}", self.name);
        }
    }
}

/// Prints the end of each daemon's log.
#[expect(clippy::print_stderr, reason = "a failed test shows what the daemons said")]
fn show_logs(lab: &Lab) {
    for node in lab.nodes() {
        let log = std::fs::read_to_string(lab.log(&node)).unwrap_or_default();
        let last: Vec<&str> = log.lines().rev().take(40).collect();
        eprintln!("--- {node}:\n{}", last.into_iter().rev().collect::<Vec<_>>().join("\n"));
    }
}

/// An archive with busybox and links for all its programs.
pub fn shell_archive() -> Result<tempfile::NamedTempFile> {
    let path = std::env::var_os("PATH").context("no PATH")?;
    let program = std::env::split_paths(&path).map(|dir| dir.join("busybox")).find(|program| program.exists());
    let program = program.context("busybox is not installed; run: make setup-test")?;
    let root = tempfile::tempdir()?;
    std::fs::create_dir(root.path().join("bin"))?;
    std::fs::copy(&program, root.path().join("bin/busybox"))?;
    let listed = Command::new(&program).arg("--list").output()?;
    for name in String::from_utf8_lossy(&listed.stdout).lines().filter(|name| *name != "busybox") {
        std::os::unix::fs::symlink("busybox", root.path().join("bin").join(name))?;
    }
    let archive = tempfile::NamedTempFile::new()?;
    let packed =
        Command::new(program).args(["tar", "cf"]).arg(archive.path()).arg("-C").arg(root.path()).arg("bin").status();
    if packed?.success() { Ok(archive) } else { bail!("the image could not be packed") }
}

/// A task, as `service ps` lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// Id of the task.
    pub id: String,
    /// Host name of its node; empty before the task is assigned.
    pub node: String,
    /// State and its age.
    pub state: String,
}

/// Runs the `docker` command with a node. Returns its output. `config`: its configuration directory, with logins.
pub fn docker(lab: &Lab, node: &str, config: Option<&Path>, args: &[&str]) -> Result<String> {
    let mut command = Command::new("timeout");
    command.args(["90", "docker"]).args(args).env_remove("DOCKER_CONTEXT").stdin(Stdio::null());
    command.env("DOCKER_HOST", format!("unix://{}", lab.socket(node).display()));
    command.envs(config.map(|config| ("DOCKER_CONFIG", config)));
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() {
        return Ok(text);
    }
    bail!("docker {}: {text}{}", args.join(" "), String::from_utf8_lossy(&output.stderr))
}

/// The path of the tested `skep` or `whoami.tar`: that of this build, or the one in the directory `SKEP_TESTED`,
/// relative to the checkout.
pub fn artifact(name: &str) -> Result<PathBuf> {
    let directory = match std::env::var_os("SKEP_TESTED") {
        Some(directory) => checkout().join(directory),
        None => {
            let own = std::env::current_exe()?;
            // Cargo keeps test binaries in subdirectories, whose layout changes between its versions.
            let profile = own.ancestors().skip(1).find(|above| above.join(name).is_file());
            profile.with_context(|| format!("{name} is not built; run: make compile-tests"))?.to_owned()
        }
    };
    built(&directory.join(name), "make compile-tests")
}

/// The path of the release build of `skep` or `whoami.tar`.
pub fn released(name: &str) -> Result<PathBuf> {
    built(&checkout().join("target").join(name), "make dist")
}

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn built(path: &Path, by: &str) -> Result<PathBuf> {
    path.canonicalize().with_context(|| format!("{} is not built; run: {by}", path.display()))
}

/// Repeats `attempt` until it succeeds. After the deadline, returns the last error.
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() <= DEADLINE => {
                std::thread::sleep((begun.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
            }
            result => return result.with_context(|| format!("{what}: not within {DEADLINE:?}")),
        }
    }
}

/// Like [`eventually`], with the given time limit and interval between attempts.
pub fn retry<T>(limit: Duration, interval: Duration, what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    skep_lab::poll(limit, interval, attempt).with_context(|| format!("{what}: not within {limit:?}"))
}

/// Continuous requests in the background.
pub struct Load {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
    workers: Vec<std::thread::JoinHandle<Vec<String>>>,
}

impl Load {
    /// Starts a stream of requests from outside to each address.
    pub fn start(lab: &Lab, addresses: &[SocketAddr]) -> Self {
        let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let workers = addresses
            .iter()
            .map(|address| {
                let (lab, address) = (lab.clone(), *address);
                let (stop, sent) = (Arc::clone(&stop), Arc::clone(&sent));
                std::thread::spawn(move || {
                    let mut failed = Vec::new();
                    while !stop.load(Ordering::Relaxed) && failed.len() < 20 {
                        sent.fetch_add(1, Ordering::Relaxed);
                        if let Err(error) = lab.get(OUTSIDE, address, REQUEST_TIMEOUT) {
                            failed.push(format!("{address}: {error:#}"));
                        }
                    }
                    failed
                })
            })
            .collect();
        Self { stop, sent, workers }
    }

    /// The number of requests that were sent.
    pub fn sent(&self) -> usize {
        self.sent.load(Ordering::Relaxed)
    }

    /// Waits until `requests` more requests were sent.
    pub fn more(&self, requests: usize) -> Result<()> {
        let goal = self.sent() + requests;
        eventually("requests", || if self.sent() >= goal { Ok(()) } else { bail!("{} sent", self.sent()) })
    }

    /// Stops the requests. Returns how many were sent, and the errors.
    pub fn stop(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let failed = self.workers.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect();
        (self.sent.load(Ordering::Relaxed), failed)
    }
}

/// The directory of a client program for tests; `None` if it is not installed.
#[expect(clippy::print_stdout, reason = "tells what a test leaves out")]
pub fn client(name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    let found = own.ancestors().map(|above| above.join("test-clients").join(name)).find(|place| place.exists());
    if found.is_none() {
        println!("UNTESTED: {name} is not in test-clients of the build directory: `make setup-test` installs it");
    }
    found
}

/// Whether the kernel has btrfs. If not, the calling test is reported as `UNTESTED`.
#[expect(clippy::print_stderr, reason = "`make test` collects these lines")]
pub fn has_btrfs() -> Result<bool> {
    let has_module =
        || std::process::Command::new("modprobe").args(["-n", "btrfs"]).status().is_ok_and(|status| status.success());
    if !std::fs::exists("/sys/fs/btrfs")? && !has_module() {
        eprintln!("UNTESTED: btrfs, which standby copies need");
        return Ok(false);
    }
    Ok(true)
}

/// Says for a benchmark which version was measured, and on which machine.
pub fn origin_of_results() -> Result<String> {
    let mut git = Command::new("git");
    let commit = git.args(["-C", env!("CARGO_MANIFEST_DIR"), "log", "-1", "--format=%h of %cs"]).output()?.stdout;
    let (cpus, kernel) =
        (std::fs::read_to_string("/proc/cpuinfo")?, std::fs::read_to_string("/proc/sys/kernel/osrelease")?);
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    Ok(format!(
        "Measured with commit {}, on {} cores ({}) with Linux {}",
        String::from_utf8(commit)?.trim(),
        std::thread::available_parallelism()?,
        model.map_or(std::env::consts::ARCH, |(_, model)| model),
        kernel.split('-').next().unwrap_or_default().trim()
    ))
}

/// Sends `GET path` to the Engine API. Returns the JSON of the response.
pub fn api(socket: &Path, path: &str) -> Result<serde_json::Value> {
    let (_, body) = request(UnixStream::connect(socket)?, "GET", path, None, API_TIMEOUT)?;
    Ok(body)
}

/// Sends a request to the Engine API. Returns status and JSON of the response. After an error, the request may have
/// been executed.
pub fn request(
    mut stream: UnixStream,
    method: &str,
    path: &str,
    body: Option<&serde_json::Value>,
    within: Duration,
) -> Result<(u16, serde_json::Value)> {
    stream.set_read_timeout(Some(within))?;
    stream.set_write_timeout(Some(within))?;
    let body = body.map(ToString::to_string).unwrap_or_default();
    // With HTTP 1.0, the response ends with the connection.
    let head = format!("{method} {path} HTTP/1.0\r\nHost: skep\r\nContent-Type: application/json");
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    let status =
        head.split_whitespace().nth(1).and_then(|status| status.parse().ok()).with_context(|| format!("{head:?}"))?;
    if body.is_empty() {
        return Ok((status, serde_json::Value::Null));
    }
    Ok((status, serde_json::from_str(body).with_context(|| format!("{path}: {body}"))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_test_at_a_time_has_the_permit_and_a_failed_test_releases_it() {
        let permit = ClusterPermit::wait();
        assert!(CLUSTERS.is_locked());
        let shared = Rc::clone(&permit);
        drop(permit);
        assert!(CLUSTERS.is_locked(), "a cluster of it still stands");
        drop(shared);
        let failed = std::thread::spawn(|| {
            let _permit = ClusterPermit::wait();
            std::panic::resume_unwind(Box::new("as a failed test does"));
        });
        assert!(failed.join().is_err());
        let _next = ClusterPermit::wait();
    }
}
