//! Simulation of managers in one process, with virtual time and random faults.
//!
//! The simulation runs the product's code except for the disk and HTTP/2. A seed determines the faults and the order of
//! all events: `make sim-raft SEED=123` repeats a run. Each seed runs in its own process, because Tokio has counters
//! per process. `invariants` is checked after each step and at the end.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]

mod cluster;
mod disk;
mod invariants;
mod net;
mod reads;
mod slow;

use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use cluster::{Cluster, Running, until};
use net::{Delay, HEALTHY};
use reads::Reads;

/// The number of clients that write commands.
const CLIENTS: u64 = 4;
/// The number of clients that read and replace one value.
const READERS: u64 = 3;
const STEPS: usize = 30;
/// Deadline for managers without faults to accept commands again.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline for a majority without faults to accept commands, while the other managers still have faults.
const MAJORITY_DEADLINE: Duration = Duration::from_secs(30);
/// The number of seeds in the test suite. `make sim-raft` runs more.
const SEEDS: u64 = 5;
/// Deadline for one seed, in real time.
const SEED_DEADLINE: Duration = Duration::from_secs(180);
/// Environment variable with the seed, for a process that runs one.
const SEED: &str = "SKEP_SIM_SEED";

/// Prints the events of a simulation with their virtual time.
struct Timeline {
    started: Instant,
}

impl Timeline {
    fn print(&self, event: &str) {
        eprintln!("{:11.6} s  {event}", self.started.elapsed().as_secs_f64());
    }
}

fn millis(rng: &mut StdRng, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.random_range(from..=to))
}

/// Writes commands, each to a random manager, and records the acknowledged ones.
async fn client(
    seed: u64,
    running: Arc<Mutex<Vec<Running>>>,
    invariants: Arc<invariants::Invariants>,
    next: Arc<AtomicU64>,
) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        sleep(millis(&mut rng, 0, 40)).await;
        let Some(manager) = running.lock().unwrap().choose(&mut rng).cloned() else { continue };
        let command = next.fetch_add(1, Ordering::Relaxed);
        let done = manager.raft.propose(command.to_be_bytes().into(), Duration::from_millis(500)).await;
        // A client gets no answer from a crashed manager.
        if let Ok(done) = done
            && !manager.process.crashed.is_cancelled()
        {
            invariants.record_acknowledged(command, done.index);
        }
    }
}

/// Causes a random fault.
async fn cause_fault(cluster: &mut Cluster, rng: &mut StdRng, timeline: &Timeline) {
    let any = rng.random_range(cluster.nodes());
    let victim = if rng.random_bool(0.5) { cluster.leader().unwrap_or(any) } else { any };
    let others = cluster.nodes().filter(|node| *node != victim);
    match rng.random_range(0..100) {
        0..25 => {
            timeline.print(&format!("m{victim} crashes and restarts"));
            cluster.crash(victim);
            cluster.start(victim).await;
        }
        25..40 => {
            timeline.print(&format!("m{victim} crashes"));
            cluster.crash(victim);
        }
        40..50 => {
            timeline.print("all managers crash and restart");
            cluster.nodes().for_each(|node| cluster.crash(node));
            for node in cluster.nodes() {
                cluster.start(node).await;
            }
        }
        50..58 => {
            timeline.print(&format!("m{victim} is disconnected"));
            others.for_each(|other| cluster.cut_both(victim, other));
        }
        58..64 => {
            timeline.print(&format!("m{victim} can't send messages"));
            others.for_each(|other| cluster.net.cut(victim, other));
        }
        64..70 => {
            timeline.print(&format!("m{victim} can't receive messages"));
            others.for_each(|other| cluster.net.cut(other, victim));
        }
        70..76 => {
            timeline.print(&format!("the disk of m{victim} is full"));
            cluster.disk(victim).set_full(true);
        }
        76..82 => {
            let time = millis(rng, 20, 400);
            timeline.print(&format!("writes to the disk of m{victim} take {time:?}"));
            cluster.disk(victim).set_write_time(time);
        }
        82..90 => {
            let (max, rare_max) = (millis(rng, 5, 60), millis(rng, 100, 600));
            timeline.print(&format!("messages take up to {max:?}, and some up to {rare_max:?}"));
            cluster.net.set_delay(Delay { max, rare_max, ..HEALTHY });
        }
        90..93 if cluster.is_complete() => {
            timeline.print(&format!("m{victim} loses its disk"));
            cluster.lose_disk(victim);
            cluster.start(victim).await;
        }
        93..95 if cluster.is_complete() => revert_disk(cluster, victim, timeline).await,
        95..96 if cluster.is_complete() => damage_disk(cluster, victim, rng, timeline).await,
        96..98 if cluster.is_complete() => demote_and_promote(cluster, victim, timeline).await,
        _ => {
            timeline.print("the leader transfers leadership");
            if let Some(leader) = cluster.leader().and_then(|node| cluster.running(node)) {
                tokio::spawn(async move { leader.raft.transfer_leadership().await.ok() });
            }
        }
    }
}

