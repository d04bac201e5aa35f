//! Compares Skep with Docker Swarm on the same machine: three nodes in namespaces on one virtual switch.
//!
//! `make bench` runs it in a separate mount namespace, and writes `docs/benchmarks.md`. `make bench-net` and
//! `make bench-images` run the parts about networks and images. It measures times, but has no limits for them.
//!
//! Each engine gets a new disk, and a tmpfs for its runtime files, so that the second one finds nothing of the first.
//! Both are observed with one request for the tasks every 20 ms. Their rounds alternate, so that a machine that becomes
//! slower affects both.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program that prints what it measures")]

mod images;
mod page;
mod router;
mod streams;
mod throughput;
mod volumes;

use std::fmt::Write as _;
use std::fs;
use std::io::{Read, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::json;
use skep_lab::{Lab, Plan, Stage};
use skep_tests::{released, request, retry, shell_archive};

/// The longest wait. Docker Swarm is known to need more than a minute for some steps.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The resolution of measured waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The data directory and the runtime directory of labs.
const DATA: &str = "/var/lib/skep-lab";
const RUN: &str = "/run/skep-lab";

const DOCUMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/benchmarks.md");
/// The heading of the manually written part of the document.
const KEPT: &str = "## Against the budgets";

/// The number of rounds for each engine.
const ROUNDS: usize = 5;

/// The number of containers in the test with many containers.
const MANY: usize = 300;
/// The number of parallel requests for them.
const PARALLEL_REQUESTS: usize = 4;

/// The measured values, in this order.
const ROWS: [&str; 7] = [
    "`docker run --rm` of a program that ends at once (s)",
    "`service create` of 30 tasks on an overlay network, until all run (s)",
    "scaled from 30 to 60, until all run (s)",
    "leader killed, until the next service is accepted (s)",
    "node killed, until its tasks run elsewhere (s)",
    "memory of the daemon(s) of one node, proportional (MB)",
    "memory of one container's supervisor, proportional (MB)",
];

/// The measured values with many containers, in this order.
const ROWS_OF_MANY: [&str; 4] = [
    "created and started (s)",
    "listed (s)",
    "memory of daemons and supervisors, proportional (MB)",
    "stopped and removed (s)",
];

/// One of the compared engines: how to run its commands and find its processes.
struct Contestant {
    lab: Lab,
    client: PathBuf,
    docker: bool,
    /// The id of node n1.
    first: String,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(done) = throughput::end(&arguments) {
        return done;
    }
    ensure!(
        fs::read_link("/proc/self/ns/mnt")?
            != fs::read_link(format!("/proc/{}/ns/mnt", std::os::unix::process::parent_id()))?,
        "start it with `make bench`: it mounts file systems, which belong into a mount namespace of their own"
    );
    match arguments.get(1).map(String::as_str) {
        None => compare()
            .and_then(|()| images::compare())
            .and_then(|()| streams::compare())
            .and_then(|()| volumes::measure())
            .and_then(|()| page::measure())
            .and_then(|()| router::compare_speed())
            .and_then(|()| router::compare_memory()),
        Some("router") => router::compare_speed(),
        Some("router-memory") => router::compare_memory(),
        Some("streams") => streams::compare(),
        Some("page") => page::measure(),
        Some("volumes") => volumes::measure(),
        Some("networks") => throughput::compare(),
        Some("images") => images::compare(),
        Some(other) => {
            bail!(
                "there is no part {other:?}; the parts are networks, images, streams, volumes, page, router and router-memory"
            )
        }
    }
}

/// Measures containers, services and failures, and writes the first part of the document.
fn compare() -> Result<()> {
    let (mut peer, mut ours) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        peer.push(on_stage("peer", true, 3, Contestant::measure).context("Docker Swarm")?);
        ours.push(on_stage("skep", false, 3, Contestant::measure).context("Skep")?);
    }
    let many_of_peer = on_stage("peer", true, 1, |contestant| contestant.many()).context("Docker")?;
    let many = on_stage("skep", false, 1, |contestant| contestant.many()).context("Skep")?;
    // Each leader is killed once it is known, and started again.
    let leaders = on_stage("leaders", false, 3, Contestant::leaders).context("leaders killed one after the other")?;
    let mut text = format!("{}{}\n", introduction()?, table(&ROWS, &ours, &peer)?);
    writeln!(text, "{MANY} containers with a network on one node, {PARALLEL_REQUESTS} requests at a time, once:\n")?;
    writeln!(text, "{}\n{}\n", table(&ROWS_OF_MANY, &[many], &[many_of_peer])?, in_a_row(&leaders))?;
    println!("{text}");
    // The manually written part below the table is kept.
    let written = fs::read_to_string(DOCUMENT)?;
    let kept = written.find(KEPT).map_or("", |at| &written[at..]);
    Ok(fs::write(DOCUMENT, format!("{text}\n{kept}"))?)
}

