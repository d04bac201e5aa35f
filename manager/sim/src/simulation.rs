//! Runs a script. Time jumps from one event to the next.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::id::VolumeId;
use skep_proto::time::{NS_PER_SECOND, UnixTime, duration};
use skep_proto::v1::Task;
use skep_state::State;

use crate::check::{Checkers, ClusterView, Coverage, Violation};
use crate::managers::{Managers, Refusal};
use crate::script::{self, ScriptStep};
use crate::show::{self, Trace};
use crate::world::{NodeMachine, World};

const START: UnixTime = UnixTime::from_ns(1_800_000_000 * NS_PER_SECOND);
/// How often `settle` looks whether the cluster has converged.
const SETTLE_INTERVAL: Duration = Duration::from_secs(30);
/// Enough for an update in which five nodes download a large image in turn, with its monitor time. Restart delays are
/// added.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(9);
/// More events in one `run`, for each of its seconds and ten more, are an endless loop.
const MAX_EVENTS_PER_SECOND: u64 = 100;

/// How to run a script.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunOptions {
    /// Compares each plan with that of a new planner.
    pub compare: bool,
    /// Adds each change of a task, service, volume or deployment to the transcript.
    pub trace: bool,
}

/// The result of a script.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The script, with the output of each step below it. It is a script again.
    pub transcript: String,
    /// The promises that were broken.
    pub violations: BTreeSet<Violation>,
    /// What was checked and reached.
    pub coverage: Coverage,
    /// The simulated time.
    pub elapsed: Duration,
}

#[derive(Default)]
struct Simulation {
    options: RunOptions,
    now: UnixTime,
    managers: Managers,
    world: World,
    checkers: Checkers,
    trace: Trace,
    transcript: Vec<String>,
}

/// Runs a script. It continues after each violation except a panic.
///
/// # Errors
/// A line is not valid.
pub fn run(script: &str, options: RunOptions) -> Result<Outcome, script::Error> {
    let mut simulation = Simulation { options, now: START, ..Simulation::default() };
    for line in script.lines().filter(|line| !line.starts_with('>')) {
        simulation.transcript.push(line.into());
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let step = simulation.with_node_names(line).parse()?;
        let result = catch_unwind(AssertUnwindSafe(|| simulation.take(&step)));
        let text = result.as_ref().err().map(|panic| panic_text(panic.as_ref())).unwrap_or_default();
        simulation.checkers.findings.check(Violation::Panic).require(result.is_ok(), text);
        match result {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => simulation.print(format!("refused: {refusal}").lines().take(1)),
            Err(_) => {
                simulation.print_events();
                break;
            }
        }
    }
    let Simulation { transcript, checkers: Checkers { findings, .. }, now, .. } = simulation;
    let transcript = transcript.join("\n") + "\n";
    Ok(Outcome { transcript, violations: findings.violations, coverage: findings.coverage, elapsed: now.since(START) })
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
    text.unwrap_or_default().replace('\n', " ")
}

impl Simulation {
    /// Replaces the roles of nodes in a line by their names.
    fn with_node_names(&self, line: &str) -> String {
        let volume = |name| self.managers.log.state.volume(VolumeId::new(name));
        let resolve = |word| match str::split_once(word, ':') {
            Some(("primary", name)) => volume(name).map(|volume| volume.node_id.clone()),
            Some(("standby", name)) => volume(name).and_then(|volume| Some(volume.standby.as_ref()?.node_id.clone())),
            _ => None,
        };
        let name_of = |word| resolve(word).filter(|name| !name.is_empty()).unwrap_or_else(|| word.to_owned());
        line.split_whitespace().map(name_of).join(" ")
    }

