//! Names the requirements for which a task has no node. Its own error has Docker's text, which only counts nodes.

use skep_common::phrases::{CONSTRAINTS_NOT_SATISFIED, INSUFFICIENT_RESOURCES};
use skep_domain::constraint::Class;
use skep_proto::ONE_CPU;
use skep_proto::v1::{Placement, Service, TaskSpec};
use skep_state::State;

/// The error of a task without a node, followed by the constraints and reservations to which it refers.
pub fn explain(state: &State, service: &Service, error: &str) -> String {
    let spec = service.spec().task();
    let mut parts = vec![error.to_owned()];
    if CONSTRAINTS_NOT_SATISFIED.is_in(error) {
        parts.extend(constraints(state, spec));
    }
    if INSUFFICIENT_RESOURCES.is_in(error) {
        parts.extend(reservations(spec));
    }
    parts.join("; ")
}

/// The first constraint that no node satisfies, or else all of them.
fn constraints(state: &State, spec: &TaskSpec) -> Option<String> {
    let all = &spec.placement().constraints;
    let excludes_all_nodes = |constraint: &&String| {
        let class = Class::of(&Placement { constraints: vec![(*constraint).clone()], ..Placement::default() });
        state.nodes().all(|node| class.check(node).is_err())
    };
    match all.iter().find(excludes_all_nodes) {
        Some(constraint) => Some(format!("no node satisfies {constraint}")),
        None => (!all.is_empty()).then(|| format!("the service requires {}", all.join(" and "))),
    }
}

fn reservations(spec: &TaskSpec) -> Option<String> {
    let reserved = spec.resources.and_then(|resources| resources.reservations).unwrap_or_default();
    let mut amounts = Vec::new();
    if reserved.nano_cpus > 0 {
        let unit = if reserved.nano_cpus == ONE_CPU { "CPU" } else { "CPUs" };
        amounts.push(format!("{} {unit}", reserved.nano_cpus as f64 / ONE_CPU as f64));
    }
    if reserved.memory_bytes > 0 {
        amounts.push(format!("{} MiB of memory", reserved.memory_bytes >> 20));
    }
    amounts.extend(spec.generic_resources.iter().map(|resource| format!("the generic resource {}", resource.kind)));
    (!amounts.is_empty()).then(|| format!("each task reserves {}", amounts.join(" and ")))
}
