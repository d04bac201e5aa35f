//! `make chaos`: a cluster of real processes under random faults.
//!
//! First, each kind of fault is injected alone, and `skep status` must name it in time (`scenarios`).
//!
//! Then clients write, update the same objects concurrently, and send requests to the published port of every node.
//! Observers watch containers, removed services and events. At the end, every acknowledged change must be on every
//! manager, all tasks must run, and every failed request must be explained by a fault. The same seed gives the same
//! schedule of faults.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the report is what it is for")]

mod client;
mod events;
mod faults;
mod history;
mod members;
mod observer;
mod outage;
mod races;
mod removed;
mod report;
mod scenarios;
mod schedule;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use clap::Parser;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use skep_lab::Lab;
use skep_tests::Cluster;

use events::{Absence, EventResults};
use faults::Injector;
use observer::ObserverResults;
use outage::{InjectedFault, Request, SLOW_RECOVERY_TIME};
use races::{History, RaceClient};
use removed::{Removals, StaleAnswer};
use writer::{Writer, WriterResults};

/// The number of clients that write.
const WRITERS: u64 = 12;
/// Replicas of the service that clients send requests to. Some nodes have two.
const REPLICAS: usize = 6;
/// How long requests continue after the last fault can no longer explain failures.
const FINAL_CHECK_TIME: Duration = Duration::from_secs(5);
/// Size of a node's data disk: small, so that it can be filled quickly.
const DISK: u64 = 512 << 20;
/// Runs a cluster under random faults and checks that nothing acknowledged is lost
#[derive(Debug, Parser)]
struct Args {
    /// How long random faults are injected; 0: only each kind once, to check the status
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Repeats the faults of the run that printed this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Nodes
    #[arg(long, default_value_t = 5)]
    nodes: usize,
    /// How many of them are managers
    #[arg(long, default_value_t = 3)]
    managers: usize,
    /// Only this kind of the seed's faults, to find out which one does it; leaves out the checks of the status
    #[arg(long, value_enum)]
    only: Option<schedule::Lane>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    let seed = args.seed.unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs());
    let again = format!("make chaos MINUTES={} SEED={seed}", args.minutes);
    println!("{} nodes, {} of them managers; the same faults again: {again}", args.nodes, args.managers);
    let cluster = Cluster::with_disks("chaos", args.nodes, args.managers, DISK)?;
    cluster.web(REPLICAS)?;
    cluster.wait_until_reachable(REPLICAS)?;
    let managers: Vec<String> = cluster.lab.nodes().into_iter().take(args.managers).collect();
    races::prepare(&cluster.lab.socket(&managers[0]))?;
    observer::prepare(&cluster)?;
    let run = Run::new(&cluster.lab, managers, seed);
    let passed = run.check_status(&args, &interrupted).and_then(|()| {
        let run = Run::new(&cluster.lab, run.managers.clone(), seed);
        if args.minutes > 0.0 { report::judge(&run, run.run(&args, &interrupted)?) } else { Ok(()) }
    });
    if passed.is_err() && !interrupted.load(Ordering::Relaxed) {
        let kept = keep_logs(&cluster.lab, seed)?;
        eprintln!("the daemons' logs are in {}; the same faults again: {again}", kept.display());
    }
    let down = cluster.down();
    passed.and(down)
}

/// The common state of the threads of one run.
struct Run<'a> {
    lab: &'a Lab,
    /// The nodes that are managers, unless a fault temporarily changes their role.
    managers: Vec<String>,
    sockets: Vec<(String, PathBuf)>,
    seed: u64,
    begun: Instant,
    removals: Removals,
    absences: Mutex<Vec<Absence>>,
    /// Stops the threads that change the cluster.
    stop_writers: AtomicBool,
    /// Stops the threads that observe the cluster.
    end: AtomicBool,
}

/// Threads that change the cluster.
struct ChangeThreads<'scope> {
    writers: Vec<ScopedJoinHandle<'scope, Result<WriterResults>>>,
    racers: Vec<ScopedJoinHandle<'scope, Result<History>>>,
    removed: ScopedJoinHandle<'scope, Result<usize>>,
    renewed: ScopedJoinHandle<'scope, Result<usize>>,
}

/// Threads that observe the cluster.
struct ObserverThreads<'scope> {
    requests: Vec<ScopedJoinHandle<'scope, Result<Vec<Request>>>>,
    stale_answers: Vec<ScopedJoinHandle<'scope, Result<Vec<StaleAnswer>>>>,
    followed: Vec<ScopedJoinHandle<'scope, Result<EventResults>>>,
    observed: ScopedJoinHandle<'scope, Result<ObserverResults>>,
}

/// The results of all threads.
struct Results {
    written: Vec<WriterResults>,
    raced: Vec<History>,
    /// The number of removed services, and of replaced tasks with a volume.
    removed: usize,
    renewed: usize,
    requests: Vec<Request>,
    stale_answers: Vec<StaleAnswer>,
    followed: Vec<EventResults>,
    observed: ObserverResults,
    faults: Vec<InjectedFault>,
    /// What the status still shows although the last fault was repaired long enough ago.
    unhealthy: Option<String>,
    /// The number of tasks that run after the last fault.
    tasks: usize,
}

impl<'a> Run<'a> {
    fn new(lab: &'a Lab, managers: Vec<String>, seed: u64) -> Self {
        let sockets = managers.iter().map(|node| (node.clone(), lab.socket(node))).collect();
        let (stop_writers, end) = (AtomicBool::new(false), AtomicBool::new(false));
        Self {
            lab,
            managers,
            sockets,
            seed,
            begun: Instant::now(),
            removals: Removals::default(),
            absences: Mutex::default(),
            stop_writers,
            end,
        }
    }