/// Restarts a manager on an earlier copy of its disk, while the others have no faults: together with a second fault, a
/// majority could lose an entry.
async fn revert_disk(cluster: &mut Cluster, victim: usize, timeline: &Timeline) {
    repair_all(cluster).await;
    let all: Vec<usize> = cluster.nodes().collect();
    let backup = cluster.back_up(victim);
    let Some(last) = commit(cluster, &all, RECOVERY_DEADLINE).await else { return };
    if !until(RECOVERY_DEADLINE, || cluster.have_all_applied(last)).await {
        return;
    }
    // The leader's heartbeats tell the other managers which entries are on its disk.
    sleep(Duration::from_secs(3)).await;
    timeline.print(&format!("m{victim} restarts on an earlier copy of its disk"));
    if !cluster.restore(victim, backup).await {
        cluster.invariants.record_violation(format!("m{victim} lacks acknowledged entries, but does not detect it"));
        return;
    }
    cluster.rejoin_as_new(victim).await;
}

/// Changes bytes on a manager's disk, and restarts the manager later. It may stop before, when it reads them.
async fn damage_disk(cluster: &mut Cluster, victim: usize, rng: &mut StdRng, timeline: &Timeline) {
    timeline.print(&format!("the disk of m{victim} returns wrong bytes"));
    cluster.disk(victim).damage(rng.random());
    sleep(millis(rng, 0, 2000)).await;
    cluster.crash(victim);
    cluster.start(victim).await;
}

/// Removes a manager from the group, and lets it join again.
async fn demote_and_promote(cluster: &mut Cluster, victim: usize, timeline: &Timeline) {
    let Some(leader) = cluster.leader().and_then(|node| cluster.running(node)) else { return };
    timeline.print(&format!("m{victim} is demoted and promoted"));
    // The removal may fail or time out. The manager then replaces its former id.
    let removal = leader.raft.remove_member(cluster.raft_id(victim));
    let _ = tokio::time::timeout(Duration::from_secs(5), removal).await;
    cluster.rejoin_as_new(victim).await;
}

/// Ends all faults.
async fn repair_all(cluster: &mut Cluster) {
    cluster.net.repair();
    for node in cluster.nodes() {
        cluster.disk(node).repair();
        cluster.start(node).await;
    }
}

/// Ends random faults.
async fn repair_some(cluster: &mut Cluster, rng: &mut StdRng, timeline: &Timeline) {
    for node in cluster.nodes() {
        if cluster.running(node).is_none() && rng.random_bool(0.4) {
            timeline.print(&format!("m{node} starts"));
            cluster.start(node).await;
        }
        if rng.random_bool(0.4) {
            cluster.disk(node).repair();
        }
    }
    if rng.random_bool(0.4) {
        cluster.net.repair();
    }
}