/// Prints `text`, and puts it below `heading` in the document.
fn replace_section(heading: &str, text: &str) -> Result<()> {
    println!("{text}");
    let document = fs::read_to_string(DOCUMENT)?;
    let (before, rest) = document.split_once(heading).with_context(|| format!("{DOCUMENT} lacks {heading}"))?;
    let after = rest.find("\n## ").map_or("", |at| &rest[at..]);
    Ok(fs::write(DOCUMENT, format!("{before}{heading}\n{text}{after}"))?)
}

fn introduction() -> Result<String> {
    let version = String::from_utf8(Command::new("/usr/bin/docker").arg("--version").output()?.stdout)?;
    let cores = std::thread::available_parallelism()?;
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "# Benchmarks\n\nMade by `make bench` in one run: {ROUNDS} rounds of the peer and of Skep in turns, each with three \
         managers in network namespaces on one machine ({cores} cores, kernel {}), data on a fresh ext4 and runtime files in \
         memory. Peer: {}. Medians, with minimum and maximum; the ratio is that of the medians.\n\n",
        kernel.trim(),
        version.trim()
    ))
}

/// A table row for each measured value. `ours` and `peer`: the values of each round.
fn table(rows: &[&str], ours: &[Vec<f64>], peer: &[Vec<f64>]) -> Result<String> {
    let mut text = "| what | Skep | Docker | ratio |\n|---|---|---|---|\n".to_owned();
    for (index, what) in rows.iter().enumerate() {
        let of = |rounds: &[Vec<f64>]| {
            let mut values: Vec<f64> = rounds.iter().map(|round| round[index]).collect();
            values.sort_by(f64::total_cmp);
            let (least, middle, most) = (values[0], values[values.len() / 2], values[values.len() - 1]);
            let range = if values.len() > 1 { format!(" ({least:.2} to {most:.2})") } else { String::new() };
            (middle, format!("{middle:.2}{range}"))
        };
        let ((ours, shown), (peer, shown_peer)) = (of(ours), of(peer));
        writeln!(text, "| {what} | {shown} | {shown_peer} | {:.1} |", peer / ours)?;
    }
    Ok(text)
}

/// Summarises the times after twenty killed leaders.
fn in_a_row(times: &[f64]) -> String {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (middle, worst) = (sorted[sorted.len() / 2], sorted[sorted.len() - 1]);
    format!(
        "Skep's daemon on the leader killed with `kill -9`, {} times in a row, each time until the next service is accepted \
         through another manager: median {middle:.2} s, worst {worst:.2} s.",
        times.len()
    )
}

/// Runs a test of an engine with new nodes and disks.
fn on_stage<T>(
    name: &str,
    docker: bool,
    nodes: usize,
    measure: impl FnOnce(&mut Contestant) -> Result<T>,
) -> Result<T> {
    let name = format!("bench-{name}");
    let _fresh = [Fresh::disk(4 << 30)?, Fresh::memory()?];
    let stage = if docker { Stage::Machines } else { Stage::Swarm };
    let lab = Lab::up(
        &Plan { name: name.clone(), nodes, managers: nodes, stage, disk: None, virtual_machines: false },
        &released("skep")?,
        &mut |_| {},
    )?;
    let client = if docker { PathBuf::from("/usr/bin/docker") } else { released("skep")? };
    let mut contestant = Contestant { lab, client, docker, first: String::new() };
    let measured = contestant.prepare().and_then(|()| measure(&mut contestant));
    Lab::down(&name)?;
    measured
}

impl Contestant {
    /// Starts Docker's daemons if needed, and loads the images.
    fn prepare(&mut self) -> Result<()> {
        if self.docker {
            self.start_peer()?;
        }
        let (image, shell) = (released("whoami.tar")?, shell_archive()?);
        for node in self.lab.nodes() {
            self.ok(&node, &["image", "load", "--input", &image.to_string_lossy()])?;
            self.ok(&node, &["image", "import", &shell.path().to_string_lossy(), "busybox"])?;
        }
        Ok(())
    }

