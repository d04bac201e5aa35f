//! The phases of a run. Each ends when the agents and the managers agree on the result.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use skep_lab::Lab;
use skep_tests::cost::Cost;
use skep_tests::retry;

use crate::agent::{Order, Traffic};
use crate::fleet::Fleet;
use crate::managers::Managers;
use crate::{Results, Size};

const TIMEOUT: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_TIME: Duration = Duration::from_secs(20);
const SERVICE_LISTS: usize = 100;
/// They create the services at the same time.
const CLIENTS: usize = 32;
/// The tasks of a service, and of the one that is updated.
const REPLICAS: u64 = 1000;
const UPDATED_REPLICAS: u64 = 10_000;
/// The tasks of a service that no node can take.
const WAITING_REPLICAS: u64 = 100;

/// The results of one phase.
#[derive(Debug, Serialize)]
pub(crate) struct PhaseResults {
    /// The same for all sizes.
    id: &'static str,
    seconds: f64,
    /// Of the manager that leads at the end.
    leader_cpu_seconds: f64,
    /// Of the busiest other manager. It applies the same log and serves half of the nodes, but makes no plans.
    follower_cpu_seconds: f64,
    /// Of all managers, the agents and the kernel.
    machine_cpu_seconds: f64,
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
    results: Vec<PhaseResults>,
    table: String,
}

