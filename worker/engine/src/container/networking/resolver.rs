//! `--dns` on the default network, where containers have no names: `/etc/resolv.conf` names the given servers, as in
//! Docker. When the container is connected to another network, the file names the node's resolver, which forwards to
//! these servers.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;
use skep_proto::v1::LocalContainer;
use skep_tree::Root;
use tokio::task::spawn_blocking;

use crate::DEFAULT_NETWORK;
use crate::container::{Containers, spec};
use crate::error::{Error, Result};
use crate::network::dns::NodeDns;

const PATH: &str = "/etc/resolv.conf";

/// The file of a container that asks its DNS servers directly; `None` for other containers.
pub(crate) fn direct(container: &LocalContainer, node: &NodeDns) -> Option<String> {
    let wanted = container.spec.as_ref()?;
    let on_default = matches!(&container.networks[..], [only] if only.network == DEFAULT_NETWORK);
    // A read-only or mounted `/etc/resolv.conf` could not be replaced later.
    let is_fixed = wanted.read_only || wanted.mounts.iter().any(|mount| Path::new(PATH).starts_with(&mount.target));
    if !on_default || !container.swarm_networks.is_empty() || is_fixed || wanted.dns.as_ref()?.nameservers.is_empty() {
        return None;
    }
    let lines = [("search", &node.search), ("options", &node.options)].into_iter();
    let lines = lines.filter(|(_, values)| !values.is_empty());
    let lines: Vec<String> = lines.map(|(word, values)| format!("{word} {}", values.join(" "))).collect();
    Some(spec::plain_resolv_conf(container, lines.join("\n")))
}

impl Containers {
    /// Makes a running container use the node's resolver, unless the container has changed its file.
    pub(crate) async fn use_node_resolver(&self, container: &LocalContainer) -> Result<()> {
        let dns = self.0.dns.borrow().clone();
        let Some(wanted) = direct(container, &dns).and(container.spec.as_ref()) else { return Ok(()) };
        let what = format!("{PATH} of container {} can't be changed", container.name);
        let failed = |error: skep_runtime::Error| Error::failed(&what, &error);
        let old = self.0.runtime.inspect(&container.id).await.map_err(failed)?.spec.names.resolv_conf;
        let root = Root::new(self.0.runtime.root(&container.id, true).await.map_err(failed)?);
        let new = spec::resolv_conf(wanted, &dns);
        spawn_blocking(move || replace(&root, &old, &new)).await?.map_err(|error| Error::failed(&what, &error))
    }
}

fn replace(root: &Root, old: &str, new: &str) -> io::Result<()> {
    // The container may have put a device or a FIFO there, which must not be opened.
    let found = File::from(root.open(Path::new(PATH), OFlags::PATH)?);
    let metadata = found.metadata()?;
    if !metadata.is_file() || metadata.len() != old.len() as u64 {
        return Ok(());
    }
    let mut file = File::options().read(true).write(true).open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    let mut content = vec![0; old.len()];
    file.read_exact(&mut content)?;
    if content != old.as_bytes() {
        return Ok(());
    }
    file.write_all_at(new.as_bytes(), 0)?;
    file.set_len(new.len() as u64)
}
