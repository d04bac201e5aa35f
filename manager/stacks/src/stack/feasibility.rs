//! Refuses the services of a deployment whose tasks the nodes would reject, or could never take. It counts only what a
//! node is, and not how full it is or whether it is up. What is not known about a node or an image is no obstacle.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::template::{self, Field};
use skep_domain::constraint::{Class, architecture};
use skep_domain::text::names;
use skep_proto::id::{ConfigId, NetworkId, SecretId};
use skep_proto::network::is_encrypted;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Availability, Node, NodeState, ServiceSpec, ServiceSurvey, Task};
use skep_proto::{ONE_CPU, secret_templates};
use skep_state::State;

use super::content;
use super::error::Error;
use super::preview::Preview;

/// The most obstacles that a refusal names.
const MAX_NAMED: usize = 3;
/// The most nodes for which a template that fails is tried. Few templates depend on their node.
const MAX_TEMPLATE_NODES: usize = 8;

/// Why a node can't run the tasks of a service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Obstacle {
    cause: String,
    hint: &'static str,
}

/// Checks the services of a revision. `specs`: as they are after the deployment.
pub(super) fn check(
    state: &State,
    specs: &[&ServiceSpec],
    preview: &Preview,
    surveys: &BTreeMap<String, ServiceSurvey>,
) -> Result<(), Error> {
    let data_nodes = LazyCell::new(|| skep_domain::volumes::data_nodes(state, specs));
    for spec in specs {
        let name = &spec.annotations().name;
        let is_global = match spec.mode {
            Some(Mode::Replicated(replicated)) if replicated.replicas == 0 => continue,
            Some(Mode::ReplicatedJob(job)) if job.total_completions == 0 => continue,
            mode => matches!(mode, Some(Mode::Global(_) | Mode::GlobalJob(_))),
        };
        // A service that already can't run does not prevent changes of the others.
        if !preview.changes_service(name) {
            continue;
        }
        let survey = &applicable(surveys.get(name).cloned().unwrap_or_default(), spec);
        if !survey.image_refusal.is_empty() {
            return Err(Error::refused(format!("service {name}: {}", survey.image_refusal), &survey.image_hint));
        }
        let class = Class::of(spec.task().placement());
        let suitable = || state.nodes().filter(|node| class.check(node).is_ok());
        let failure = |node: &Arc<Node>| template_failure(&preview.after, spec, node);
        let failures: Option<Vec<String>> = suitable().take(MAX_TEMPLATE_NODES).map(failure).collect();
        if let Some(why) = failures.iter().flatten().next() {
            return Err(Error::refused(
                format!("service {name}: {why}"),
                "correct the template, or remove template_driver",
            ));
        }
        let (mut blocked, mut has_node) = (Vec::new(), false);
        let needs_all = is_global && skep_domain::defaults::update(spec.update.as_ref()).max_failure_ratio <= 0.0;
        for node in suitable() {
            let rejection = rejection(&preview.after, spec, survey, node);
            // Each available node gets a task of a global service, and one that is rejected fails the deployment.
            let is_decisive = needs_all && rejection.is_some() && is_available(node);
            match rejection.or_else(|| shortage(spec, node)) {
                Some(obstacle) => blocked.push((obstacle, node.as_ref(), is_decisive)),
                None => has_node = true,
            }
        }
        let subject = if !has_node {
            "no node can run its tasks"
        } else if is_global {
            blocked.retain(|(_, _, is_decisive)| *is_decisive);
            "some of its nodes can't run its tasks"
        } else {
            blocked.retain(|(_, node, _)| data_nodes.get(name).is_some_and(|id| *id == node.id()));
            "the node with its data can't run its tasks"
        };
        refuse(name, subject, blocked.into_iter().map(|(obstacle, node, _)| (obstacle, node)))?;
    }
    Ok(())
}

/// A survey without its facts about another image. A service that follows its tag may keep an earlier one.
fn applicable(survey: ServiceSurvey, spec: &ServiceSpec) -> ServiceSurvey {
    let digest = skep_proto::image::digest(spec.task().container());
    if survey.image_digest.is_empty() || digest == Some(survey.image_digest.as_str()) {
        return survey;
    }
    ServiceSurvey { node_refusals: survey.node_refusals, ..ServiceSurvey::default() }
}

fn is_available(node: &Node) -> bool {
    node.status().state() == NodeState::Ready && node.spec().availability() == Availability::Active
}

/// Fails unless `blocked` is empty.
fn refuse<'a>(service: &str, subject: &str, blocked: impl Iterator<Item = (Obstacle, &'a Node)>) -> Result<(), Error> {
    let mut nodes: BTreeMap<Obstacle, Vec<&str>> = BTreeMap::new();
    blocked.for_each(|(obstacle, node)| nodes.entry(obstacle).or_default().push(node.name()));
    let Some(hint) = nodes.keys().next().map(|first| first.hint) else { return Ok(()) };
    let clause = |(Obstacle { cause, .. }, nodes): (Obstacle, Vec<&str>)| format!("on {}, {cause}", names(nodes));
    let causes: Vec<String> = nodes.into_iter().take(MAX_NAMED).map(clause).collect();
    Err(Error::refused(format!("service {service}: {subject}: {}", causes.join("; ")), hint))
}

