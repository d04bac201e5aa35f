//! Changes the number of replicas of services with their load. The leader calls [`plan`] with the metrics of the last
//! minutes.
//!
//! A service grows quickly and shrinks slowly, and between the two thresholds nothing happens. Only periods after the
//! last change of the service and its tasks count. That is the pause between two steps, and a new leader needs no
//! memory to keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{Autoscaling, LoadGoals};
use skep_proto::id::{NodeId, OwnedNodeId, StackId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{ScalingStep, Service, ServiceSpec, Task};
use skep_state::State;

use crate::nodes::{is_lost, is_unreachable};
use crate::rollout::Rollout;
use crate::services::listed_services;

/// The length of a period: the interval at which nodes measure.
pub const PERIOD: Duration = Duration::from_secs(10);
/// How far the metrics have to reach back.
pub const HISTORY: Duration = SHRINK_AFTER.saturating_add(MAX_AGE);
/// A goal above this share of a CPU limit can't be exceeded by `TOLERANCE`.
pub const MAX_PERCENT_OF_LIMIT: u32 = 90;

/// A service grows if its load has been too high in each period of this time.
const GROW_AFTER: Duration = Duration::from_secs(20);
/// It shrinks if fewer tasks would have been enough in each period of this time.
const SHRINK_AFTER: Duration = Duration::from_mins(5);
/// A service grows above its goal plus this share, and shrinks if it then stays below its goal minus this share.
const TOLERANCE: f64 = 0.1;
/// Older metrics say nothing about the present.
const MAX_AGE: Duration = Duration::from_secs(30);
/// The most steps that a service keeps.
const MAX_STEPS: usize = 20;

/// What the nodes have measured in one period.
#[derive(Debug, Clone, Default)]
pub struct PeriodMetrics {
    /// When it began.
    pub start: UnixTime,
    /// The nodes whose metrics are included.
    pub nodes: BTreeSet<OwnedNodeId>,
    /// By the name of the service.
    pub services: BTreeMap<String, ServiceLoad>,
}

/// The sums of all tasks of a service.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceLoad {
    /// The number of running containers.
    pub tasks: f64,
    /// Percent of one CPU.
    pub cpu: f64,
    /// Requests per second.
    pub requests: f64,
}

/// The services for which [`plan`] needs metrics.
pub fn services(state: &State) -> impl Iterator<Item = &Arc<Service>> {
    listed_services(state).filter(|service| service.spec().autoscaling().is_some())
}

/// The services that get another number of replicas. `periods`: consecutive ones, the oldest first.
pub fn plan(state: &State, periods: &[PeriodMetrics], now: UnixTime) -> Vec<Service> {
    services(state).filter_map(|service| scaled(state, service, periods, now)).collect()
}

/// In percent of one CPU.
pub fn cpu_limit(spec: &ServiceSpec) -> Option<f64> {
    let nano_cpus = spec.task().resources?.limits?.nano_cpus;
    (nano_cpus > 0).then(|| nano_cpus as f64 / 1e7)
}

fn scaled(state: &State, service: &Service, periods: &[PeriodMetrics], now: UnixTime) -> Option<Service> {
    let (Autoscaling { range, goals }, from) = (service.spec().autoscaling()?, service.spec().replicas()?);
    let tasks = settled_tasks(state, service, from)?;
    let loads = loads(state, service, goals, &tasks, periods, now);
    let goals = Goal::all(goals, service.spec());
    // More replicas do not help while some find no node.
    let growth = grow(&goals, &loads, from).filter(|_| tasks.len() as u64 == from);
    let (wanted, reason) = growth.or_else(|| shrink(&goals, &loads, from, tasks.len() as u64))?;
    let to = Some(range.nearest(wanted.clamp(from.div_ceil(2), from.saturating_mul(2)))).filter(|to| *to != from)?;
    let mut next = service.clone();
    next.spec.get_or_insert_default().set_replicas(to);
    next.scaling_steps.insert(0, ScalingStep { at_ns: now.as_ns(), revision: service.revision, from, to, reason });
    next.scaling_steps.truncate(MAX_STEPS);
    Some(next)
}

/// The tasks that work. `None`: the service is being changed, or a task starts or fails, so its load says nothing about
/// its demand.
fn settled_tasks<'a>(state: &'a State, service: &'a Service, replicas: u64) -> Option<Vec<&'a Task>> {
    let stack = service.spec().annotations().stack().and_then(|name| state.stack(StackId::new(name)));
    let is_changing = stack.is_some_and(|stack| stack.deploying().is_some())
        || service.is_yielding()
        || Rollout::of(service) != Rollout::Done;
    let (mut working, mut unplaced) = (Vec::new(), 0);
    for task in state.tasks_of_service(service.id()).filter(|task| task.in_service()) {
        match task.node_id() {
            // Its predecessor stands for the slot.
            None if task.is_prepared() => {}
            None => unplaced += 1,
            Some(_) if task.serves() && !is_lost(state, task) => working.push(task.as_ref()),
            Some(_) => return None,
        }
    }
    (!is_changing && !working.is_empty() && working.len() as u64 + unplaced == replicas).then_some(working)
}

