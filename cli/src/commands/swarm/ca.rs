//! `skep swarm ca`: prints the root certificate of the swarm, and rotates the root CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use skep_client::nodes::NodeExt as _;
use skep_client::swarm::SwarmExt as _;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_model::docker::{Node, NodeState, Swarm};

use crate::flags::{input, parse};
use crate::ui::output::{line, note};

/// Interval between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of nodes that a message names.
const MAX_NAMES: usize = 10;

/// Flags of `ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct Ca {
    /// Rotate the root CA. Without --ca-cert, a new CA is generated
    #[arg(long)]
    rotate: bool,
    /// Root certificate of the new CA (PEM)
    #[arg(long, value_name = "FILE", requires = "rotate")]
    ca_cert: Option<PathBuf>,
    /// Private key of the new CA (PEM, not encrypted)
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Validity period for node certificates, e.g. 2160h
    #[arg(long, value_name = "DURATION", requires = "rotate")]
    cert_expiry: Option<String>,
    /// Not supported: managers sign the certificates of nodes
    #[arg(long, value_name = "SPEC", requires = "rotate")]
    external_ca: Option<String>,
    /// Exit immediately instead of waiting until all nodes have new certificates
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Runs the command.
pub(super) async fn run(client: &Client, args: Ca) -> Result<()> {
    if args.external_ca.is_some() {
        let message = "--external-ca is not supported: managers sign the certificates of nodes";
        bail!(Hinted::new(message, "use --ca-cert and --ca-key"));
    }
    let swarm = client.swarm().get().await?;
    if !args.rotate {
        return line(swarm.trust_root().trim_end());
    }
    let mut spec = swarm.spec.clone().unwrap_or_default();
    let ca = spec.ca_config.get_or_insert_default();
    if let Some(expiry) = &args.cert_expiry {
        ca.node_cert_expiry = Some(parse::nanoseconds(expiry)?);
    }
    match &args.ca_cert {
        Some(certificate) => {
            ca.signing_ca_cert = Some(read(certificate)?);
            ca.signing_ca_key = args.ca_key.as_deref().map(read).transpose()?;
        }
        None => ca.force_rotate = Some(ca.force_rotate.unwrap_or(0).wrapping_add(1)),
    }
    client.swarm().update(&swarm, &spec).await?;
    if args.detach {
        return Ok(());
    }
    tokio::select! {
        done = wait(client, args.quiet) => done,
        _ = tokio::signal::ctrl_c() => {
            bail!("interrupted; the rotation continues in background: \"skep node ls --format '{{{{.Hostname}}}} {{{{.TLSStatus}}}}'\" shows its progress")
        }
    }
}

fn read(path: &Path) -> Result<String> {
    input::read_text(path).with_context(|| format!("{} can't be read", path.display()))
}

/// Waits until the rotation has ended, and prints the new root certificate.
async fn wait(client: &Client, quiet: bool) -> Result<()> {
    let mut shown = String::new();
    loop {
        let (swarm, nodes) = (client.swarm().get().await?, client.nodes().list(&Filters::default()).await?);
        let Some(waits_for) = remaining(&swarm, &nodes) else { return line(swarm.trust_root().trim_end()) };
        if !quiet && waits_for != shown {
            note(&waits_for);
            shown = waits_for;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What the rotation waits for. `None` if it has ended. Nodes that are down then get the new root certificate when they
/// are back.
fn remaining(swarm: &Swarm, nodes: &[Node]) -> Option<String> {
    let rotating = swarm.root_rotation_in_progress == Some(true);
    let is_awaited =
        |node: &&Node| node.tls() != swarm.tls_info.as_ref() && (rotating || node.state() == NodeState::READY);
    let outdated: Vec<&Node> = nodes.iter().filter(is_awaited).collect();
    if !rotating && outdated.is_empty() {
        return None;
    }
    let mut names: Vec<String> = outdated.iter().take(MAX_NAMES).map(|node| name(node)).collect();
    if outdated.len() > MAX_NAMES {
        names.push(format!("{} more", outdated.len() - MAX_NAMES));
    }
    let (what, done) = (if rotating { "certificates" } else { "root certificates" }, nodes.len() - outdated.len());
    let mut text = format!("rotated {what}: {done}/{} nodes", nodes.len());
    if !names.is_empty() {
        text += &format!("; waiting for {}", names.join(", "));
    }
    Some(text)
}

fn name(node: &Node) -> String {
    let name = if node.hostname().is_empty() { node.id() } else { node.hostname() };
    match node.state() {
        NodeState::READY => name.to_owned(),
        _ => format!("{name} (down: start it, or remove it with \"skep node rm --force\")"),
    }
}

#[cfg(test)]
mod tests {
    use skep_model::docker::{NodeDescription, NodeStatus, TlsInfo};

    use super::*;

    #[test]
    fn the_progress_names_the_nodes_without_a_new_certificate() {
        let tls = |issuer: &str, root: &str| {
            let (trust_root, cert_issuer_public_key) = (Some(root.to_owned()), Some(issuer.to_owned()));
            Some(TlsInfo { trust_root, cert_issuer_public_key, ..TlsInfo::default() })
        };
        let node = |name: &str, state, tls_info| Node {
            description: Some(NodeDescription {
                hostname: Some(name.to_owned()),
                tls_info,
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus { state: Some(state), ..NodeStatus::default() }),
            ..Node::default()
        };
        let swarm =
            |rotating, tls_info| Swarm { root_rotation_in_progress: Some(rotating), tls_info, ..Swarm::default() };
        let nodes = [
            node("a", NodeState::READY, tls("new", "old")),
            node("b", NodeState::READY, tls("old", "old")),
            node("c", NodeState::DOWN, tls("old", "old")),
        ];
        let down = "c (down: start it, or remove it with \"skep node rm --force\")";
        let rotating = swarm(true, tls("new", "old"));
        let expected = format!("rotated certificates: 1/3 nodes; waiting for b, {down}");
        assert_eq!(remaining(&rotating, &nodes), Some(expected));
        assert_eq!(remaining(&rotating, &nodes[..1]).as_deref(), Some("rotated certificates: 1/1 nodes"));
        let ended = swarm(false, tls("new", "new"));
        let expected = "rotated root certificates: 1/2 nodes; waiting for a";
        let after = [node("a", NodeState::READY, tls("new", "old")), node("c", NodeState::DOWN, tls("new", "old"))];
        assert_eq!(remaining(&ended, &after).as_deref(), Some(expected));
        assert_eq!(remaining(&ended, &after[1..]), None);
    }
}
