//! Counts the instructions of fixed pieces of work with Valgrind, and compares them with the committed results. Unlike
//! times, these counts hardly depend on the machine or on its load. It also checks that events cost little more in a
//! larger cluster. `make bench-guard` runs it.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "a program that prints what it measures")]

mod events;
mod swarm;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use skep_domain::round::draft::Plan;
use skep_domain::round::inputs::Inputs;
use skep_net_plan as net;
use skep_plan::Planner;
use skep_plan::assignment::Delta;
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{self, Action};
use skep_state::State;

const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmarks/instructions.json");
const TOLERANCE: f64 = 1.1;
/// What an event may cost with ten times the nodes and tasks. Deeper trees explain some growth.
const MAX_GROWTH: f64 = 2.0;

/// Prepares a piece of work, and returns it.
type Workload = fn() -> Result<Box<dyn FnOnce()>>;

const WORKLOADS: [(&str, Workload); 11] = [
    ("planner: 10,000 new tasks on 100 nodes", planner),
    ("planner: 1,000 rounds while 10,000 tasks wait", waiting),
    ("planner: new facts of 100 nodes while 10,000 tasks wait", facts),
    ("planner: 100 reports while one of 10,000 tasks has a former secret", former_secret),
    ("planner: new labels of 100 nodes while 10,000 tasks wait", labels),
    ("planner: 5,000 new tasks, spread over a label of 5,000 nodes", spread),
    ("planner: 100 nodes join 5,000 with a global service", joins),
    ("state: apply 10,000 new tasks", state),
    ("diff: the assignments for 10,000 new tasks", assignments),
    ("diff: 100 changes of a node's network with 1,000 endpoints", network),
    ("DNS: 10,000 answers", dns),
];

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => compare(&measure()?).and(compare_sizes()),
        ["growth"] => compare_sizes(),
        ["prepare", name, nodes] => events::prepare(name, nodes.parse()?).map(std::mem::forget),
        ["run", name, nodes] => events::prepare(name, nodes.parse()?)?(),
        ["accept"] => Ok(std::fs::write(RESULTS, format!("{:#}\n", serde_json::json!(measure()?)))?),
        [stage @ ("prepare" | "run"), name] => {
            let (_, prepare) = WORKLOADS.iter().find(|(known, _)| *known == name).context("no such workload")?;
            let work = prepare()?;
            if stage == "run" {
                work()
            } else {
                std::mem::forget(work)
            }
            Ok(())
        }
        _ => bail!("usage: bench-guard [accept | growth]"),
    }
}

fn compare(measured: &BTreeMap<&str, u64>) -> Result<()> {
    let committed: BTreeMap<String, u64> = serde_json::from_str(&std::fs::read_to_string(RESULTS)?)?;
    let mut is_slower = false;
    for (name, count) in measured {
        let ratio = *count as f64 / committed.get(*name).copied().unwrap_or_default() as f64;
        println!("{:+6.1} %  {count:>13}  {name}", (ratio - 1.0) * 100.0);
        is_slower |= ratio > TOLERANCE;
    }
    ensure!(
        !is_slower,
        "some work needs over 10 % more instructions; if that is intended, run `make bench-guard ACCEPT=1`"
    );
    Ok(())
}

fn compare_sizes() -> Result<()> {
    let ([few, many], mut grows) = (events::SIZES, false);
    println!("\n| instructions (thousands) | {few} nodes | {many} nodes | ratio |\n|---|---|---|---|");
    for (name, ..) in events::EVENTS {
        let of = |nodes: u64| work(&[name, &nodes.to_string()]).map(|all| (all / events::REPETITIONS) as f64 / 1e3);
        let (small, large) = (of(few)?, of(many)?);
        println!("| {name} | {small:.0} | {large:.0} | {:.1} |", large / small);
        grows |= large > small * MAX_GROWTH;
    }
    ensure!(
        !grows,
        "an event costs over {MAX_GROWTH} times as much in the larger cluster; find what reads all nodes or tasks"
    );
    Ok(())
}

fn measure() -> Result<BTreeMap<&'static str, u64>> {
    WORKLOADS.iter().map(|(name, _)| Ok((*name, work(&[name])?))).collect()
}

/// The instructions of some work, without its preparation.
fn work(arguments: &[&str]) -> Result<u64> {
    Ok(count("run", arguments)?.saturating_sub(count("prepare", arguments)?))
}

/// The instructions of a whole process.
fn count(stage: &str, arguments: &[&str]) -> Result<u64> {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"]);
    let output = valgrind.arg(std::env::current_exe()?).arg(stage).args(arguments).output().context("valgrind")?;
    let text = String::from_utf8_lossy(&output.stderr);
    let result = text.lines().find_map(|line| line.split_once("refs:")).filter(|_| output.status.success());
    Ok(result.with_context(|| format!("{arguments:?}: {text}"))?.1.trim().replace(',', "").parse()?)
}