/// Checks that a majority without faults accepts commands, while the other managers have faults.
async fn check_majority(cluster: &mut Cluster, rng: &mut StdRng, timeline: &Timeline) {
    // Otherwise a former manager, which has lost its disk, may still have a vote, and the majority may be larger.
    if !cluster.has_recovered() {
        return;
    }
    let mut nodes: Vec<usize> = cluster.nodes().collect();
    nodes.shuffle(rng);
    let (healthy, faulty) = nodes.split_at(nodes.len() / 2 + 1);
    for node in faulty.iter().copied() {
        let others = cluster.nodes().filter(|other| *other != node);
        match rng.random_range(0..5) {
            0 => cluster.crash(node),
            1 => others.for_each(|other| cluster.cut_both(node, other)),
            2 => others.for_each(|other| cluster.net.cut(node, other)),
            3 => others.for_each(|other| cluster.net.cut(other, node)),
            _ => cluster.disk(node).set_full(true),
        }
    }
    cluster.net.repair_between(healthy);
    for node in healthy.iter().copied() {
        cluster.disk(node).repair();
        cluster.start(node).await;
    }
    timeline.print(&format!("only managers {healthy:?} have no faults"));
    if commit(cluster, healthy, MAJORITY_DEADLINE).await.is_none() {
        let text = format!("managers {healthy:?} are a majority without faults, but accept no command");
        cluster.invariants.record_violation(text);
    }
}

/// Commits a command on one of these managers, and returns its index.
async fn commit(cluster: &Cluster, nodes: &[usize], within: Duration) -> Option<u64> {
    let end = Instant::now() + within;
    while Instant::now() < end {
        if let Some(leader) = cluster.leader_of(nodes).and_then(|node| cluster.running(node)) {
            // Each attempt uses a new command, because a command without an answer may be committed later.
            let command = cluster.next_own_command();
            if let Ok(done) = leader.raft.propose(command.to_be_bytes().into(), Duration::from_secs(2)).await {
                return Some(done.index);
            }
        }
        // The leader may refuse immediately. Virtual time advances only while all tasks wait.
        sleep(Duration::from_millis(20)).await;
    }
    None
}

/// Ends all faults, and checks that all managers catch up.
async fn check_recovery(cluster: &mut Cluster, timeline: &Timeline) {
    timeline.print("no more faults");
    repair_all(cluster).await;
    let all: Vec<usize> = cluster.nodes().collect();
    let Some(last) = commit(cluster, &all, RECOVERY_DEADLINE).await else {
        cluster.invariants.record_violation("the managers accept no command".into());
        return;
    };
    if !until(RECOVERY_DEADLINE, || cluster.have_all_applied(last)).await {
        cluster.invariants.record_violation(format!("a manager did not receive entry {last}"));
    }
    if !until(RECOVERY_DEADLINE, || cluster.is_complete()).await {
        let text = format!("not all managers are members of the group again: {:?}", cluster.members());
        cluster.invariants.record_violation(text);
    }
}

/// Runs one seed with random faults. Returns the number of acknowledged commands, or the first violation.
async fn random_faults(seed: u64) -> Result<usize, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let count = if rng.random_bool(0.7) { 3 } else { 5 };
    let timeline = Timeline { started: Instant::now() };
    let mut cluster = Cluster::create(seed, count).await;
    timeline.print(&format!("{count} managers"));
    let next = Arc::new(AtomicU64::new(1));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let (running, invariants) = (Arc::clone(&cluster.running), Arc::clone(&cluster.invariants));
            tokio::spawn(client(seed ^ (number << 32), running, invariants, Arc::clone(&next)))
        })
        .collect();
    let reads = Reads::default();
    let readers = (1..=READERS).map(|number| {
        let (running, invariants) = (Arc::clone(&cluster.running), Arc::clone(&cluster.invariants));
        tokio::spawn(reads.clone().client(number, seed ^ (number << 40), running, invariants))
    });
    let clients: Vec<_> = clients.into_iter().chain(readers).collect();
    for _ in 0..STEPS {
        sleep(millis(&mut rng, 20, 900)).await;
        repair_some(&mut cluster, &mut rng, &timeline).await;
        cause_fault(&mut cluster, &mut rng, &timeline).await;
        cluster.check();
        if cluster.invariants.violation().is_some() {
            break;
        }
    }
    if cluster.invariants.violation().is_none() {
        check_majority(&mut cluster, &mut rng, &timeline).await;
        cluster.check();
    }
    for client in clients {
        client.abort();
        client.await.ok();
    }
    if let Some(violation) = reads.violation() {
        cluster.invariants.record_violation(violation);
    }
    if cluster.invariants.violation().is_none() {
        check_recovery(&mut cluster, &timeline).await;
        cluster.check();
        cluster.check_final_states();
    }
    let result = cluster.invariants.violation().map_or_else(|| Ok(cluster.invariants.count()), Err);
    timeline.print(&match &result {
        Ok(count) => format!("{count} commands acknowledged, {} reads and versioned updates", reads.count()),
        Err(violation) => format!("VIOLATION: {violation}"),
    });
    result
}

