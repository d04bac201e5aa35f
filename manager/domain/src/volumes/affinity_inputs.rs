//! Names the parts of the state from which a [`VolumeAffinity`](super::VolumeAffinity) was computed, and finds those
//! that a change concerns. So a task that waits for its data is read again only if its volume affinity may differ.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{NodeFacts, Service, Stack};
use skep_state::{Difference, State};

use super::mounters::name_prefixes;
use super::records::changed_reports;
use super::reports::{is_absent, read_report};
use crate::round::dirty::{changed_in, nodes_of_tasks, versions};

/// A part of the state. The task and its own service are always inputs, too.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AffinityInput {
    /// The object with this id, whether its node has the data, and whether a task is about to create it.
    Volume(String),
    /// All objects and all reports about volumes with this name.
    Copies(String),
    /// The specifications that mount this name or path.
    Mounts(String),
    /// The deployments of this stack, and the specifications of its services.
    Stack(String),
    /// The objects of all nodes.
    Nodes,
    /// The nodes that have not reported their volumes.
    Unreported,
}

/// The inputs that may differ. `view`: the new state.
pub fn changed_inputs(view: &State, difference: &Difference) -> Vec<RangeInclusive<AffinityInput>> {
    let mut inputs = changed_data(view, difference);
    inputs.extend((!difference.nodes.is_empty()).then_some(AffinityInput::Nodes));
    if versions(&difference.nodes).any(|node| read_report(view, &node.id, |report| report.restored) != Some(false))
        || changed_in(&difference.node_facts, NodeFacts::has_volume_report).next().is_some()
    {
        inputs.insert(AffinityInput::Unreported);
    }
    inputs.extend(versions(&difference.stacks).map(|stack| AffinityInput::Stack(stack.id.clone())));
    let mut ranges = Vec::new();
    for service in changed_in(&difference.services, |service: &Service| (&service.spec, service.removing)) {
        inputs.extend(service.spec().annotations().stack().map(|stack| AffinityInput::Stack(stack.to_owned())));
        ranges.extend(name_prefixes(service).map(|prefix| with_prefix(AffinityInput::Mounts, &prefix)));
    }
    // The services of a deployment count from its start.
    let mut deployments =
        changed_in(&difference.stacks, |stack: &Stack| stack.deploying().map(|deployment| &deployment.parts));
    if deployments.next().is_some() || !difference.stack_revisions.is_empty() {
        ranges.extend([with_prefix(AffinityInput::Mounts, ""), with_prefix(AffinityInput::Stack, "")]);
    }
    ranges.extend(inputs.into_iter().map(|input| input.clone()..=input));
    ranges
}

/// The inputs of the kinds [`AffinityInput::Volume`] and [`AffinityInput::Copies`] that may differ.
fn changed_data(view: &State, difference: &Difference) -> BTreeSet<AffinityInput> {
    let renamed: Vec<&NodeId> = changed_in(&difference.nodes, |node| node.name()).map(|node| node.id()).collect();
    let with_other_names = changed_in(&difference.node_facts, |facts: &NodeFacts| {
        facts.volumes.as_ref().map(|report| (report.partial, report.present.keys().collect::<Vec<_>>()))
    });
    let nodes = renamed.iter().copied().chain(with_other_names.map(|facts| NodeId::new(&facts.id)));
    let mut volumes: Vec<_> =
        nodes.flat_map(|id| view.volumes_of_node(id)).chain(versions(&difference.volumes)).collect();
    if view.has_volume_without_data() {
        let beside_tasks = nodes_of_tasks(difference).into_iter().flat_map(|id| view.volumes_of_node(id));
        volumes.extend(beside_tasks.filter(|volume| !volume.has_data && is_absent(view, volume)));
    }
    let of_renamed = renamed.iter().filter_map(|id| view.node_facts(NodeFactsId::new(id.as_str())));
    let facts: Vec<Arc<NodeFacts>> = of_renamed.chain(changed_reports(difference).cloned()).collect();
    let reports = facts.iter().filter_map(|facts| facts.volumes.as_ref());
    let reported = reports.flat_map(|report| report.present.keys().chain(report.leftovers())).map(String::as_str);
    let names = reported.chain(volumes.iter().map(|volume| volume.name()));
    let objects = volumes.iter().map(|volume| AffinityInput::Volume(volume.id.clone()));
    objects.chain(names.map(|name| AffinityInput::Copies(name.to_owned()))).collect()
}

fn with_prefix(kind: fn(String) -> AffinityInput, prefix: &str) -> RangeInclusive<AffinityInput> {
    kind(prefix.to_owned())..=kind(format!("{prefix}{}", char::MAX))
}