    fn random(&self, stream: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_add(stream))
    }

    fn change<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> ChangeThreads<'scope> {
        let writer = |index| {
            let writer = Writer::new(format!("w{index}"), self.sockets.clone(), self.random(index + 1), self.begun);
            scope.spawn(move || Ok(writer.run(&self.stop_writers)))
        };
        let racer = |index| {
            let random = self.random(WRITERS + index);
            let racer = RaceClient { number: index, managers: self.sockets.clone(), random, begun: self.begun };
            scope.spawn(move || Ok(racer.run(&self.stop_writers)))
        };
        ChangeThreads {
            writers: (0..WRITERS).map(writer).collect(),
            racers: (1..=races::CLIENTS).map(racer).collect(),
            removed: scope
                .spawn(|| removed::churn(self.lab, &self.sockets, &self.removals, self.begun, &self.stop_writers)),
            renewed: scope.spawn(|| observer::renew(self.lab, &self.sockets, &self.stop_writers)),
        }
    }

    fn look<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> ObserverThreads<'scope> {
        let request =
            |node: String| scope.spawn(move || client::requests(self.lab, &node, 8080, self.begun, &self.end));
        let watch =
            |node: String| scope.spawn(move || removed::watch(self.lab, &node, &self.removals, self.begun, &self.end));
        let follow = |(manager, socket): &'scope (String, PathBuf)| {
            scope.spawn(move || events::follow(manager, socket, self.begun, &self.end))
        };
        ObserverThreads {
            requests: self.lab.nodes().into_iter().map(request).collect(),
            stale_answers: self.lab.nodes().into_iter().map(watch).collect(),
            followed: self.sockets.iter().map(follow).collect(),
            observed: scope.spawn(|| observer::observe(self.lab, self.begun, &self.end)),
        }
    }

    /// Injects each kind of fault alone.
    fn check_status(&self, args: &Args, interrupted: &AtomicBool) -> Result<()> {
        let (lab, managers, begun) = (self.lab, &self.managers, self.begun);
        let injector =
            Injector { lab, managers, begun, length: Duration::MAX, stop: interrupted, absences: &self.absences };
        if args.only.is_some() { Ok(()) } else { scenarios::run(&injector) }
    }

    /// Injects the seed's faults while the clients run.
    fn run(&self, args: &Args, interrupted: &AtomicBool) -> Result<Results> {
        let length = Duration::from_secs_f64(args.minutes * 60.0);
        let mut lanes = schedule::schedule(self.seed, length, args.nodes, args.managers);
        lanes.retain(|(lane, _)| args.only.is_none_or(|only| only == *lane));
        let injector = Injector {
            lab: self.lab,
            managers: &self.managers,
            begun: self.begun,
            length,
            stop: interrupted,
            absences: &self.absences,
        };
        std::thread::scope(|scope| {
            let (changes, observers) = (self.change(scope), self.look(scope));
            let inject = |(_, lane)| {
                scope.spawn(|| {
                    let lane: Vec<schedule::ScheduledFault> = lane;
                    injector.run(&lane)
                })
            };
            let faults = joined(lanes.into_iter().map(inject).collect());
            self.stop_writers.store(true, Ordering::Relaxed);
            let undone = Instant::now();
            let tasks = if interrupted.load(Ordering::Relaxed) {
                Err(anyhow!("interrupted"))
            } else {
                client::converged(&self.sockets[0].1, || observer::adopt_volumes(self.lab, &self.sockets))
            };
            if let Ok(tasks) = &tasks {
                println!("{tasks} tasks run {:.1} s after the last fault", undone.elapsed().as_secs_f64());
            }
            // After this time, every request must succeed.
            injector.wait((SLOW_RECOVERY_TIME + FINAL_CHECK_TIME).saturating_sub(undone.elapsed()));
            let unhealthy = scenarios::remaining(&injector, undone);
            self.end.store(true, Ordering::Relaxed);
            Ok(Results {
                unhealthy,
                written: joined(changes.writers)?,
                raced: joined(changes.racers)?,
                removed: join(changes.removed)?,
                renewed: join(changes.renewed)?,
                requests: joined(observers.requests)?.into_iter().flatten().collect(),
                stale_answers: joined(observers.stale_answers)?.into_iter().flatten().collect(),
                followed: joined(observers.followed)?,
                observed: join(observers.observed)?,
                faults: faults?.into_iter().flatten().collect(),
                tasks: tasks?,
            })
        })
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|_| bail!("a thread panicked"))
}

/// The results of all threads, or the first error.
fn joined<T>(threads: Vec<ScopedJoinHandle<'_, Result<T>>>) -> Result<Vec<T>> {
    let results: Vec<_> = threads.into_iter().map(join).collect();
    results.into_iter().collect()
}

/// Copies the daemons' logs out of the lab, before it is removed.
fn keep_logs(lab: &Lab, seed: u64) -> Result<PathBuf> {
    let dir = std::env::temp_dir().join(format!("skep-chaos-{seed}"));
    std::fs::create_dir_all(&dir)?;
    for node in lab.nodes() {
        copy(&lab.log(&node), &dir.join(format!("{node}.log")))?;
    }
    Ok(dir)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::copy(from, to).map(drop).with_context(|| format!("{} can't be copied", from.display()))
}