/// Runs a simulation with a seed. Returns the number of acknowledged commands, or the first violation.
type Scenario = fn(u64) -> BoxFuture<'static, Result<usize, String>>;

/// Runs one seed on its own runtime with virtual time.
fn simulate(scenario: Scenario, seed: u64) -> Result<usize, String> {
    // RUST_LOG selects which of the managers' log messages are printed.
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    let simulation = std::thread::spawn(move || {
        skep_seeded::seed(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(scenario(seed))
    });
    let end = std::time::Instant::now() + SEED_DEADLINE;
    while !simulation.is_finished() && std::time::Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(simulation.is_finished(), "seed {seed} is not complete after {SEED_DEADLINE:?}");
    simulation.join().unwrap()
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().filter(|text| !text.is_empty()).map(|text| text.parse().expect(name))
}

/// Runs a test with one seed in a new process.
fn run_process(test: &str, seed: u64) -> Output {
    let binary = std::env::current_exe().unwrap();
    let test = [&format!("sim::{test}"), "--exact", "--nocapture"];
    Command::new(binary).args(test).env(SEED, seed.to_string()).output().unwrap()
}

/// Runs a scenario with many seeds. `test` is the name of the calling test.
fn run_seeds(test: &str, scenario: Scenario) {
    if let Some(seed) = number(SEED) {
        simulate(scenario, seed).unwrap();
        return;
    }
    let seeds = number("SKEP_SIM_SEEDS").unwrap_or(SEEDS);
    let (next, failed) = (AtomicU64::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds) {
                    let output = run_process(test, seed);
                    if !output.status.success() {
                        eprintln!("{test}, seed {seed}:\n{}", String::from_utf8_lossy(&output.stderr));
                        failed.lock().unwrap().push(seed);
                    }
                    if (seed + 1).is_multiple_of(100) {
                        eprintln!("{test}: {} seeds", seed + 1);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{test}: failed seeds: {failed:?}; `make sim-raft SEED={}` repeats one", failed[0]);
    eprintln!("{test}: {seeds} seeds passed");
}

#[test]
fn acknowledged_commands_survive_random_faults() {
    run_seeds("acknowledged_commands_survive_random_faults", |seed| Box::pin(random_faults(seed)));
}

#[test]
fn slow_managers_keep_their_leader() {
    run_seeds("slow_managers_keep_their_leader", |seed| Box::pin(slow::run(seed)));
}

#[test]
fn a_seed_always_has_the_same_result() {
    if number("SKEP_SIM_SEEDS").is_some() || number(SEED).is_some() {
        return;
    }
    let [first, second] = [(); 2].map(|()| run_process("acknowledged_commands_survive_random_faults", SEEDS));
    let [first, second] = [&first, &second].map(|output| String::from_utf8_lossy(&output.stderr));
    assert!(first.contains("commands acknowledged"), "{first}");
    assert_eq!(first, second);
}
