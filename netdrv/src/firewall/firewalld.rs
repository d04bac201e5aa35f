//! Skep's zone and policies in firewalld. Since version 2.2, only firewalld can change its table.
//!
//! They are permanent, so they also survive a reload while no daemon runs. The zone has Skep's links and opens no port
//! of the node, unlike the zone `trusted`. Two policies accept what is forwarded from and to it; Skep's own table limits
//! that to replies and published ports. A third one has the ports of the router and of the proxy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use skep_net_kernel::ns::Namespace;
use skep_net_plan::firewall::{Admitted, ZONE};

use super::run;
use crate::error::{Error, Result};

const DIRECTORY: &str = "/etc/firewalld";
/// Tells Skep's files from those of an administrator with the same names.
const DESCRIPTION: &str = "Containers of Skep. Removed by skep halt.";
/// The exit status of `firewall-cmd` for a zone that is not loaded.
const INVALID_ZONE: i32 = 112;

/// Skep's files with their contents.
fn files(prefix: &str) -> [(PathBuf, String); 4] {
    let about = format!("<description>{DESCRIPTION}</description>");
    let path = |kind: &str, name: &str| Path::new(DIRECTORY).join(kind).join(format!("{ZONE}{name}.xml"));
    let policy = |attribute: &str, from: &str, to: &str| {
        let zones = format!("<ingress-zone name=\"{from}\"/>\n  <egress-zone name=\"{to}\"/>");
        format!("<policy {attribute}>\n  {about}\n  {zones}\n</policy>\n")
    };
    [
        (path("zones", ""), format!("<zone>\n  {about}\n  <interface name=\"{prefix}+\"/>\n</zone>\n")),
        (path("policies", "-out"), policy("target=\"ACCEPT\"", ZONE, "ANY")),
        (path("policies", "-in"), policy("target=\"ACCEPT\"", "ANY", ZONE)),
        // A positive priority comes after the rules of the zones, which may block clients.
        (path("policies", "-ports"), policy("target=\"CONTINUE\" priority=\"100\"", "ANY", "HOST")),
    ]
}

/// Creates what is missing, and admits these links and listeners. Keeps ports that an administrator has opened in the zone.
///
/// A reload discards the changes that are not permanent. `has_reloaded` prevents that from happening again and again.
pub(super) async fn admit(node: &Namespace, admitted: &Admitted, has_reloaded: &mut bool) -> Result<()> {
    let (zone, links) = (format!("--zone={ZONE}"), &admitted.links);
    let mut is_new = false;
    for (path, content) in files(&links.prefix).into_iter().filter(|(path, _)| !path.exists()) {
        tokio::fs::write(&path, content).await.map_err(|source| Error::Directory { path, source })?;
        is_new = true;
    }
    let mut listed = command(node, &[&zone, "--list-interfaces"]).await;
    let is_missing = matches!(listed, Err(Error::Program { status: Some(INVALID_ZONE), .. }));
    if is_new || (is_missing && !*has_reloaded) {
        reload(node).await?;
        *has_reloaded = true;
        tracing::info!(zone = ZONE, "firewalld has loaded the zone for containers");
        listed = command(node, &[&zone, "--list-interfaces"]).await;
    }
    let wanted = links.named.iter().cloned().chain([format!("{}+", links.prefix)]).collect();
    replace(node, &zone, "interface", listed?.split_whitespace().collect(), wanted).await?;
    let policy = format!("--policy={ZONE}-ports");
    let listed = command(node, &[&policy, "--list-rich-rules"]).await?;
    let rules = admitted.listeners.iter().map(rich_rule).collect();
    replace(node, &policy, "rich-rule", listed.lines().collect(), rules).await
}

/// The rule for a listener, in the form in which firewalld lists it.
fn rich_rule(at: &SocketAddr) -> String {
    let (family, address, port) = (if at.is_ipv6() { "ipv6" } else { "ipv4" }, at.ip(), at.port());
    let to = if address.is_unspecified() { String::new() } else { format!(" destination address=\"{address}\"") };
    format!("rule family=\"{family}\"{to} port port=\"{port}\" protocol=\"tcp\" accept")
}

/// Changes the entries of one kind in a zone or policy, without a reload.
async fn replace(node: &Namespace, object: &str, kind: &str, found: Vec<&str>, wanted: BTreeSet<String>) -> Result<()> {
    let found: BTreeSet<String> = found.into_iter().filter(|entry| !entry.is_empty()).map(str::to_owned).collect();
    for (verb, entries) in [("add", &wanted - &found), ("remove", &found - &wanted)] {
        let changes: Vec<String> = entries.iter().map(|entry| format!("--{verb}-{kind}={entry}")).collect();
        let mut arguments = vec!["--permanent", object];
        arguments.extend(changes.iter().map(String::as_str));
        if !changes.is_empty() {
            // The permanent change comes first: the next attempt sees only the other one.
            command(node, &arguments).await?;
            command(node, &arguments[1..]).await?;
        }
    }
    Ok(())
}

/// Removes the zone and the policies, if they exist.
pub(super) async fn remove(node: &Namespace) -> Result<()> {
    let mut has_removed = false;
    // Policies come first, because one without its zone is an error. firewalld keeps a copy of a file that it changes.
    for path in files("").into_iter().rev().flat_map(|(path, _)| [path.with_extension("xml.old"), path]) {
        if tokio::fs::read_to_string(&path).await.is_ok_and(|content| content.contains(DESCRIPTION)) {
            tokio::fs::remove_file(&path).await.map_err(|source| Error::Directory { path, source })?;
            has_removed = true;
        }
    }
    if has_removed { reload(node).await } else { Ok(()) }
}

/// With an error in any of its files, firewalld would fall back to its defaults. So they are checked first.
async fn reload(node: &Namespace) -> Result<()> {
    command(node, &["--check-config"]).await?;
    command(node, &["--reload"]).await.map(drop)
}

async fn command(node: &Namespace, arguments: &[&str]) -> Result<String> {
    run(node, "firewall-cmd", arguments).await
}