/// Why a node would reject a task. `after`: the state with the networks of the deployment.
fn rejection(after: &State, spec: &ServiceSpec, survey: &ServiceSurvey, node: &Node) -> Option<Obstacle> {
    let description = node.description();
    let own = architecture(&description.platform().architecture);
    // 64-bit CPUs run the programs of their 32-bit predecessors.
    let runs = |offered: &String| {
        let offered = architecture(offered);
        offered == own || [("amd64", "386"), ("arm64", "arm")].contains(&(&own, &offered))
    };
    let mut networks =
        spec.task().networks.iter().filter_map(|attachment| after.network(NetworkId::new(&attachment.target)));
    let permissions = spec.task().container().required_permissions();
    let (cause, hint) =
        if let Some(permission) = permissions.into_iter().find(|permission| description.forbids(*permission)) {
            (
                format!("the setting allow-services does not include {}", permission.name()),
                "add that to the settings of the node, and restart its daemon",
            )
        } else if !own.is_empty() && !survey.architectures.is_empty() && !survey.architectures.iter().any(runs) {
            (
                format!("the architecture is {own}, and the image is for {}", survey.architectures.join(", ")),
                "use an image for that architecture, or choose other nodes with a constraint",
            )
        } else if !description.data_path_address.is_empty()
            && description.tunnel_key.is_empty()
            && let Some(network) = networks.find(|network| is_encrypted(&network.spec().driver().options))
        {
            (
                format!("network {} can't be encrypted", network.spec().annotations().name),
                "load the kernel module tun on the node, and restart its daemon",
            )
        } else {
            (
                survey.node_refusals.get(&node.id)?.clone(),
                "correct that on the node, or choose other nodes with a constraint",
            )
        };
    Some(Obstacle { cause, hint })
}

/// Why a node could not expand a secret or config of the first task.
fn template_failure(after: &State, spec: &ServiceSpec, node: &Node) -> Option<String> {
    let (container, own) = (spec.task().container(), spec.annotations());
    let secret = |id: &SecretId| after.secret(id)?.spec.clone();
    let config = |id: &ConfigId| after.config(id)?.spec.clone();
    let secrets = container.secrets.iter().filter_map(|reference| {
        let spec = secret(reference.secret_id())?;
        spec.templating.map(|_| (format!("secret {}", reference.secret_name), spec.data))
    });
    let configs = container.configs.iter().filter_map(|reference| {
        let spec = config(reference.config_id())?;
        spec.templating.map(|_| (format!("config {}", reference.config_name), spec.data))
    });
    // The id of the node stands for those that do not exist yet.
    let (id, slot) = (&node.id, u64::from(!spec.is_global()));
    let name = format!("{}.{slot}.{id}", own.name);
    let task = Task { id: id.clone(), service_id: id.clone(), node_id: id.clone(), name, slot, ..Task::default() };
    let placeholder =
        |field: &Field| skep_proto::placeholder(field, &task, (&own.name, &own.labels), node.description());
    let call = |call: &str, argument: &str| {
        let secret = |id: &SecretId| Some(secret(id)?.data.to_vec());
        secret_templates::value(secret, |id| Some(config(id)?.data.to_vec()), container, call, argument)
    };
    secrets.chain(configs).find_map(|(file, data)| {
        skep_domain::interrupt::checkpoint();
        let why = match std::str::from_utf8(&data) {
            Ok(text) => template::expand_file(text, placeholder, call).err()?.to_string(),
            Err(_) => "it is not UTF-8 text".to_owned(),
        };
        Some(format!("the template of {file} can't be expanded: {why}"))
    })
}

/// Why the scheduler would not give a task to a node, even if that had no others.
fn shortage(spec: &ServiceSpec, node: &Node) -> Option<Obstacle> {
    let (task, total) = (spec.task(), node.description().resources?);
    let reserved = task.resources.and_then(|resources| resources.reservations).unwrap_or_default();
    let (cause, hint) = if reserved.memory_bytes > total.memory_bytes {
        let [wanted, total] = [reserved, total].map(|resources| resources.memory_bytes >> 20);
        (format!("only {total} MiB of memory can be reserved, not {wanted}"), "reserve less, or add a larger node")
    } else if reserved.nano_cpus > total.nano_cpus {
        let [wanted, total] = [reserved, total].map(|resources| resources.nano_cpus as f64 / ONE_CPU as f64);
        (format!("only {total} CPUs can be reserved, not {wanted}"), "reserve less, or add a larger node")
    } else if let Some(resource) = task.generic_resources.first() {
        (format!("there is no generic resource {}", resource.kind), "remove the reservation; for a device, use devices")
    } else {
        let driver = task.container().mounts.iter().find_map(|mount| mount.missing_driver())?;
        (format!("there is no volume driver {driver}"), "use the driver local")
    };
    Some(Obstacle { cause, hint })
}

/// Refuses a service whose new constraints exclude all nodes: its tasks would stop, and no others could start.
pub(super) fn check_constraints(state: &State, spec: &ServiceSpec) -> Result<(), Error> {
    let (name, class) = (&spec.annotations().name, Class::of(spec.task().placement()));
    let old = content::service(state, name);
    let has_tasks = match spec.mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas > 0,
        Some(Mode::ReplicatedJob(job)) => job.total_completions > 0,
        // Without tasks, it may be meant for nodes that join later.
        Some(Mode::Global(_)) => {
            old.as_ref().is_some_and(|old| state.tasks_of_service(old.id()).any(|task| task.is_ready()))
        }
        Some(Mode::GlobalJob(_)) | None => false,
    };
    let is_new = old.is_none_or(|old| Class::of(old.spec().task().placement()) != class);
    if !has_tasks || !is_new || state.nodes().any(|node| class.check(node).is_ok()) {
        return Ok(());
    }
    let constraints = spec.task().placement().constraints.join(", ");
    Err(Error::refused(
        format!("service {name}: no node satisfies its placement: {constraints}"),
        "correct the constraints, or give a node the labels first: skep node update --label-add",
    ))
}
