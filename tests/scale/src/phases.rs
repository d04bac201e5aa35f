//! The phases of a run. Each ends when the agents and the managers agree on the result.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use skep_lab::Lab;
use skep_tests::retry;

use crate::Size;
use crate::agent::{Order, Traffic};
use crate::fleet::Fleet;
use crate::managers::Managers;

const TIMEOUT: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The tasks of a service, and of the one that is updated.
const REPLICAS: u64 = 1000;
const UPDATED_REPLICAS: u64 = 10_000;
/// The tasks of a service that no node can take.
const WAITING_REPLICAS: u64 = 100;

/// The figures of one phase.
#[derive(Debug, Serialize)]
pub(crate) struct PhaseFigures {
    phase: String,
    seconds: f64,
    /// Of the manager that leads at the end.
    leader_cpu_seconds: f64,
    /// The resident peak of the largest manager.
    megabytes: f64,
    /// Between agents and managers, in both directions.
    messages: u64,
    message_megabytes: f64,
    new_sessions: u64,
    elections: usize,
    nodes_declared_down: usize,
}

struct Simulation<'a> {
    managers: Managers<'a>,
    fleet: Fleet<'a>,
    figures: Vec<PhaseFigures>,
}

/// Runs all phases, and prints a row of a table after each.
pub(crate) fn run(lab: &Lab, size: &Size) -> Result<Vec<PhaseFigures>> {
    for node in lab.nodes() {
        lab.skep_ok(&node, &["node", "update", "--availability", "drain", &node])?;
    }
    let mut run = Simulation { managers: Managers(lab), fleet: Fleet::new(lab)?, figures: Vec::new() };
    println!(
        "| phase | s | leader's CPU (s) | largest manager (MB) | messages | their MB | new sessions | elections | nodes down |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    let (nodes, lost) = (u64::from(size.nodes), size.nodes.div_ceil(100));
    run.phase(&format!("{nodes} nodes join"), |run| {
        run.fleet.start(size.nodes)?;
        run.until("sessions", |traffic| traffic.open_sessions == nodes)
    })?;
    run.idle("without tasks")?;
    if size.waiting > 0 {
        run.phase(&format!("{} tasks that no node can take", size.waiting), |run| run.create_waiting(size.waiting))?;
        run.idle("with them")?;
    }
    let updated = UPDATED_REPLICAS.min(size.tasks / 10);
    run.phase(&format!("{} tasks placed and running", size.tasks), |run| {
        run.create(&spec("updated", updated, "1"))?;
        for first in (updated..size.tasks).step_by(REPLICAS as usize) {
            run.create(&spec(&format!("service{first}"), REPLICAS.min(size.tasks - first), "1"))?;
        }
        run.until_running(size.tasks)
    })?;
    run.idle("with them")?;
    run.phase("list of services", |run| run.managers.download("/services?status=1").map(drop))?;
    run.phase("list of tasks", |run| run.managers.download("/tasks").map(drop))?;
    run.phase("all lists in a loop", |run| {
        let begun = Instant::now();
        let mut paths = ["/nodes", "/services?status=1", "/conditions", "/metrics", "/tasks"].into_iter().cycle();
        paths
            .by_ref()
            .take_while(|_| begun.elapsed() < IDLE_TIME)
            .try_for_each(|path| run.managers.download(path).map(drop))
    })?;
    run.phase(&format!("{lost} nodes lost, until their tasks run elsewhere"), |run| {
        run.fleet.lose(lost)?;
        run.until_running(size.tasks)
    })?;
    run.phase("all nodes reconnect at once", |run| {
        let (before, left) = (run.fleet.send(&Order::Reconnect)?.sessions, nodes - u64::from(lost));
        run.until("sessions", |traffic| traffic.open_sessions == left && traffic.sessions >= before + left / 2)
    })?;
    run.phase(&format!("{updated} tasks updated, a tenth at a time"), |run| run.update(updated, "2", false))?;
    run.phase("the same, and the leader killed in the middle", |run| run.update(updated, "3", true))?;
    run.until_running(size.tasks)?;
    Ok(run.figures)
}

/// The image has a digest, so that no registry is asked.
fn spec(name: &str, replicas: u64, version: &str) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": format!("application@sha256:{:064}", 0), "Env": [format!("VERSION={version}")]}},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "UpdateConfig": {"Parallelism": replicas.div_ceil(10), "Monitor": 1_000_000},
    })
}

