//! `skep swarm ca`: prints the root certificate of the swarm, and rotates the root CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::client::{Client, Untyped};
use crate::flags::parse;
use crate::ui::output::{line, note};
use crate::value::At;

/// Interval between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of nodes that a message names.
const MAX_NAMES: usize = 10;

/// Flags of `ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct Ca {
    /// Replace the root CA; without --ca-cert, a new one is created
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
        bail!(
            "--external-ca is not supported: managers sign the certificates of nodes\nHint: use --ca-cert and --ca-key"
        );
    }
    let swarm = client.get("/swarm", &[]).await?;
    if !args.rotate {
        return line(swarm.text("TLSInfo.TrustRoot").trim_end());
    }
    let mut spec = swarm["Spec"].clone();
    if let Some(expiry) = &args.cert_expiry {
        spec.set("CAConfig.NodeCertExpiry", json!(parse::nanoseconds(expiry)?));
    }
    match &args.ca_cert {
        Some(certificate) => {
            spec.set("CAConfig.SigningCACert", json!(read(certificate)?));
            let key = args.ca_key.as_deref().map(read).transpose()?.unwrap_or_default();
            spec.set("CAConfig.SigningCAKey", json!(key));
        }
        None => spec.set("CAConfig.ForceRotate", json!(swarm.number("Spec.CAConfig.ForceRotate") + 1)),
    }
    let version = swarm.number("Version.Index").to_string();
    client.post("/swarm/update", &[("version", version.as_str())], Some(&spec)).await?;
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
    crate::flags::input::read_text(path).with_context(|| format!("{} can't be read", path.display()))
}

/// Waits until the rotation has ended, and prints the new root certificate.
async fn wait(client: &Client, quiet: bool) -> Result<()> {
    let mut shown = String::new();
    loop {
        let (swarm, nodes) = (client.get("/swarm", &[]).await?, client.get("/nodes", &[]).await?);
        let Some(waits_for) = remaining(&swarm, nodes.as_array().map_or(&[], Vec::as_slice)) else {
            return line(swarm.text("TLSInfo.TrustRoot").trim_end());
        };
        if !quiet && waits_for != shown {
            note(&waits_for);
            shown = waits_for;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What the rotation waits for. `None` if it has ended. Nodes that are down then get the new root certificate when they are back.
fn remaining(swarm: &Value, nodes: &[Value]) -> Option<String> {
    let rotating = swarm.at("RootRotationInProgress") == &json!(true);
    let is_down = |node: &&Value| node.text("Status.State") != "ready";
    let is_outdated = |node: &&Value| {
        let (own, wanted) = (node.at("Description.TLSInfo"), swarm.at("TLSInfo"));
        let has = |field: &str| own.text(field) == wanted.text(field);
        !has("CertIssuerPublicKey") || !has("CertIssuerSubject") || !has("TrustRoot")
    };
    let outdated: Vec<&Value> = nodes.iter().filter(is_outdated).filter(|node| rotating || !is_down(node)).collect();
    if !rotating && outdated.is_empty() {
        return None;
    }
    let mut names: Vec<String> = outdated.iter().take(MAX_NAMES).map(|node| name(node, is_down(node))).collect();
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

fn name(node: &Value, is_down: bool) -> String {
    let name = match node.text("Description.Hostname") {
        "" => node.text("ID"),
        name => name,
    };
    if is_down {
        format!("{name} (down: start it, or remove it with \"skep node rm --force\")")
    } else {
        name.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_names_the_nodes_without_a_new_certificate() {
        let tls = |issuer: &str, root: &str| json!({ "TrustRoot": root, "CertIssuerPublicKey": issuer });
        let node = |name: &str, state: &str, tls: Value| json!({ "Description": { "Hostname": name, "TLSInfo": tls }, "Status": { "State": state } });
        let swarm = |rotating: bool, tls: Value| json!({ "RootRotationInProgress": rotating, "TLSInfo": tls });
        let nodes = [
            node("a", "ready", tls("new", "old")),
            node("b", "ready", tls("old", "old")),
            node("c", "down", tls("old", "old")),
        ];
        let down = "c (down: start it, or remove it with \"skep node rm --force\")";
        let rotating = swarm(true, tls("new", "old"));
        let expected = format!("rotated certificates: 1/3 nodes; waiting for b, {down}");
        assert_eq!(remaining(&rotating, &nodes), Some(expected));
        assert_eq!(remaining(&rotating, &nodes[..1]).as_deref(), Some("rotated certificates: 1/1 nodes"));
        let ended = swarm(false, tls("new", "new"));
        let expected = "rotated root certificates: 1/2 nodes; waiting for a";
        let after = [node("a", "ready", tls("new", "old")), node("c", "down", tls("new", "old"))];
        assert_eq!(remaining(&ended, &after).as_deref(), Some(expected));
        assert_eq!(remaining(&ended, &after[1..]), None);
    }
}