    /// Starts many containers on one node.
    fn many(&mut self) -> Result<Vec<f64>> {
        let post = |method: &str, path: &str, body: Option<&serde_json::Value>| {
            let (status, answer) = request(UnixStream::connect(self.socket("n1"))?, method, path, body, WAIT_TIMEOUT)?;
            ensure!((200..300).contains(&status), "{method} {path}: {status} {answer}");
            Ok(answer)
        };
        let all = |work: &(dyn Fn(usize) -> Result<()> + Sync)| -> Result<f64> {
            let begun = Instant::now();
            std::thread::scope(|scope| {
                let part = |first: usize| move || (first..MANY).step_by(PARALLEL_REQUESTS).try_for_each(work);
                let parts: Vec<_> = (0..PARALLEL_REQUESTS).map(|first| scope.spawn(part(first))).collect();
                parts.into_iter().try_for_each(|part| part.join().map_err(|_| anyhow!("a thread panicked"))?)
            })?;
            Ok(begun.elapsed().as_secs_f64())
        };
        let started = all(&|index| {
            post("POST", &format!("/containers/create?name=c{index}"), Some(&json!({ "Image": "whoami" })))?;
            post("POST", &format!("/containers/c{index}/start"), None).map(drop)
        })?;
        let begun = Instant::now();
        let listed = post("GET", "/containers/json", None)?.as_array().map_or(0, Vec::len);
        let list = begun.elapsed().as_secs_f64();
        ensure!(listed == MANY, "{listed} run");
        let (daemons, supervisor) = self.memory("n1")?;
        let stopped = all(&|index| {
            post("POST", &format!("/containers/c{index}/stop"), None)?;
            post("DELETE", &format!("/containers/c{index}"), None).map(drop)
        })?;
        let rows = vec![started, list, daemons + supervisor * MANY as f64, stopped];
        eprintln!("{}: {MANY} containers {rows:.2?}", self.client.display());
        Ok(rows)
    }

    /// The median duration of containers that end immediately, in seconds.
    fn short_runs(&self) -> Result<f64> {
        let mut times = Vec::new();
        for _ in 0..11 {
            let begun = Instant::now();
            let mut run = Command::new("/usr/bin/docker");
            let host = format!("unix://{}", self.socket("n3").display());
            let output = run.args(["-H", &host, "run", "--rm", "busybox", "true"]).output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            times.push(begun.elapsed().as_secs_f64());
        }
        times.sort_by(f64::total_cmp);
        Ok(times[times.len() / 2])
    }

    fn measure(&mut self) -> Result<Vec<f64>> {
        let short = self.short_runs()?;
        let info = self.get("n1", "/info")?;
        self.first = info["Swarm"]["NodeID"].as_str().context("n1 has no identifier")?.to_owned();
        self.ok("n1", &["network", "create", "--driver", "overlay", "net"])?;
        let begun = Instant::now();
        self.ok(
            "n1",
            &[
                "service",
                "create",
                "--detach",
                "--no-resolve-image",
                "--name",
                "web",
                "--replicas",
                "30",
                "--network",
                "net",
                "whoami",
            ][..],
        )?;
        self.wait("n1", 30, false)?;
        let mut rows = vec![short, begun.elapsed().as_secs_f64()];
        eprintln!("{}: a container in {short:.3} s, 30 tasks in {:.2} s", self.client.display(), rows[1]);
        let (daemons, supervisor) = self.memory("n2")?;
        let begun = Instant::now();
        self.ok("n1", &["service", "scale", "--detach", "web=60"])?;
        self.wait("n1", 60, false)?;
        rows.push(begun.elapsed().as_secs_f64());
        eprintln!("{}: 60 tasks in {:.2} s", self.client.display(), rows[2]);
        rows.extend(self.losses()?);
        rows.extend([daemons, supervisor]);
        Ok(rows)
    }

    /// Kills the leader, and measures the time until another leader accepts changes and the node's tasks are replaced.
    fn losses(&self) -> Result<[f64; 2]> {
        let (first, second) = ("n1", "n2");
        let begun = Instant::now();
        self.lab.kill(first)?;
        self.accepted(second, "after")?;
        let leader = begun.elapsed().as_secs_f64();
        // This also killed a node, whose tasks must be replaced.
        self.wait(second, 60, true)?;
        let node = begun.elapsed().as_secs_f64();
        eprintln!("{}: leader {leader:.2} s, node {node:.2} s", self.client.display());
        Ok([leader, node])
    }