/// Runs all phases, and prints a row of a table after each.
pub(crate) fn run(lab: &Lab, size: &Size) -> Result<Results> {
    let mut run =
        Simulation { managers: Managers(lab), fleet: Fleet::new(lab)?, results: Vec::new(), table: String::new() };
    run.print(
        "| phase | s | leader's CPU (s) | a follower's | machine's CPU (s) | largest manager (MB) | messages | their MB | new sessions | elections | nodes down |"
    );
    run.print("|---|---|---|---|---|---|---|---|---|---|---|");
    let (nodes, lost) = (u64::from(size.nodes), size.nodes.div_ceil(100));
    run.phase("join", &format!("{nodes} nodes join"), |run| {
        run.fleet.start(size.nodes)?;
        run.until("sessions", |traffic| traffic.open_sessions == nodes)
    })?;
    run.idle("empty", "without tasks")?;
    if size.waiting > 0 {
        run.phase("waiting", &format!("{} tasks that no node can take", size.waiting), |run| {
            run.create_waiting(size.waiting)
        })?;
        run.idle("waited", "with them")?;
    }
    let updated = UPDATED_REPLICAS.min(size.tasks / 10);
    run.phase("place", &format!("{} tasks placed and running", size.tasks), |run| {
        run.create_all(&[spec("updated", updated, "1")])?;
        let of = |first| spec(&format!("service{first}"), REPLICAS.min(size.tasks - first), "1");
        run.create_all(&(updated..size.tasks).step_by(REPLICAS as usize).map(of).collect::<Vec<_>>())?;
        run.until_running(size.tasks)
    })?;
    run.idle("idle", "with them")?;
    run.phase("services", "list of services", |run| run.managers.download("/services?status=1").map(drop))?;
    // One request is shorter than the bursts of heartbeats with which it may share the CPUs.
    run.phase("services-repeated", &format!("the same {SERVICE_LISTS} times"), |run| {
        (0..SERVICE_LISTS).try_for_each(|_| run.managers.download("/services?status=1").map(drop))
    })?;
    run.phase("tasks", "list of tasks", |run| run.managers.download("/tasks").map(drop))?;
    run.phase("conditions", "conditions of the cluster", |run| run.managers.download("/conditions").map(drop))?;
    run.phase("metrics", "metrics of a manager", |run| run.managers.download("/metrics").map(drop))?;
    run.phase("lists", "all lists in a loop", |run| {
        let begun = Instant::now();
        let mut paths = ["/nodes", "/services?status=1", "/conditions", "/metrics", "/tasks"].into_iter().cycle();
        paths
            .by_ref()
            .take_while(|_| begun.elapsed() < IDLE_TIME)
            .try_for_each(|path| run.managers.download(path).map(drop))
    })?;
    run.phase("lose", &format!("{lost} nodes lost, until their tasks are reported as running"), |run| {
        let begun = Instant::now();
        run.fleet.lose(lost)?;
        run.until("tasks on other agents", |traffic| traffic.running >= size.tasks)?;
        run.print(&format!(
            "| {lost} nodes lost, until other nodes have their tasks | {:.2} | | | | | | | | | |",
            begun.elapsed().as_secs_f64()
        ));
        run.until_running(size.tasks)
    })?;
    run.phase("reconnect", "all nodes reconnect at once", |run| {
        let (before, left) = (run.fleet.send(&Order::Reconnect)?.sessions, nodes - u64::from(lost));
        run.until("sessions", |traffic| traffic.open_sessions == left && traffic.sessions >= before + left / 2)
    })?;
    run.phase("update", &format!("{updated} tasks updated, a tenth at a time"), |run| run.update(updated, "2", false))?;
    run.phase("failover", "the same, and the leader killed in the middle", |run| run.update(updated, "3", true))?;
    run.until_running(size.tasks)?;
    let (origin, Simulation { table, results, .. }) = (skep_tests::origin_of_results()?, run);
    Ok(Results { origin, nodes: size.nodes, tasks: size.tasks, table, phases: results })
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
    fn print(&mut self, row: &str) {
        println!("{row}");
        self.table.extend([row, "\n"]);
    }

    fn phase(&mut self, id: &'static str, name: &str, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let managers = self.managers;
        managers.reset_peaks();
        let (traffic, elections, down) = (self.fleet.send(&Order::Count)?, managers.elections(), managers.nodes_down());
        let before = managers.usage();
        let (Cost { elapsed: seconds, cpu: machine, .. }, ()) = Cost::of(|| work(self)).context(name.to_owned())?;
        let after = managers.usage();
        let (leader, now) = (managers.leader()?, self.fleet.send(&Order::Count)?);
        let cpu = after.get(&leader).zip(before.get(&leader)).context("the leader has ended")?;
        let followers = after.iter().filter(|(node, _)| **node != leader);
        let followers = followers.filter_map(|(node, now)| Some(now.cpu_seconds - before.get(node)?.cpu_seconds));
        let measured = PhaseResults {
            id,
            follower_cpu_seconds: followers.fold(0.0, f64::max),
            machine_cpu_seconds: machine,
            seconds,
            leader_cpu_seconds: cpu.0.cpu_seconds - cpu.1.cpu_seconds,
            megabytes: after.values().map(|usage| usage.peak_megabytes).fold(0.0, f64::max),
            messages: now.messages - traffic.messages,
            message_megabytes: (now.bytes - traffic.bytes) as f64 / 1e6,
            new_sessions: now.sessions - traffic.sessions,
            elections: managers.elections() - elections,
            nodes_declared_down: managers.nodes_down() - down,
        };
        let row = format!(
            "| {name} | {seconds:.2} | {:.2} | {:.2} | {machine:.1} | {:.0} | {} | {:.1} | {} | {} | {} |",
            measured.leader_cpu_seconds,
            measured.follower_cpu_seconds,
            measured.megabytes,
            measured.messages,
            measured.message_megabytes,
            measured.new_sessions,
            measured.elections,
            measured.nodes_declared_down
        );
        self.print(&row);
        if measured.elections > 0 {
            // The logs end with the lab, and another run may not repeat the election.
            println!("{}", managers.election_log().join("\n"));
        }
        self.results.push(measured);
        Ok(())
    }

    /// Measures the managers for a fixed time. The sleeps are the measurement, and wait for no condition.
    fn idle(&mut self, id: &'static str, how: &str) -> Result<()> {
        // The last acknowledgements follow with the next heartbeats.
        std::thread::sleep(IDLE_TIME / 4);
        self.phase(id, &format!("idle {how}"), |_| {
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

    fn create_all(&self, specs: &[Value]) -> Result<()> {
        let managers = self.managers;
        let create = move |spec| managers.call("POST", "/services/create", Some(spec)).map(drop);
        std::thread::scope(|scope| {
            let parts = specs.chunks(specs.len().div_ceil(CLIENTS).max(1));
            let clients: Vec<_> = parts.map(|part| scope.spawn(move || part.iter().try_for_each(create))).collect();
            clients.into_iter().try_for_each(|client| client.join().ok().context("a client panicked")?)
        })
    }

    fn create_waiting(&self, tasks: u64) -> Result<()> {
        let mut last = String::new();
        for first in (0..tasks).step_by(WAITING_REPLICAS as usize) {
            last = format!("waiting{first}");
            let mut spec = spec(&last, WAITING_REPLICAS, "1");
            spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.labels.missing==1"]});
            self.create_all(&[spec])?;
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
