//! Skep's zone and policies in firewalld. Since version 2.2, only firewalld can change its table.
//!
//! They are permanent, so they also survive a reload while no daemon runs. The zone has Skep's links and opens no port
//! of the node, unlike the zone `trusted`. Two policies accept what is forwarded from and to it; Skep's own table
//! limits that to replies and published ports. A third one has the ports of the router and of the proxy.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use skep_common::file;
use skep_net_kernel::ns::Namespace;
use skep_net_plan::firewall::{Admitted, ZONE};
use tokio::task::spawn_blocking;

use super::run;
use crate::error::{Error, Result};

const DIRECTORY: &str = "/etc/firewalld";
/// Tells Skep's files from those of an administrator with the same names.
const DESCRIPTION: &str = "Containers of Skep. Removed by skep halt.";
/// The exit status of `firewall-cmd` for a zone that is not loaded.
const INVALID_ZONE: i32 = 112;
/// Its exit status for a link that is in no zone.
const NO_ZONE: i32 = 2;

/// A file that is created, replaced or removed. `None`: it does not exist.
struct Change {
    path: PathBuf,
    old: Option<String>,
    new: Option<String>,
}

/// Skep's files with their contents. The zone comes first, because a policy without its zone is an error.
fn files(links: &BTreeSet<String>) -> [(PathBuf, String); 4] {
    let about = format!("<description>{DESCRIPTION}</description>");
    let path = |kind: &str, name: &str| Path::new(DIRECTORY).join(kind).join(format!("{ZONE}{name}.xml"));
    let policy = |attribute: &str, from: &str, to: &str| {
        let zones = format!("<ingress-zone name=\"{from}\"/>\n  <egress-zone name=\"{to}\"/>");
        format!("<policy {attribute}>\n  {about}\n  {zones}\n</policy>\n")
    };
    let links: String = links.iter().map(|link| format!("  <interface name=\"{link}\"/>\n")).collect();
    [
        (path("zones", ""), format!("<zone>\n  {about}\n{links}</zone>\n")),
        (path("policies", "-out"), policy("target=\"ACCEPT\"", ZONE, "ANY")),
        (path("policies", "-in"), policy("target=\"ACCEPT\"", "ANY", ZONE)),
        // A positive priority comes after the rules of the zones, which may block clients.
        (path("policies", "-ports"), policy("target=\"CONTINUE\" priority=\"100\"", "ANY", "HOST")),
    ]
}

/// Creates what is missing, and admits these links and listeners. Keeps ports that an administrator has opened in the
/// zone.
///
/// A reload discards the changes that are not permanent. `has_reloaded` prevents that from happening again and again.
pub(super) async fn admit(node: &Namespace, admitted: &Admitted, has_reloaded: &mut bool) -> Result<()> {
    let mut missing = Vec::new();
    for (path, _) in files(&BTreeSet::new()) {
        match read(&path).await? {
            Some(content) if !is_own(&content) => return Err(Error::ForeignFile(path)),
            Some(content) if !content.is_empty() => {}
            _ => missing.push(path),
        }
    }
    let zone = format!("--zone={ZONE}");
    let (mut listed, is_loaded) = match command(node, &[&zone, "--list-interfaces"]).await {
        Err(Error::Program { status: Some(INVALID_ZONE), .. }) if !missing.is_empty() || !*has_reloaded => {
            (String::new(), false)
        }
        listed => (listed?, true),
    };
    let mut wanted = BTreeSet::new();
    for link in admitted.links.patterns() {
        if listed.split_whitespace().any(|listed_link| listed_link == link) || !is_in_other_zone(node, link).await? {
            wanted.insert(link.clone());
        }
    }
    if !missing.is_empty() || !is_loaded {
        let new = files(&wanted).into_iter().filter(|(path, _)| missing.contains(path));
        load(node, new.map(|(path, content)| Change { path, old: None, new: Some(content) }).collect()).await?;
        *has_reloaded = true;
        tracing::info!(zone = ZONE, "firewalld has loaded the zone for containers");
        listed = command(node, &[&zone, "--list-interfaces"]).await?;
    }
    replace(node, &zone, "interface", listed.split_whitespace().collect(), wanted).await?;
    let policy = format!("--policy={ZONE}-ports");
    let listed = command(node, &[&policy, "--list-rich-rules"]).await?;
    let rules = admitted.listeners.iter().map(rich_rule).collect();
    replace(node, &policy, "rich-rule", listed.lines().collect(), rules).await
}

/// The administrator's choice stays. A link in two zones would also be an error.
async fn is_in_other_zone(node: &Namespace, link: &str) -> Result<bool> {
    match command(node, &["--permanent", &format!("--get-zone-of-interface={link}")]).await {
        Err(Error::Program { status: Some(NO_ZONE), .. }) => Ok(false),
        zone => Ok(zone?.trim() != ZONE),
    }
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

/// Removes the zone and the policies, if they are Skep's. `is_active`: firewalld's table has a zone of this name.
pub(super) async fn remove(node: &Namespace, is_active: bool) -> Result<()> {
    let (mut changes, mut has_foreign) = (Vec::new(), false);
    for (path, _) in files(&BTreeSet::new()).into_iter().rev() {
        // firewalld keeps a copy of a file that it changes.
        let copy = path.with_extension("xml.old");
        if read(&copy).await?.is_some_and(|content| content.contains(DESCRIPTION)) {
            write(copy, None).await?;
        }
        match read(&path).await? {
            Some(content) if !is_own(&content) => has_foreign = true,
            Some(content) => {
                changes.push(Change { path, old: Some(content).filter(|content| !content.is_empty()), new: None })
            }
            None => {}
        }
    }
    // An active zone without a file remains from an attempt that has ended before its reload.
    if !changes.is_empty() || (is_active && !has_foreign) { load(node, changes).await } else { Ok(()) }
}

/// Changes files and reloads firewalld. With an error in any of its files, firewalld would fall back to its defaults at
/// the next reload or start. So the changes are taken back unless all files pass its check.
async fn load(node: &Namespace, changes: Vec<Change>) -> Result<()> {
    let attempt = async {
        for change in &changes {
            write(change.path.clone(), change.new.clone()).await?;
        }
        command(node, &["--check-config"]).await
    };
    if let Err(error) = attempt.await {
        for Change { path, old, .. } in changes.into_iter().rev() {
            if let Err(error) = write(path, old).await {
                tracing::error!(%error, "failed to restore a firewalld configuration file");
            }
        }
        return Err(error);
    }
    command(node, &["--reload"]).await.map(drop)
}

/// firewalld does not replace files atomically, so a full disk can leave an empty one. That is an error for firewalld.
fn is_own(content: &str) -> bool {
    content.is_empty() || content.contains(DESCRIPTION)
}

async fn read(path: &Path) -> Result<Option<String>> {
    match tokio::fs::read(path).await {
        Ok(content) => Ok(Some(String::from_utf8_lossy(&content).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Directory { path: path.to_owned(), source }),
    }
}

/// Replaces a file atomically, or removes it.
async fn write(path: PathBuf, content: Option<String>) -> Result<()> {
    let work = move || {
        let result = match content {
            Some(content) => file::replace_durably(&path, content.as_bytes()),
            None => file::remove_durably(&path),
        };
        result.map_err(|source| Error::Directory { path, source })
    };
    spawn_blocking(work).await?
}

async fn command(node: &Namespace, arguments: &[&str]) -> Result<String> {
    run(node, "firewall-cmd", arguments).await
}