    /// Repeatedly kills the leader's daemon, and measures the time until the next write is accepted, in seconds.
    fn leaders(&mut self) -> Result<Vec<f64>> {
        let mut times = Vec::new();
        for round in 0..20 {
            let standing = |asked: &str| -> Result<Vec<(String, String)>> {
                let list = self.ok(asked, &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
                Ok(list.lines().filter_map(|l| l.split_once(' ')).map(|(n, s)| (n.into(), s.trim().into())).collect())
            };
            let mut leader = String::new();
            retry(WAIT_TIMEOUT, POLL_INTERVAL, "all managers in place", || {
                let all = standing(["n1", "n2", "n3"][round % 3])?;
                let known = all.iter().find(|(_, s)| s == "Leader").context("no leader")?;
                ensure!(all.iter().all(|(_, s)| s == "Leader" || s == "Reachable"), "{all:?}");
                leader.clone_from(&known.0);
                Ok(())
            })?;
            let other = self.lab.nodes().into_iter().find(|n| *n != leader).context("another manager")?;
            let begun = Instant::now();
            self.lab.kill_daemon(&leader)?;
            self.accepted(&other, &format!("round{round}x"))?;
            times.push(begun.elapsed().as_secs_f64());
            self.lab.restart(&leader)?;
        }
        eprintln!("leader killed, next write accepted (s): {times:.3?}");
        Ok(times)
    }

    /// Waits until a service is created. A failed request may have been executed; then the name is in use.
    fn accepted(&self, asked: &str, name: &str) -> Result<()> {
        let mut attempts = 0;
        retry(WAIT_TIMEOUT, POLL_INTERVAL, "a service accepted", || {
            attempts += 1;
            let name = format!("{name}{attempts}");
            let create = ["service", "create", "--detach", "--no-resolve-image", "--name", &name, "--replicas", "0"];
            self.ok(asked, &[&create[..], &["whoami"]].concat()).map(|_| ())
        })
    }

    /// Waits until `wanted` tasks of the service run. `dead`: ignores those on n1.
    fn wait(&self, asked: &str, wanted: usize, dead: bool) -> Result<()> {
        // {"service":["web"],"desired-state":["running"]}
        let path = "/tasks?filters=%7B%22service%22%3A%5B%22web%22%5D%2C%22desired-state%22%3A%5B%22running%22%5D%7D";
        retry(WAIT_TIMEOUT, POLL_INTERVAL, &format!("{wanted} running tasks"), || {
            let tasks = self.get(asked, path)?;
            let counts = |task: &&serde_json::Value| {
                task["Status"]["State"] == "running" && !(dead && task["NodeID"] == self.first.as_str())
            };
            let running = tasks.as_array().context("no list of tasks")?.iter().filter(counts).count();
            if running == wanted { Ok(()) } else { bail!("{running} running") }
        })
    }

    /// Sends a request to the Engine API of a node.
    fn get(&self, node: &str, path: &str) -> Result<serde_json::Value> {
        let mut stream = UnixStream::connect(self.socket(node))?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        // With HTTP 1.0, the response ends with the connection.
        write!(stream, "GET /v1.41{path} HTTP/1.0\r\nHost: bench\r\n\r\n")?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer)?;
        let body = answer.windows(4).position(|window| window == b"\r\n\r\n").context("no answer")?;
        ensure!(answer.starts_with(b"HTTP/1.0 200") || answer.starts_with(b"HTTP/1.1 200"), "{path} was refused");
        Ok(serde_json::from_slice(&answer[body + 4..])?)
    }

    fn socket(&self, node: &str) -> PathBuf {
        if self.docker { self.lab.socket(node).with_file_name("docker.sock") } else { self.lab.socket(node) }
    }

