//! Checks that a test left nothing behind: no link, no nftables table, no mount, and no network namespace.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use skep_net_kernel::link::{Change, Handle, Kind, VethEnd};
use skep_net_kernel::nft;
use skep_net_kernel::ns::{self, Namespace};

use crate::{Node, eventually};

/// A prefix for names that no other test uses. At most 9 bytes, so that names of links can have 6 more.
pub fn unique_prefix() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("t{:x}{:x}", std::process::id() & 0xf_ffff, number & 0xfff)
}

/// Lists links and nftables tables in the namespace of the test, named namespaces and mounts, if their names start with
/// `prefix`.
pub async fn leftovers(prefix: &str) -> Result<Vec<String>> {
    let here = Namespace::current()?;
    let mut found = Vec::new();
    let links = Handle::open(&here)?.links().await?;
    found.extend(links.iter().filter(|link| link.name.starts_with(prefix)).map(|link| format!("link {}", link.name)));
    let tables = nft::Socket::open(&here)?.tables()?;
    found.extend(
        tables
            .iter()
            .filter(|table| table.table.name.starts_with(prefix))
            .map(|table| format!("table {}", table.table)),
    );
    let pins = ns::list(Path::new("/run/netns"))?;
    found.extend(pins.iter().filter(|pin| pin.starts_with(prefix)).map(|pin| format!("namespace /run/netns/{pin}")));
    for mount in procfs::process::Process::myself()?.mountinfo()? {
        let point = mount.mount_point.to_string_lossy();
        if point.split('/').any(|part| part.starts_with(prefix)) {
            found.push(format!("mount {point}"));
        }
    }
    Ok(found)
}

/// Checks that [`leftovers`] becomes empty. The kernel removes some objects asynchronously.
pub async fn nothing_left(prefix: &str) -> Result<()> {
    eventually("nothing is left", || async {
        let found = leftovers(prefix).await?;
        ensure!(found.is_empty(), "left behind: {}", found.join(", "));
        Ok(())
    })
    .await
}

/// Checks that the kernel removed namespaces. Each watched namespace gets one end of a veth pair; the kernel removes
/// the pair together with the namespace.
#[derive(Debug)]
pub struct Canary {
    home: Node,
    watched: usize,
}

impl Canary {
    /// A canary without watched namespaces.
    pub async fn new() -> Result<Self> {
        Ok(Self { home: Node::alone("canary").await?, watched: 0 })
    }

    /// Watches a namespace. Adds a link named `canary` to it, which is down.
    pub async fn watch(&mut self, node: &Node) -> Result<()> {
        let name = format!("c{}", self.watched);
        let end = VethEnd { name: &name, ..VethEnd::default() };
        let far = VethEnd { name: "canary", namespace: Some(&node.namespace), ..VethEnd::default() };
        self.home.link.add_veth(&end, &far).await?;
        self.home
            .link
            .change(self.home.link.index(&name).await?, &Change { alias: Some(&node.name), ..Change::default() })
            .await?;
        self.watched += 1;
        Ok(())
    }

    /// Checks that the kernel removed all watched namespaces.
    pub async fn all_gone(&self) -> Result<()> {
        ensure!(self.watched > 0, "no namespace is watched");
        eventually("the namespaces are removed", || async {
            let links = self.home.link.links().await.context("list the canary's links")?;
            let existing: Vec<_> =
                links.into_iter().filter(|link| link.kind == Kind::Veth).filter_map(|link| link.alias).collect();
            ensure!(existing.is_empty(), "these namespaces still exist: {}", existing.join(", "));
            Ok(())
        })
        .await
    }
}