fn node(number: u64) -> v1::Node {
    let status = Some(v1::NodeStatus { state: v1::NodeState::Ready.into(), ..Default::default() });
    v1::Node { id: id(number), status, ..Default::default() }
}

/// The tasks of the services do not exist yet.
fn cluster_of(nodes: u64, services: u64, mode: Mode, placement: v1::Placement) -> State {
    let container = Some(v1::ContainerSpec { image: "application".into(), ..Default::default() });
    let task = Some(v1::TaskSpec { container, placement: Some(placement), ..Default::default() });
    let service = |number| {
        let annotations = Some(v1::Annotations::named(id(number)));
        let spec = Some(v1::ServiceSpec { annotations, task: task.clone(), mode: Some(mode), ..Default::default() });
        Action::put(v1::Service { id: id(number), spec, ..Default::default() })
    };
    applied(State::default(), 1, (0..nodes).map(node).map(Action::put).chain((0..services).map(service)).collect())
}

/// 100 nodes, and 100 services of 100 tasks.
fn cluster(constraints: &[&str]) -> State {
    let constraints = constraints.iter().map(ToString::to_string).collect();
    cluster_of(
        100,
        100,
        Mode::Replicated(v1::Replicated { replicas: 100 }),
        v1::Placement { constraints, ..Default::default() },
    )
}