/// The load in the consecutive periods that count, the newest first.
fn loads(
    state: &State,
    service: &Service,
    goals: LoadGoals,
    tasks: &[&Task],
    periods: &[PeriodMetrics],
    now: UnixTime,
) -> Vec<ServiceLoad> {
    let last_step = service.scaling_steps.first().map_or(0, |step| step.at_ns);
    let changes = [last_step, service.revision_ns, service.update_status().completed_ns].map(UnixTime::from_ns);
    let since = tasks.iter().map(|task| task.meta().updated_at()).chain(changes).max().unwrap_or_default();
    let mut nodes: BTreeSet<&NodeId> = tasks.iter().filter_map(|task| task.node_id()).collect();
    if goals.requests.is_some() {
        // Each router counts the requests that enter the swarm at its node. It outlives its daemon.
        nodes.extend(state.nodes().filter(|node| !is_unreachable(node)).map(|node| node.id()));
    }
    let load = |period: &PeriodMetrics| {
        let is_complete = period.start >= since && nodes.iter().all(|node| period.nodes.contains(*node));
        period.services.get(service.name()).copied().filter(|load| is_complete && load.tasks >= tasks.len() as f64)
    };
    let is_recent = |period: &PeriodMetrics| now.since(period.start + PERIOD) <= MAX_AGE;
    let newest = periods.iter().rposition(|period| is_recent(period) && load(period).is_some());
    newest.map(|newest| periods[..=newest].iter().rev().map_while(load).collect()).unwrap_or_default()
}

/// The number of tasks that the goal with the highest demand needs, and the reason.
fn grow(goals: &[Goal], loads: &[ServiceLoad], replicas: u64) -> Option<(u64, String)> {
    let (goal, demand) = highest(goals, last(loads, GROW_AFTER)?, f64::min)?;
    let load = goal.describe(demand / replicas as f64);
    let reason = format!("for {} s, each task had at least {load}", GROW_AFTER.as_secs());
    (demand > replicas as f64 * (1.0 + TOLERANCE)).then(|| (demand.ceil() as u64, reason))
}

/// `working`: the tasks that have shared the load.
fn shrink(goals: &[Goal], loads: &[ServiceLoad], replicas: u64, working: u64) -> Option<(u64, String)> {
    let (goal, demand) = highest(goals, last(loads, SHRINK_AFTER)?, f64::max)?;
    let wanted = (demand / (1.0 - TOLERANCE)).ceil() as u64;
    let load = goal.describe(demand / working as f64);
    let reason = format!("for {} minutes, each task had at most {load}", SHRINK_AFTER.as_secs() / 60);
    (wanted < replicas).then_some((wanted, reason))
}

fn last(loads: &[ServiceLoad], time: Duration) -> Option<&[ServiceLoad]> {
    loads.get(..usize::try_from(time.as_secs() / PERIOD.as_secs()).ok()?)
}

/// The goal that needs the most tasks, and their number. `combine` makes one number of those of two periods.
fn highest(goals: &[Goal], loads: &[ServiceLoad], combine: fn(f64, f64) -> f64) -> Option<(Goal, f64)> {
    let demand = |goal: &Goal| Some((*goal, loads.iter().map(|load| goal.demand(load)).reduce(combine)?));
    goals.iter().filter_map(demand).max_by(|a, b| a.1.total_cmp(&b.1))
}

/// What one task should have.
#[derive(Debug, Clone, Copy)]
enum Goal {
    /// `limit`: in percent of one CPU.
    Cpu {
        percent: f64,
        limit: Option<f64>,
    },
    Requests(f64),
}

impl Goal {
    fn all(goals: LoadGoals, spec: &ServiceSpec) -> Vec<Self> {
        let cpu = goals.cpu.map(|percent| Self::Cpu { percent: percent.get().into(), limit: cpu_limit(spec) });
        cpu.into_iter().chain(goals.requests.map(|requests| Self::Requests(requests.get().into()))).collect()
    }

    /// The number of tasks that would each have exactly the goal.
    fn demand(self, load: &ServiceLoad) -> f64 {
        match self {
            Self::Cpu { percent, limit } => load.cpu * 100.0 / (limit.unwrap_or(100.0) * percent),
            Self::Requests(requests) => load.requests / requests,
        }
    }

    /// `share`: the load of a task as a multiple of the goal.
    fn describe(self, share: f64) -> String {
        match self {
            Self::Cpu { percent, limit } => {
                let base = if limit.is_some() { "its CPU limit" } else { "one CPU" };
                format!("{:.0} % of {base}; the goal is {percent} %", share * percent)
            }
            Self::Requests(requests) => format!("{:.1} requests per second; the goal is {requests}", share * requests),
        }
    }
}
