//! The interfaces that a running container has. With `NET_ADMIN` it can create its own, and a network that is connected
//! later must not get one of their names.

use std::collections::BTreeSet;

use procfs::process::Process;
use skep_lifecycle::Phase;

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::error::{Error, Result};

/// The start of the names of a container's interfaces, unless a bridge network chooses another.
pub(super) const DEFAULT_PREFIX: &str = "eth";

impl Containers {
    /// The link numbers that a further network of a container can't have, because their interfaces exist.
    pub(super) fn taken_links(&self, entry: &ContainerEntry, prefix: &str) -> BTreeSet<u32> {
        let first = self.0.networks.node.first_interface(&entry.sandbox_id(), &entry.owner, &entry.record().id);
        interface_numbers(entry, prefix).into_iter().filter_map(|number| number.checked_sub(first)).collect()
    }

    /// Refuses a further network if the container may need a link to the gateway bridge then, and has taken its name.
    /// That name follows from the other links, so no other one can be chosen.
    pub(super) async fn check_gateway_interface(&self, entry: &ContainerEntry) -> Result<()> {
        let (node, sandbox) = (&self.0.networks.node, entry.sandbox_id());
        // The interface of a network that was just disconnected may still exist.
        node.attached(&sandbox).await?;
        let reserved = node.reserved_gateway_interface(&sandbox);
        let Some(number) = reserved.filter(|number| interface_numbers(entry, DEFAULT_PREFIX).contains(number)) else {
            return Ok(());
        };
        let (name, interface) = (&entry.record().name, format!("{DEFAULT_PREFIX}{number}"));
        Err(Error::conflict(
            format!(
                "container {name} was not connected: the name {interface} is needed for its gateway, but is in use"
            ),
            "rename that interface in the container",
        ))
    }
}

/// The numbers after `prefix` in the names of the interfaces. Empty if the container has ended.
fn interface_numbers(entry: &ContainerEntry, prefix: &str) -> BTreeSet<u32> {
    let Phase::Running { pid, .. } = entry.phase() else { return BTreeSet::new() };
    let interfaces = Process::new(pid).and_then(|process| process.dev_status()).unwrap_or_default();
    interfaces.keys().filter_map(|name| name.strip_prefix(prefix)?.parse().ok()).collect()
}
