//! Measures containers, services and failures. Each engine is observed with one request for the tasks every 20 ms.

use std::fs;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::json;
use skep_tests::cost::Cost;
use skep_tests::{request, retry};

use crate::report::{Comparison, Summary, publish};
use crate::stage::{Contestant, Engine, command, in_turns, on_stage};
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

/// The number of rounds for each engine.
const ROUNDS: usize = 3;

/// The number of containers in the test with many containers.
const MANY: usize = 300;
/// The number of parallel requests for them.
const PARALLEL_REQUESTS: usize = 4;

/// The measured values, in this order.
const ROWS: [&str; 12] = [
    "`docker run --rm` of a program that ends at once (ms)",
    "- with `--network none` (ms)",
    "- the same client, if an engine did nothing but `unshare` (ms)",
    "`service create` of 30 tasks on an overlay network, until all run (s)",
    "- the machine's CPU time (s)",
    "- of that in the kernel (s)",
    "scaled from 30 to 60, until all run (s)",
    "leader killed, until the next service is accepted (s)",
    "node killed, until its tasks run elsewhere (s)",
    "memory of the daemon(s) of one node, proportional (MB)",
    "memory of one container's supervisor, proportional (MB)",
    "- of that, what no other process shares (MB)",
];

/// The measured values with many containers, in this order.
const ROWS_OF_MANY: [&str; 4] = [
    "created and started (s)",
    "listed, median of 11 requests (ms)",
    "memory of daemons and supervisors, proportional (MB)",
    "stopped and removed (s)",
];

/// Three managers, and their failures.
pub(crate) fn compare() -> Result<()> {
    let comparison = in_turns(ROUNDS, 3, &ROWS, Contestant::measure)?;
    // Each leader is killed once it is known, and started again.
    let leaders = on_stage(Engine::Skep, 3, Contestant::leaders).context("leaders killed one after the other")?;
    let text = format!(
        "three managers in network namespaces, with data on a fresh ext4 and runtime files in memory. Medians of {ROUNDS} rounds in \
         turns, with minimum and maximum.\n\n{comparison}\n{}\n",
        in_a_row(&leaders)
    );
    publish("cluster", "Containers, services and failures", &text, &(comparison, leaders))
}

/// Many containers on one node.
pub(crate) fn compare_many() -> Result<()> {
    let comparison: Comparison = in_turns(1, 1, &ROWS_OF_MANY, |contestant| contestant.many())?;
    let text =
        format!("{MANY} containers with a network, {PARALLEL_REQUESTS} requests at a time, once.\n\n{comparison}");
    publish("many", "Many containers on one node", &text, &comparison)
}

/// Summarises the times after twenty killed leaders.
fn in_a_row(times: &[f64]) -> String {
    let Summary { median: middle, most: worst, .. } = Summary::of(times);
    format!(
        "Skep's daemon on the leader killed with `kill -9`, {} times in a row, each time until the next service is accepted \
         through another manager: median {middle:.2} s, worst {worst:.2} s.",
        times.len()
    )
}

