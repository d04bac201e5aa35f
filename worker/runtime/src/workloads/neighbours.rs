//! Admits the container of a token only while the kernel's neighbour tables have room for its share.
//!
//! All namespaces use the same tables. The rules of the network driver keep each container to its share.

use std::fs;
use std::path::Path;

use skep_common::reach::MAX_NEXT_HOPS;

/// The entries of one share. Each next hop on the same node also stores the caller.
const SHARE: usize = 2 * MAX_NEXT_HOPS as usize;
/// Bytes of the machine's memory for each entry, as in the systemd unit.
const MEMORY_PER_ENTRY: usize = 16 << 10;

/// A table that is too small for another container.
#[derive(Debug, thiserror::Error)]
#[error(
    "the neighbour table of this node has no room for another container of a token; use other nodes, or ask an \
     administrator to raise the sysctl net.{family}.neigh.default.gc_thresh3 to at least {needed}"
)]
pub(crate) struct SmallNeighbourTable {
    family: &'static str,
    needed: usize,
}

/// The smallest table that admits a stack with `own` shares, when all tokens together have `all` shares. Tokens get
/// three quarters of the table, and a stack must leave as many of these entries free as it uses.
pub(super) fn needed_entries(own: usize, all: usize) -> usize {
    ((all + own) * SHARE * 4).div_ceil(3)
}

/// Checks the tables in `sysctls`, which is `/proc/sys/net`. One that is too small gets the size that the systemd unit
/// gives it with `memory` bytes, if that suffices: the kernel's default has no room for a single stack.
pub(super) fn ensure_room(sysctls: &Path, needed: usize, memory: usize) -> Result<(), SmallNeighbourTable> {
    for family in ["ipv4", "ipv6"] {
        let path = sysctls.join(family).join("neigh/default/gc_thresh3");
        let size = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<usize>().ok());
        // The file is missing without IPv6, and for a node in a network namespace, as in a lab.
        if !path.exists() || size.is_some_and(|size| size >= needed) {
            continue;
        }
        let entries = memory / MEMORY_PER_ENTRY;
        if size.is_none() || entries < needed || fs::write(&path, entries.to_string()).is_err() {
            return Err(SmallNeighbourTable { family, needed });
        }
        tracing::info!(family, entries, "the neighbour table is enlarged for the containers of tokens");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_shares_of_tokens_fit_into_the_neighbour_table() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("ipv4/neigh/default/gc_thresh3");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        for (before, own, all, is_admitted, after) in [
            ("1024", 2, 2, true, "65536"),
            ("65536", 48, 48, true, "65536"),
            ("65536", 49, 49, false, "65536"),
            // Three stacks have taken all that they can.
            ("65536", 13, 48 + 24 + 13, false, "65536"),
            ("65536", 2, 48 + 24 + 12 + 2, true, "65536"),
            ("100000", 49, 97, true, "100000"),
        ] {
            fs::write(&path, before).unwrap();
            let result = ensure_room(root.path(), needed_entries(own, all), 1 << 30);
            assert_eq!(result.is_ok(), is_admitted, "{own} of {all} shares in {before} entries");
            assert_eq!(fs::read_to_string(&path).unwrap(), after);
        }
    }
}
