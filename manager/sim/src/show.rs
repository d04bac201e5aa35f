//! The output of `show`, and traces. Tables have no ids and no times, so that they rarely change with the planner.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use skep_domain::text::kind_name;
use skep_domain::volumes::{Mounters, pair};
use skep_plan::standby;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Task, Volume};
use skep_state::State;

use crate::check::ClusterView;
use crate::managers;
use crate::script::Listing;

/// The last description of the state, with one line for each object.
#[derive(Default)]
pub(crate) struct Trace(BTreeSet<String>);

impl Trace {
    /// The lines that are new since the last call.
    pub(crate) fn changes(&mut self, state: &State) -> Vec<String> {
        let tasks = state.tasks().map(|stored| format!("task {} {}", stored.id, task(state, stored)));
        let nodes = state.nodes().map(|node| format!("node {} {:?}", node.id, node.status().state()));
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
        let lines = tasks.chain(nodes).chain(updates).chain(volumes).chain(deployments(state)).collect();
        let before = std::mem::replace(&mut self.0, lines);
        self.0.difference(&before).cloned().collect()
    }
}

pub(crate) fn table(table: Listing, view: ClusterView<'_>) -> Vec<String> {
    let ClusterView { world, state, now } = view;
    let mut lines: Vec<String> = match table {
        Listing::Tasks => {
            state.tasks().filter(|stored| !stored.observed().is_terminal()).map(|stored| task(state, stored)).collect()
        }
        Listing::Services => view.services().map(|stored| service(view, stored)).collect(),
        Listing::Volumes => {
            let copies = world
                .machines
                .iter()
                .flat_map(|(node, machine)| machine.disk.volumes.iter().map(move |volume| (node, volume)));
            copies.map(|(node, (name, copy))| format!("{name} on {node}: {} writers", copy.content.len())).collect()
        }
        Listing::Standby => standbys(state, now),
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

fn service(view: ClusterView<'_>, service: &Service) -> String {
    let serving = view.world.processes_of(service).filter(|process| process.serves(view.now));
    let images = serving.map(|process| process.workload.image()).sorted().join(" ");
    let update = service.update_status.as_ref().map(|update| format!(", update {:?}", update.state()));
    format!("{} serves [{images}]{}", service.name(), update.unwrap_or_default())
}

/// Times are in seconds before now, so use this only where they do not depend on the planner.
fn standbys(state: &State, now: UnixTime) -> Vec<String> {
    let mut lines: Vec<String> = state.volumes().flat_map(|volume| standby_of(state, volume, now)).collect();
    for (volume, group) in standby::groups(state, &Mounters::new(state)) {
        let reason = group.map_err(Into::into).and_then(|group| group.require_protection(now)).err();
        lines.extend(reason.map(|reason| format!("{} unprotected: {reason}", volume.id)));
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
        let (name, primary, former) = (&volume.id, &volume.node_id, record.former.keys().join(" "));
        lines.push(format!("{name} on {primary}, standby [{}], former [{former}]: {copy}, {lease}", view.hostname));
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

fn deployments(state: &State) -> impl Iterator<Item = String> {
    let all = state.stacks().flat_map(|stack| &stack.deployments);
    all.map(|deployment| {
        format!("revision {} {:?} {}", deployment.number, deployment.result(), deployment.failed_service)
    })
}
