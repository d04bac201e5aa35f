//! The output of `show`, and traces. Tables have no ids and no times, so that they rarely change with the planner.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use skep_domain::routing::floating;
use skep_domain::text::kind_name;
use skep_domain::verification::{shown_state, traffic_state};
use skep_domain::volumes::{Mounters, catalogue, pair};
use skep_plan::standby;
use skep_proto::time::UnixTime;
use skep_proto::v1::{CopyView, Service, ServiceSpec, Task, UpdateStatus, Volume};
use skep_state::State;

use crate::check::ClusterView;
use crate::managers;
use crate::script::Listing;
use crate::world::carrier;

/// The last description of the state, with one line for each object.
#[derive(Default)]
pub(crate) struct Trace(BTreeSet<String>);

impl Trace {
    /// The lines that are new since the last call.
    pub(crate) fn changes(&mut self, state: &State) -> Vec<String> {
        let tasks = state.tasks().map(|stored| format!("task {} {}", stored.id, task(state, stored)));
        let nodes = state.nodes().map(|node| {
            let relays = node.relays.iter().map(|(peer, relay)| format!(", {peer} through {relay}")).join("");
            format!("node {} {:?}{relays}", node.id, node.status().state())
        });
        let voters = floating::of(state).map(|list| {
            let voters = list.voters.iter().map(|voter| (&voter.node_id, voter.may_hold));
            format!("voters {} {:?}", list.version, voters.collect_vec())
        });
        let updates = state.services().filter_map(|service| {
            let update = service.update_status.as_ref()?;
            Some(format!("service {} {:?}: {}", service.name(), update.state(), update.message))
        });
        let volumes = state.volumes().map(|volume| {
            let record = volume.moving.as_ref().or(volume.last_move.as_ref());
            let phase = record.map(|record| format!("{:?} {}", record.phase(), record.error));
            let standby = volume.standby.as_ref().map(|standby| format!(" {standby:?}")).unwrap_or_default();
            format!("volume {} on {} {}{standby}", volume.id, volume.node_id, phase.unwrap_or_default())
        });
        let lines = tasks.chain(nodes).chain(voters).chain(updates).chain(volumes).chain(deployments(state)).collect();
        let before = std::mem::replace(&mut self.0, lines);
        self.0.difference(&before).cloned().collect()
    }
}

pub(crate) fn table(table: Listing, view: ClusterView<'_>) -> Vec<String> {
    let ClusterView { world, state, now, .. } = view;
    let live_tasks = state.tasks().filter(|stored| !stored.observed().is_terminal());
    let mut lines: Vec<String> = match table {
        Listing::Tasks => live_tasks.map(|stored| task(state, stored)).collect(),
        Listing::Health => live_tasks.map(|stored| health(state, stored)).collect(),
        Listing::History => view.services().flat_map(|stored| history(state, stored)).collect(),
        Listing::Services => view.services().map(|stored| service(view, stored)).collect(),
        Listing::Volumes => {
            let copies = world
                .machines
                .iter()
                .flat_map(|(node, machine)| machine.disk.volumes.iter().map(move |volume| (node, volume)));
            copies.map(|(node, (name, copy))| format!("{name} on {node}: {} writers", copy.content.len())).collect()
        }
        Listing::Copies => state.volumes().map(|volume| copies(state, volume)).collect(),
        Listing::Standby => standbys(state, now),
        Listing::FloatingIp => vec![floating_ip(view)],
        Listing::Paths => paths(view),
        Listing::Stack => deployments(state).collect(),
        Listing::Status => {
            let conditions = managers::status(state, now);
            conditions
                .iter()
                .map(|condition| format!("{}: {}", condition.subject().name, kind_name(condition.kind())))
                .collect()
        }
    };
    lines.sort();
    lines
}

fn task(state: &State, task: &Task) -> String {
    let (service, spec) = (state.service(task.service_id()).unwrap_or_default(), state.spec_of(task));
    format!(
        "{}.{} {} on {}: {}{}, desired {}{} {}",
        service.name(),
        task.slot,
        spec.unwrap_or_default().container().image,
        task.node_id().map_or("no node", |id| id.as_str()),
        task.observed().word(),
        if task.status().unready { " (not ready)" } else { "" },
        task.desired_state().word(),
        if task.deregistered_version == 0 { "" } else { " (out of service)" },
        task.error(),
    )
}

/// `web.1`
fn slot_name(state: &State, task: &Task) -> String {
    format!("{}.{}", state.service(task.service_id()).unwrap_or_default().name(), task.slot)
}

fn health(state: &State, task: &Task) -> String {
    let (name, spec) = (slot_name(state, task), state.spec_of(task).unwrap_or_default());
    let (image, shown) = (&spec.container().image, shown_state(task).word());
    format!("{name} {image} is {shown}, {:?}, {:?} {}", task.health(), traffic_state(task), task.error())
}

