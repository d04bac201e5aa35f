//! VLAN links that are parents of networks, such as `eth0.50`. A missing link is created when a container needs it, and
//! removed with the last network that uses it. VLAN links of other programs are never removed.

use std::collections::BTreeSet;

use skep_net_kernel::link::Change;

use crate::error::{Error, Result};
use crate::open_namespace::OpenNamespace;

/// Interface alias of the links that Skep created.
const ALIAS: &str = "skep: parent of a network";

/// Splits the name of a VLAN link into its parent's name and the VLAN id.
pub fn parts(name: &str) -> Option<(&str, u16)> {
    let (below, id) = name.rsplit_once('.')?;
    let id = id.parse().ok().filter(|id| (1..=4094).contains(id))?;
    (!below.is_empty()).then_some((below, id))
}

/// The index of a network's parent link. Creates a missing VLAN link.
pub(crate) async fn parent(node: &OpenNamespace, name: &str) -> Result<u32> {
    if let Ok(index) = node.link.index(name).await {
        return Ok(index);
    }
    let missing = || Error::NoParent(name.to_owned());
    let (below, id) = parts(name).ok_or_else(missing)?;
    let below = node.link.index(below).await.map_err(|_| missing())?;
    node.link.add_vlan(name, below, id).await?;
    let index = node.link.index(name).await?;
    let change = Change { up: Some(true), alias: Some(ALIAS), ..Change::default() };
    if let Err(error) = node.link.change(index, &change).await {
        // A link without the alias would never be removed.
        let _ = node.link.delete_link(index).await;
        return Err(error.into());
    }
    tracing::info!(link = name, "VLAN link created");
    Ok(index)
}

/// Removes the VLAN links that Skep created and no network uses.
pub(crate) async fn remove_unused(node: &OpenNamespace, parents: &BTreeSet<String>) -> Result<()> {
    for link in node.link.links().await? {
        if link.alias.as_deref() == Some(ALIAS) && !parents.contains(&link.name) {
            node.link.delete_link(link.index).await?;
            tracing::info!(link = link.name, "VLAN link removed");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlan_names_are_parsed() {
        for (name, expected) in [
            ("eth0.50", Some(("eth0", 50))),
            ("br.x.4094", Some(("br.x", 4094))),
            ("eth0", None),
            ("eth0.0", None),
            ("eth0.4095", None),
            ("eth0.x", None),
            (".5", None),
        ] {
            assert_eq!(parts(name), expected, "{name}");
        }
    }
}