    fn ok(&self, node: &str, args: &[&str]) -> Result<String> {
        // Only Docker's client knows the flag; Skep always resolves images on the node.
        let args = args.iter().filter(|a| self.docker || **a != "--no-resolve-image");
        let host = format!("unix://{}", self.socket(node).display());
        let output = Command::new("timeout").arg("30").arg(&self.client).arg("-H").arg(host).args(args).output()?;
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout)?);
        }
        bail!("{}", String::from_utf8_lossy(&output.stderr))
    }

    /// Starts three Docker daemons on the lab's nodes, and creates a swarm.
    fn start_peer(&self) -> Result<()> {
        for node in self.lab.nodes() {
            let socket = self.socket(&node);
            let dir = socket.with_file_name("docker");
            let data = PathBuf::from("/var/lib/skep-lab/bench-peer").join(&node);
            fs::create_dir_all(&dir)?;
            let log = fs::File::create(dir.join("log"))?;
            // Ignores the configuration of this machine.
            let config = dir.join("config.json");
            fs::write(&config, "{}")?;
            self.lab
                .exec(&node, "dockerd")?
                .arg("--data-root")
                .arg(data)
                .arg("--exec-root")
                .arg(dir.join("exec"))
                .arg("--pidfile")
                .arg(dir.join("pid"))
                .arg("--config-file")
                .arg(&config)
                .arg("--cgroup-parent")
                .arg(format!("/skep-lab-bench-peer/{node}"))
                .arg("-H")
                .arg(format!("unix://{}", socket.display()))
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn()?;
        }
        for node in self.lab.nodes() {
            retry(WAIT_TIMEOUT, POLL_INTERVAL, "the peer's daemon", || self.ok(&node, &["version"]).map(|_| ()))?;
        }
        let address = self.lab.address("n1")?;
        self.ok("n1", &["swarm", "init", "--advertise-addr", &address])?;
        let token = self.ok("n1", &["swarm", "join-token", "-q", "manager"])?;
        for node in self.lab.nodes().iter().skip(1) {
            let own = self.lab.address(node)?;
            self.ok(
                node,
                &["swarm", "join", "--advertise-addr", &own, "--token", token.trim(), &format!("{address}:2377")],
            )?;
        }
        Ok(())
    }

    /// The proportional memory of a node's daemons, and of one shim.
    fn memory(&self, node: &str) -> Result<(f64, f64)> {
        let space = fs::read_link(format!("/proc/{}/ns/pid", self.lab.init(node)?.pid))?;
        let (mut daemons, mut supervisors) = (0.0, Vec::new());
        for entry in fs::read_dir("/proc")?.flatten() {
            let path = entry.path();
            if fs::read_link(path.join("ns/pid")).ok().as_ref() != Some(&space) {
                continue;
            }
            let command = fs::read_to_string(path.join("cmdline")).unwrap_or_default().replace('\0', " ");
            let Some(bytes) = pss(&path) else { continue };
            // The zygote exists once per node, so it counts as part of the daemon.
            if command.contains("shim") && !command.contains("zygote") {
                supervisors.push(bytes);
            } else if ["dockerd", "containerd", "skep daemon", "zygote"].iter().any(|w| command.contains(w)) {
                daemons += bytes;
            }
        }
        let count = supervisors.len().max(1) as f64;
        Ok((daemons / 1e6, supervisors.iter().sum::<f64>() / count / 1e6))
    }
}

/// A new file system for one engine. Removed when it is dropped.
struct Fresh {
    at: &'static str,
}

impl Fresh {
    /// An ext4 file system with a journal.
    fn disk(bytes: u64) -> Result<Self> {
        let file = std::env::temp_dir().join(format!("skep-bench-{}.img", std::process::id()));
        fs::File::create(&file)?.set_len(bytes)?;
        let name = file.to_string_lossy().into_owned();
        let made = command(&["mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0", &name])
            .and_then(|()| fs::create_dir_all(DATA).map_err(Into::into))
            .and_then(|()| command(&["mount", "-o", "loop", &name, DATA]));
        // The mount keeps the file in use.
        fs::remove_file(&file)?;
        made.map(|()| Fresh { at: DATA })
    }

    fn memory() -> Result<Self> {
        fs::create_dir_all(RUN)?;
        command(&["mount", "-t", "tmpfs", "tmpfs", RUN])?;
        Ok(Fresh { at: RUN })
    }
}

impl Drop for Fresh {
    fn drop(&mut self) {
        if let Err(error) = command(&["umount", "--lazy", self.at]) {
            eprintln!("{error}");
        }
    }
}

fn command(words: &[&str]) -> Result<()> {
    let output = Command::new(words[0]).args(&words[1..]).output().context(words[0].to_owned())?;
    ensure!(output.status.success(), "{}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The proportional set size of a process in bytes.
fn pss(process: &std::path::Path) -> Option<f64> {
    let rollup = fs::read_to_string(process.join("smaps_rollup")).ok()?;
    let line = rollup.lines().find_map(|l| l.strip_prefix("Pss:"))?;
    Some(line.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}