    fn take(&mut self, step: &ScriptStep) -> Result<(), Refusal> {
        let now = self.now;
        self.checkers.before_step(step, ClusterView::new(&self.world, &self.managers, now));
        match step {
            ScriptStep::Nodes(count) => {
                for _ in 0..*count {
                    let name = self.managers.join(now)?;
                    self.world.machines.insert(name.clone(), NodeMachine::new(name));
                }
                self.run_for(Duration::from_secs(1));
            }
            ScriptStep::Run(time) => self.run_for(*time),
            ScriptStep::Settle => self.settle(),
            ScriptStep::Show(table) => {
                self.print(show::table(*table, ClusterView::new(&self.world, &self.managers, now)))
            }
            ScriptStep::Request(request) => self.managers.handle(request, |id| self.world.repository.list(id), now)?,
            ScriptStep::Load(service, percent) => _ = self.world.clients.load.insert(service.clone(), *percent),
            ScriptStep::Visit(node) => self.world.routers.entry = Some(node.clone()),
            ScriptStep::Outage(begins) => self.world.routers.outage = begins.then_some(now),
            ScriptStep::Kill(service, slot) => self.world.kill(service, *slot, now),
            ScriptStep::Machine(event, name) => {
                let machine = self.world.machines.get_mut(name).ok_or("no such machine")?;
                machine.apply(*event, &mut self.world.processes, now);
            }
            ScriptStep::World(change) => self.world.change(change, now)?,
            ScriptStep::Elect => self.managers.elect(now),
            ScriptStep::LeaderClock(offset_ns) => self.managers.log.clock_offset_ns = *offset_ns,
            ScriptStep::Delay(delay) => self.managers.log.delay = *delay,
            ScriptStep::Refuse(count) => self.managers.log.refusals = *count,
            ScriptStep::BackUpVolume(id) => {
                let volume = self.managers.log.state.volume(VolumeId::new(id)).ok_or("no such volume")?;
                self.world.back_up(&volume, now)?;
            }
            ScriptStep::Backup => self.managers.back_up(),
            ScriptStep::Restore => self.managers.restore(now)?,
        }
        self.checkers.after_step(step, ClusterView::new(&self.world, &self.managers, self.now));
        // No two steps have the same time, so their order can be read from the state.
        self.now = self.now + Duration::from_micros(1);
        self.advance();
        Ok(())
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.advance();
        for _ in 0..(time.as_secs() + 10) * MAX_EVENTS_PER_SECOND {
            let timers = self.managers.timers().chain(self.world.timers());
            self.now = timers.filter(|at| *at > self.now).fold(end, Ord::min);
            self.advance();
            if self.now == end {
                break;
            }
        }
        self.checkers.findings.check(Violation::Livelock).require(self.now == end, "the managers never rest");
        if self.options.compare {
            let agree = !self.managers.leader.has_diverged;
            self.checkers.findings.check(Violation::PlannersDiffer).require(agree, "a new planner made another plan");
        }
    }

    fn settle(&mut self) {
        (self.managers.log.delay, self.managers.log.refusals) = (Duration::ZERO, 0);
        self.world.routers.outage = None;
        self.world.repair(self.now);
        let (start, mut longest_delay) = (self.now, 0);
        while self.now < start + SETTLE_TIMEOUT + 2 * duration(longest_delay)
            && !self.checkers.findings.violations.contains(&Violation::Livelock)
        {
            longest_delay = longest_delay.max(longest_restart_delay_ns(&self.managers.log.state));
            self.run_for(SETTLE_INTERVAL);
            if self.checkers.has_converged(ClusterView::new(&self.world, &self.managers, self.now)) {
                return;
            }
        }
    }

    /// Does everything that is due now.
    fn advance(&mut self) {
        let now = self.now;
        while let Some(commit) = self.managers.log.commit(now) {
            self.checkers.after_commit(&commit, ClusterView::new(&self.world, &self.managers, now));
        }
        self.world.advance(&mut self.managers, now);
        self.managers.advance(self.options.compare, now);
        self.checkers.after_event(ClusterView::new(&self.world, &self.managers, now));
        self.print_events();
    }

    fn print_events(&mut self) {
        let mut events = if self.options.trace { self.trace.changes(&self.managers.log.state) } else { Vec::new() };
        events.append(&mut self.checkers.findings.messages);
        let seconds = self.now.since(START).as_secs_f64();
        self.print(events.iter().map(|event| format!("{seconds:.3}s {event}")));
    }

    fn print(&mut self, lines: impl IntoIterator<Item = impl AsRef<str>>) {
        self.transcript.extend(lines.into_iter().map(|line| format!("> {}", line.as_ref().trim_end())));
    }
}

/// How long a slot may wait between two attempts. Replicas that have no room take turns with those that restart.
fn longest_restart_delay_ns(state: &State) -> i64 {
    let delay_of = |task: &Task| {
        let delay = state.spec_of(task)?.restart().delay_ns?;
        let blocked = state.pending_tasks().filter(|other| other.service_id == task.service_id && other.is_blocked());
        Some(delay * (1 + i64::try_from(blocked.count()).ok()?))
    };
    state.tasks().filter_map(|task| delay_of(task)).max().unwrap_or_default()
}