/// Spread like random ids, and the same in each run.
fn id(number: u64) -> String {
    format!("{:016x}000000000", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn applied(mut state: State, index: u64, actions: Vec<Action>) -> State {
    state.apply(index, &v1::Command { actions, best_effort: true, ..Default::default() });
    state
}

fn plan(planner: &mut Planner, state: &State) -> Plan {
    let mut numbers = state.task_count() as u64..;
    planner.plan(state, UnixTime::EPOCH, &Inputs::default(), &mut || id(numbers.next().unwrap_or_default()).into())
}

fn planner() -> Result<Box<dyn FnOnce()>> {
    let state = cluster(&[]);
    Ok(Box::new(move || drop(black_box(plan(&mut Planner::default(), &state)))))
}

/// A planner that has created all tasks, and has nothing left to do.
fn settled(state: State) -> Result<(State, Planner)> {
    let mut planner = Planner::default();
    let state = applied(state.clone(), 3, plan(&mut planner, &state).actions);
    ensure!(plan(&mut planner, &state).actions.is_empty(), "the planner has not finished");
    Ok((state, planner))
}

fn with_waiting_tasks() -> Result<(State, Planner)> {
    let (state, planner) = settled(cluster(&["node.labels.missing==1"]))?;
    ensure!(state.pending_tasks().count() == 10_000, "tasks do not wait");
    Ok((state, planner))
}

/// Plans and applies a round after each action.
fn rounds(mut state: State, mut planner: Planner, actions: Vec<Action>) -> Box<dyn FnOnce()> {
    Box::new(move || {
        for (index, action) in (4..).step_by(2).zip(actions) {
            state = applied(state, index, vec![action]);
            let planned = plan(&mut planner, &state).actions;
            if !planned.is_empty() {
                state = applied(state, index + 1, planned);
            }
        }
        std::mem::forget((planner, state));
    })
}

fn waiting() -> Result<Box<dyn FnOnce()>> {
    let (state, mut planner) = with_waiting_tasks()?;
    Ok(Box::new(move || {
        (0..1000).for_each(|_| drop(black_box(plan(&mut planner, &state))));
        std::mem::forget((planner, state));
    }))
}

fn facts() -> Result<Box<dyn FnOnce()>> {
    let (state, planner) = with_waiting_tasks()?;
    let facts = (0..100).map(|number| Action::put(v1::NodeFacts { id: id(number), ..Default::default() }));
    Ok(rounds(state, planner, facts.collect()))
}

fn labels() -> Result<Box<dyn FnOnce()>> {
    let (state, planner) = with_waiting_tasks()?;
    let annotations = Some(v1::Annotations { labels: [("zone".into(), "a".into())].into(), ..Default::default() });
    let spec = Some(v1::NodeSpec { annotations, ..Default::default() });
    let labelled =
        state.nodes().map(|node| Action::put(v1::Node { spec: spec.clone(), ..node.as_ref().clone() })).collect();
    Ok(rounds(state, planner, labelled))
}

fn spread() -> Result<Box<dyn FnOnce()>> {
    let placement = v1::Placement { spread: vec!["node.labels.zone".into()], ..Default::default() };
    let state = cluster_of(5000, 1, Mode::Replicated(v1::Replicated { replicas: 5000 }), placement);
    Ok(Box::new(move || drop(black_box(plan(&mut Planner::default(), &state)))))
}

fn joins() -> Result<Box<dyn FnOnce()>> {
    let (state, planner) = settled(cluster_of(5000, 1, Mode::Global(v1::Global {}), v1::Placement::default()))?;
    Ok(rounds(state, planner, (5000..5100).map(node).map(Action::put).collect()))
}

fn former_secret() -> Result<Box<dyn FnOnce()>> {
    let (state, mut annotations) = (cluster(&[]), v1::Annotations::named("password"));
    annotations.mark_former(&id(0));
    let spec = Some(v1::SecretSpec { annotations: Some(annotations), ..Default::default() });
    let secret = v1::Secret { id: id(0), spec, ..Default::default() };
    let mut spec = state.services().next().context("no service")?.spec().clone();
    spec.annotations = Some(v1::Annotations::named("user"));
    spec.mode = Some(Mode::Replicated(v1::Replicated { replicas: 1 }));
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    container.secrets.push(v1::SecretReference { secret_id: id(0), ..Default::default() });
    let user = v1::Service { id: id(100), spec: Some(spec), ..Default::default() };
    let (state, planner) = settled(applied(state, 2, vec![Action::put(secret), Action::put(user)]))?;
    ensure!(state.former_secrets().count() == 1, "the secret is gone");
    let status = Some(v1::TaskStatus { state: v1::TaskState::Running.into(), ..Default::default() });
    let reports = (0..100)
        .map(|number| Action::new(v1::TaskChange { id: id(number), status: status.clone(), ..Default::default() }));
    Ok(rounds(state, planner, reports.collect()))
}

fn state() -> Result<Box<dyn FnOnce()>> {
    let state = cluster(&[]);
    let actions = plan(&mut Planner::default(), &state).actions;
    Ok(Box::new(move || std::mem::forget(black_box(applied(state, 2, actions)))))
}

fn assignments() -> Result<Box<dyn FnOnce()>> {
    let old = cluster(&[]);
    let new = applied(old.clone(), 2, plan(&mut Planner::default(), &old).actions);
    Ok(Box::new(move || std::mem::forget((black_box(Delta::between(&old, &new)), new))))
}

/// A node on one network, with 100 services of 10 endpoints.
fn desired() -> net::Desired {
    let at = |number: u32| Ipv4Addr::from(0x0a01_0000 + number);
    let endpoint = |number: u32| net::Endpoint {
        task_id: format!("task{number}"),
        name: format!("task{number}"),
        hostname: String::new(),
        node_id: "other".into(),
        underlay: Ipv4Addr::new(192, 0, 2, 2).into(),
        ready: true,
        addresses: [("net".to_owned(), at(1000 + number))].into(),
    };
    let service = |number: u32| {
        let networks =
            [("net".to_owned(), net::ServiceNetwork { vip: Some(at(2 + number)), aliases: Vec::new() })].into();
        let (name, endpoints) = (format!("service{number}"), (number * 10..number * 10 + 10).map(endpoint).collect());
        (name.clone(), Arc::new(net::Service { id: name.clone(), name, networks, ports: Vec::new(), endpoints }))
    };
    let overlay = net::Overlay::new("net", "net", 4096, net::Ipv4Net::new_assert(at(0), 16), at(1));
    net::Desired {
        swarm: Some("swarm".into()),
        networks: [("net".to_owned(), Arc::new(net::Network::Overlay(overlay)))].into(),
        services: (0..100).map(service).collect(),
        ..net::Desired::default()
    }
}

fn network() -> Result<Box<dyn FnOnce()>> {
    let (mut desired, mut planner) = (desired(), net::Planner::new(net::Config::default()));
    let facts = net::Facts { mtu: 1500, ..net::Facts::default() };
    let mut last = planner.next(&Arc::new(desired.clone()), &facts);
    Ok(Box::new(move || {
        for name in desired.services.keys().cloned().collect::<Vec<_>>() {
            desired.services.entry(name).and_modify(|service| drop(Arc::make_mut(service).endpoints.pop()));
            let next = planner.next(&Arc::new(desired.clone()), &facts);
            let observed =
                last.namespaces.iter().map(|(id, planned)| (id.clone(), Arc::clone(planned.image()))).collect();
            black_box(net::diff(&observed, &observed, &next.namespaces, planner.config()));
            last = next;
        }
    }))
}

fn dns() -> Result<Box<dyn FnOnce()>> {
    let (names, scope) = (net::NameTable::new(&desired()), net::Scope::on(&["net"]));
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii("tasks.service7.")?, RecordType::A));
    let query = query.to_vec()?;
    let answer = move |rotation| skep_resolver::reply(&query, &names, &scope, rotation, true);
    let skep_resolver::Reply::Answer(first) = answer(0) else { bail!("the name is not known") };
    ensure!(Message::from_vec(&first)?.answers.len() == 10, "the name has other addresses");
    Ok(Box::new(move || (0..10_000).for_each(|rotation| drop(black_box(answer(rotation))))))
}
