//! `skep node inspect --pretty`, in Docker's layout.

use std::collections::BTreeMap;
use std::fmt::Display;

use anyhow::Result;
use skep_client::nodes::NodeExt as _;
use skep_model::docker::{EngineDescriptionPlugins, Node, NodeDescription, TlsInfo};
use skep_model::swarm::NodeDetails;

use crate::ui::human;
use crate::ui::output::line;
use crate::ui::style::Tone;

/// Prints a node.
pub(super) fn print(NodeDetails { node, behind_nat }: &NodeDetails) -> Result<()> {
    line(format!("ID:\t\t\t{}", node.id()))?;
    let labels: BTreeMap<_, _> = node.spec.iter().flat_map(|spec| &spec.labels).flatten().collect();
    if !labels.is_empty() {
        line("Labels:")?;
    }
    labels.iter().try_for_each(|(name, value)| line(format!(" - {name}={value}")))?;
    line(format!("Hostname:              \t{}", node.hostname()))?;
    line(format!("Joined at:             \t{}", node.created_at.as_deref().unwrap_or_default()))?;
    status(node, *behind_nat)?;
    machine(node.description.clone().unwrap_or_default())?;
    line(format!("Engine Version:\t\t{}", node.engine_version()))?;
    node.tls().cloned().map_or(Ok(()), tls)
}

fn status(node: &Node, behind_nat: bool) -> Result<()> {
    line("Status:")?;
    line(format!(" State:\t\t\t{}", state(node.state())))?;
    if !node.message().is_empty() {
        line(format!(" Message:              \t{}", node.message()))?;
    }
    line(format!(" Availability:         \t{}", state(node.availability())))?;
    line(format!(" Address:\t\t{}", node.address()))?;
    if behind_nat {
        line(" Behind NAT:\t\tYes")?;
    }
    let Some(reachability) = node.reachability() else { return Ok(()) };
    line("Manager Status:")?;
    line(format!(" Address:\t\t{}", node.manager_address().unwrap_or_default()))?;
    line(format!(" Raft Status:\t\t{}", state(reachability)))?;
    line(format!(" Leader:\t\t{}", if node.is_leader() { "Yes" } else { "No" }))
}

fn state(state: impl Display) -> String {
    let word = human::title(state);
    Tone::of_state(&word).paint(&word)
}

fn machine(description: NodeDescription) -> Result<()> {
    let platform = description.platform.unwrap_or_default();
    line("Platform:")?;
    line(format!(" Operating System:\t{}", platform.os.unwrap_or_default()))?;
    line(format!(" Architecture:\t\t{}", platform.architecture.unwrap_or_default()))?;
    let resources = description.resources.unwrap_or_default();
    line("Resources:")?;
    line(format!(" CPUs:\t\t\t{}", resources.nano_cpus.unwrap_or(0) / 1_000_000_000))?;
    line(format!(" Memory:\t\t{}", human::binary_size(resources.memory_bytes.unwrap_or(0) as f64)))?;
    plugins(description.engine.and_then(|engine| engine.plugins).unwrap_or_default())
}

/// Prints the names of plugins, one line for each type.
fn plugins(plugins: Vec<EngineDescriptionPlugins>) -> Result<()> {
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for plugin in plugins {
        kinds.entry(plugin.typ.unwrap_or_default()).or_default().extend(plugin.name);
    }
    if !kinds.is_empty() {
        line("Plugins:")?;
    }
    kinds.iter().try_for_each(|(kind, names)| line(format!(" {kind}:\t\t{}", names.join(", "))))
}

fn tls(tls: TlsInfo) -> Result<()> {
    line(format!("TLS Info:\n TrustRoot:\n{}\n", tls.trust_root.unwrap_or_default().trim_end()))?;
    line(format!(" Issuer Subject:\t{}", tls.cert_issuer_subject.unwrap_or_default()))?;
    line(format!(" Issuer Public Key:\t{}", tls.cert_issuer_public_key.unwrap_or_default()))
}