impl Contestant {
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
        let listed = post("GET", "/containers/json", None)?.as_array().map_or(0, Vec::len);
        ensure!(listed == MANY, "{listed} run");
        let list = |_| {
            let begun = Instant::now();
            self.download("n1", "/containers/json").map(|_| begun.elapsed().as_secs_f64() * 1e3)
        };
        let list = Summary::of(&(0..11).map(list).collect::<Result<Vec<_>>>()?).median;
        let (daemons, supervisor) = self.memory("n1", "Pss:")?;
        let stopped = all(&|index| {
            post("POST", &format!("/containers/c{index}/stop"), None)?;
            post("DELETE", &format!("/containers/c{index}"), None).map(drop)
        })?;
        let rows = vec![started, list, daemons + supervisor * MANY as f64, stopped];
        eprintln!("{}: {MANY} containers {rows:.2?}", self.engine);
        Ok(rows)
    }

    /// The first three [`ROWS`], in turns.
    fn short_runs(&self) -> Result<Vec<f64>> {
        let directory = tempfile::tempdir()?;
        let (engine, floor) = (self.socket("n3"), directory.path().join("floor.sock"));
        crate::floor::serve(&floor)?;
        let mut rows = [(&engine, "default"), (&engine, "none"), (&floor, "none")].map(|row| (row, Vec::new()));
        for _ in 0..11 {
            for ((socket, network), times) in &mut rows {
                let (host, begun) = (format!("unix://{}", socket.display()), Instant::now());
                command(&["/usr/bin/docker", "-H", &host, "run", "--rm", "--network", network, "busybox", "true"])?;
                times.push(begun.elapsed().as_secs_f64() * 1e3);
            }
        }
        Ok(rows.iter().map(|(_, times)| Summary::of(times).median).collect())
    }

    fn measure(&mut self) -> Result<Vec<f64>> {
        let mut rows = self.short_runs()?;
        let info = self.get("n1", "/info")?;
        self.first = info["Swarm"]["NodeID"].as_str().context("n1 has no identifier")?.to_owned();
        self.ok("n1", &["network", "create", "--driver", "overlay", "net"])?;
        let create = "service create --detach --no-resolve-image --name web --replicas 30 --network net whoami";
        let (cost, ()) = Cost::of(|| {
            self.ok("n1", &create.split(' ').collect::<Vec<_>>())?;
            self.wait("n1", 30, false)
        })?;
        rows.extend([cost.elapsed, cost.cpu, cost.kernel]);
        eprintln!("{}: a container in {:.0} ms, 30 tasks in {:.2} s", self.engine, rows[0], cost.elapsed);
        let (daemons, supervisor) = self.memory("n2", "Pss:")?;
        let (_, private) = self.memory("n2", "Private_Dirty:")?;
        let begun = Instant::now();
        self.ok("n1", &["service", "scale", "--detach", "web=60"])?;
        self.wait("n1", 60, false)?;
        rows.push(begun.elapsed().as_secs_f64());
        eprintln!("{}: 60 tasks in {:.2?}", self.engine, begun.elapsed());
        rows.extend(self.losses()?);
        rows.extend([daemons, supervisor, private]);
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
        eprintln!("{}: leader {leader:.2} s, node {node:.2} s", self.engine);
        Ok([leader, node])
    }

    /// Repeatedly kills the leader's daemon, and measures the time until the next write is accepted, in seconds.
    fn leaders(&mut self) -> Result<Vec<f64>> {
        let mut times = Vec::new();
        for round in 0..20 {
            let manager_states = |asked: &str| -> Result<Vec<(String, String)>> {
                let list = self.ok(asked, &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
                Ok(list
                    .lines()
                    .filter_map(|line| line.split_once(' '))
                    .map(|(name, status)| (name.into(), status.trim().into()))
                    .collect())
            };
            let mut leader = String::new();
            retry(WAIT_TIMEOUT, POLL_INTERVAL, "all managers in place", || {
                let all = manager_states(["n1", "n2", "n3"][round % 3])?;
                let known = all.iter().find(|(_, status)| status == "Leader").context("no leader")?;
                ensure!(all.iter().all(|(_, status)| status == "Leader" || status == "Reachable"), "{all:?}");
                leader.clone_from(&known.0);
                Ok(())
            })?;
            let other = self.lab.nodes().into_iter().find(|node| *node != leader).context("another manager")?;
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

    /// The memory of a node's daemons, and of one shim, in MB. `field` is a line of `smaps_rollup`.
    fn memory(&self, node: &str, field: &str) -> Result<(f64, f64)> {
        let space = fs::read_link(format!("/proc/{}/ns/pid", self.lab.init(node)?.pid))?;
        let (mut daemons, mut supervisors) = (0.0, Vec::new());
        for entry in fs::read_dir("/proc")?.flatten() {
            let path = entry.path();
            if fs::read_link(path.join("ns/pid")).ok().as_ref() != Some(&space) {
                continue;
            }
            let command = fs::read_to_string(path.join("cmdline")).unwrap_or_default().replace('\0', " ");
            let Some(bytes) = memory_of(&path, field) else { continue };
            // The zygote exists once per node, so it counts as part of the daemon.
            if command.contains("shim") && !command.contains("zygote") {
                supervisors.push(bytes);
            } else if ["dockerd", "containerd", "skep daemon", "zygote"].iter().any(|word| command.contains(word)) {
                daemons += bytes;
            }
        }
        let count = supervisors.len().max(1) as f64;
        Ok((daemons / 1e6, supervisors.iter().sum::<f64>() / count / 1e6))
    }
}

/// The memory of a process in bytes.
fn memory_of(process: &std::path::Path, field: &str) -> Option<f64> {
    let rollup = fs::read_to_string(process.join("smaps_rollup")).ok()?;
    let line = rollup.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}