impl Simulation<'_> {
    fn phase(&mut self, name: &str, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let managers = self.managers;
        managers.reset_peaks();
        let (traffic, elections, down) = (self.fleet.send(&Order::Count)?, managers.elections(), managers.nodes_down());
        let (before, begun) = (managers.usage(), Instant::now());
        work(self).with_context(|| name.to_owned())?;
        let (seconds, after) = (begun.elapsed().as_secs_f64(), managers.usage());
        let (leader, now) = (managers.leader()?, self.fleet.send(&Order::Count)?);
        let cpu = after.get(&leader).zip(before.get(&leader)).context("the leader has ended")?;
        let it = PhaseFigures {
            phase: name.to_owned(),
            seconds,
            leader_cpu_seconds: cpu.0.cpu_seconds - cpu.1.cpu_seconds,
            megabytes: after.values().map(|usage| usage.peak_megabytes).fold(0.0, f64::max),
            messages: now.messages - traffic.messages,
            message_megabytes: (now.bytes - traffic.bytes) as f64 / 1e6,
            new_sessions: now.sessions - traffic.sessions,
            elections: managers.elections() - elections,
            nodes_declared_down: managers.nodes_down() - down,
        };
        println!(
            "| {name} | {seconds:.2} | {:.2} | {:.0} | {} | {:.1} | {} | {} | {} |",
            it.leader_cpu_seconds,
            it.megabytes,
            it.messages,
            it.message_megabytes,
            it.new_sessions,
            it.elections,
            it.nodes_declared_down
        );
        self.figures.push(it);
        Ok(())
    }

    /// Measures the managers for a fixed time. The sleeps are the measurement, and wait for no condition.
    fn idle(&mut self, how: &str) -> Result<()> {
        // The last acknowledgements follow with the next heartbeats.
        std::thread::sleep(IDLE_TIME / 4);
        self.phase(&format!("idle {how}"), |_| {
            std::thread::sleep(IDLE_TIME);
            Ok(())
        })
    }

    fn until(&mut self, what: &str, is_done: impl Fn(Traffic) -> bool) -> Result<()> {
        retry(TIMEOUT, POLL_INTERVAL, what, || {
            let traffic = self.fleet.send(&Order::Count)?;
            ensure!(is_done(traffic), "{traffic:?}");
            Ok(())
        })
    }

    fn until_running(&mut self, tasks: u64) -> Result<()> {
        self.until("tasks on agents", |traffic| traffic.running >= tasks)?;
        retry(TIMEOUT, POLL_INTERVAL, "reported tasks", || {
            let running = self.managers.running_tasks()?;
            ensure!(running == tasks, "{running} run");
            Ok(())
        })
    }

    fn create(&self, spec: &Value) -> Result<()> {
        self.managers.call("POST", "/services/create", Some(spec)).map(drop)
    }

    fn create_waiting(&self, tasks: u64) -> Result<()> {
        let mut last = String::new();
        for first in (0..tasks).step_by(WAITING_REPLICAS as usize) {
            last = format!("waiting{first}");
            let mut spec = spec(&last, WAITING_REPLICAS, "1");
            spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.labels.missing==1"]});
            self.create(&spec)?;
        }
        retry(TIMEOUT, POLL_INTERVAL, "the last tasks", || {
            let listed = self.managers.list(&format!(r#"/tasks?filters=%7B%22service%22:%5B%22{last}%22%5D%7D"#))?;
            ensure!(listed.len() as u64 == WAITING_REPLICAS, "{} exist", listed.len());
            Ok(())
        })
    }

    fn update(&mut self, replicas: u64, version: &str, kills_leader: bool) -> Result<()> {
        let managers = self.managers;
        let service = || managers.call("GET", "/services/updated", None);
        let (starts, index) = (self.fleet.send(&Order::Count)?.starts, service()?["Version"]["Index"].clone());
        managers.call(
            "POST",
            &format!("/services/updated/update?version={index}"),
            Some(&spec("updated", replicas, version)),
        )?;
        if kills_leader {
            self.until("half of the update", |traffic| traffic.starts >= starts + replicas / 2)?;
            managers.0.kill_daemon(&managers.leader()?)?;
        }
        self.until("new tasks", |traffic| traffic.starts >= starts + replicas)?;
        retry(TIMEOUT, POLL_INTERVAL, "the end of the update", || {
            let status = service()?["UpdateStatus"].clone();
            ensure!(status["State"] == "completed", "{status}");
            Ok(())
        })
    }
}
