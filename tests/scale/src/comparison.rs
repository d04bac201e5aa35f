//! Compares simulated nodes with real ones in the same cluster, by what the kernels of the managers count on their
//! connections.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;
use skep_tests::{artifact, retry};

use crate::fleet::Fleet;
use crate::managers::Managers;
use crate::{MANAGERS, Results};

/// Of each kind.
pub(crate) const NODES: u32 = 50;
const TASKS: u64 = 1000;
const IDLE_TIME: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_mins(5);
/// As `ss` names them. A message is a segment, unless it is large or follows another one at once.
const COUNTERS: [&str; 4] = ["data_segs_in:", "bytes_received:", "data_segs_out:", "bytes_sent:"];

/// The values of [`COUNTERS`] for each connection of a worker, by the worker's address and port.
type Counts = BTreeMap<String, [f64; 4]>;

pub(crate) fn run(lab: &Lab) -> Result<Results> {
    // Then no node has to copy the image, which simulated ones don't do.
    for node in lab.nodes() {
        lab.skep_ok(&node, &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    }
    let mut fleet = Fleet::new(lab)?;
    fleet.start(NODES)?;
    let until_running = |tasks: u64| {
        retry(TIMEOUT, Duration::from_millis(200), "the tasks", || {
            let running = Managers(lab).running_tasks()?;
            ensure!(running == tasks, "{running} run");
            Ok(())
        })
    };
    // The sleep is the measurement, and waits for no condition.
    let idle = || {
        std::thread::sleep(IDLE_TIME);
        Ok(())
    };
    let place = || {
        lab.skep_ok("n1", &["service", "create", "--detach", "--replicas", &TASKS.to_string(), "whoami"])?;
        until_running(TASKS)
    };
    idle()?;
    let mut table = format!(
        "{NODES} nodes of each kind in one cluster. The numbers are TCP segments with data, and their bytes with TLS, for one node.\n\n\
         | phase | node | segments sent | bytes sent | segments received | bytes received |\n|---|---|---|---|---|---|\n"
    );
    let phases: [(_, &dyn Fn() -> Result<()>); 3] =
        [("idle for 20 s", &idle), ("10 tasks placed and running", &place), ("the next 20 s", &idle)];
    for (phase, work) in phases {
        let before = count(lab)?;
        work()?;
        let after = count(lab)?;
        for (kind, is_simulated) in [("real", false), ("simulated", true)] {
            let own = || after.iter().filter(move |(peer, _)| peer.contains("100.64.") == is_simulated);
            let sum = |at: usize| {
                own().map(|(peer, now)| now[at] - before.get(peer).map_or(0.0, |earlier| earlier[at])).sum::<f64>()
            };
            let cells = [0, 1, 2, 3].map(|at| format!("{:.0}", sum(at) / f64::from(NODES)));
            writeln!(table, "| {phase} | {kind} | {} |", cells.join(" | "))?;
        }
    }
    println!("{table}");
    Ok(Results { origin: skep_tests::origin_of_results()?, nodes: 2 * NODES, tasks: TASKS, table, phases: Vec::new() })
}

fn count(lab: &Lab) -> Result<Counts> {
    let managers = &lab.nodes()[..MANAGERS];
    let own = managers.iter().map(|node| lab.address(node)).collect::<Result<Vec<_>>>()?;
    let mut counts = Counts::new();
    for node in managers {
        let listed = lab.exec(node, "ss")?.args("-tinHO state established sport 2377".split(' ')).output()?;
        ensure!(listed.status.success(), "ss: {}", String::from_utf8_lossy(&listed.stderr));
        for line in String::from_utf8(listed.stdout)?.lines() {
            let peer = line.split_whitespace().nth(3).with_context(|| format!("no peer in {line}"))?;
            let value = |name| line.split_whitespace().find_map(|word| word.strip_prefix(name)?.parse().ok());
            if !own.iter().any(|address| peer.replace(']', "").contains(&format!("{address}:"))) {
                counts.insert(peer.to_owned(), COUNTERS.map(|name| value(name).unwrap_or_default()));
            }
        }
    }
    Ok(counts)
}