fn history(state: &State, service: &Service) -> Vec<String> {
    let image = |spec: Option<&ServiceSpec>| spec.map_or("none", |spec| &spec.task().container().image).to_owned();
    let describe = |number: u64, spec: Option<&ServiceSpec>, author: &str, result: Option<&UpdateStatus>| {
        let mut message = result.map_or("no update", |status| &status.message).to_owned();
        for task in state.tasks_of_service(service.id()) {
            message = message.replace(&task.id, &slot_name(state, task));
        }
        format!("{} revision {number} by {author}: {}, {message}", service.name(), image(spec))
    };
    let mut lines: Vec<String> = service
        .history
        .iter()
        .map(|earlier| describe(earlier.revision, earlier.spec.as_ref(), &earlier.changed_by, earlier.result.as_ref()))
        .collect();
    lines.push(describe(service.revision, service.spec.as_ref(), &service.changed_by, service.update_status.as_ref()));
    lines.push(format!("{} rolls back to {}", service.name(), image(service.previous_spec.as_ref())));
    lines
}

fn service(view: ClusterView<'_>, service: &Service) -> String {
    let serving = view.world.processes_of(service).filter(|process| process.serves(view.now));
    let images = serving.map(|process| process.workload.image()).sorted().join(" ");
    let update = service.update_status.as_ref().map(|update| format!(", update {:?}", update.state().for_clients()));
    format!("{} serves [{images}]{}", service.name(), update.unwrap_or_default())
}

fn copies(state: &State, volume: &Volume) -> String {
    let describe = |copy: CopyView| {
        let unavailable = if copy.is_available { "" } else { " (unavailable)" };
        format!("{:?} on {}{unavailable}", copy.role(), copy.location)
    };
    let copies = catalogue::of(state, volume).into_iter().map(|copy| describe(copy.view(state, volume)));
    format!("{}: {}", volume.id, copies.format(", "))
}

/// The only table with times, because users decide by them. They depend on the nodes, and hardly on the planner.
fn standbys(state: &State, now: UnixTime) -> Vec<String> {
    let mut lines: Vec<String> = state.volumes().flat_map(|volume| standby_of(state, volume, now)).collect();
    for (volume, group) in standby::groups(state, &Mounters::new(state)) {
        let reason = group.map_err(Into::into).and_then(|group| group.require_protection(now)).err();
        let text = reason.map(|reason| format!("{} unprotected: {reason}", volume.id)).unwrap_or_default();
        lines.extend(text.lines().take(1).map(String::from));
    }
    lines
}

fn standby_of(state: &State, volume: &Volume, now: UnixTime) -> Vec<String> {
    let age = |at_ns: i64| format!("{} s ago", now.since(UnixTime::from_ns(at_ns)).as_secs());
    let (mut lines, record) = (Vec::new(), volume.standby.clone().unwrap_or_default());
    if let Some(view) = pair::view(state, volume) {
        let copy = match (view.is_current, view.content_ns) {
            (true, 0) => "current".to_owned(),
            (false, 0) => "incomplete".to_owned(),
            (_, at_ns) => format!("of {}", age(at_ns)),
        };
        let lease = match (record.epoch, view.is_automatic) {
            (_, true) => "fenced",
            (0, false) => "no epoch",
            (_, false) => "not fenced yet",
        };
        let (name, primary) = (&volume.id, &volume.node_id);
        lines.push(format!("{name} on {primary}, standby [{}]: {copy}, {lease}", view.hostname));
    }
    if let Some(moving) = &volume.moving {
        lines.push(format!("{} moves to {}: {:?}", volume.id, moving.target_node_id, moving.phase()));
    }
    if let Some(lost) = volume.last_move.as_ref().and_then(|record| record.lost) {
        let until = if lost.until_ns == 0 { "an unknown time".to_owned() } else { age(lost.until_ns) };
        lines.push(format!("{} saved no writes from {} until {until}", volume.id, age(lost.from_ns)));
    }
    lines
}

fn floating_ip(view: ClusterView<'_>) -> String {
    let holders = view.world.machines.values().filter(|machine| machine.floating.address_until > view.now);
    let voters = floating::of(view.state).unwrap_or_default().voters;
    let voters = voters.iter().map(|voter| &voter.node_id).sorted().join(" ");
    format!("on [{}], voters [{voters}]", holders.map(|machine| &machine.name).join(" "))
}

fn paths(view: ClusterView<'_>) -> Vec<String> {
    let pairs = view.world.machines.values().array_combinations();
    let lines = pairs.filter_map(|[a, b]| match carrier(a, b).filter(|_| view.world.can_exchange(a, b, view.now)) {
        None => Some(format!("{} and {}: no path", a.name, b.name)),
        Some(relay) => (*relay != b.name).then(|| format!("{} and {}: through {relay}", a.name, b.name)),
    });
    lines.collect()
}

fn deployments(state: &State) -> impl Iterator<Item = String> {
    let all = state.stacks().flat_map(|stack| &stack.deployments);
    all.map(|deployment| {
        format!("revision {} {:?} {}", deployment.number, deployment.result(), deployment.failed_service)
    })
}
