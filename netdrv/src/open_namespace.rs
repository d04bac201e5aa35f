//! An open namespace with its sockets for rtnetlink and nftables, and the indexes of its links.
//!
//! Slow calls run on helper threads. The kernel answers requests about links immediately, within the call.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_net_kernel::ipvs;
use skep_net_kernel::link::{self, Handle, Link};
use skep_net_kernel::nft::{self, Batch};
use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::sysctl;
use skep_net_plan::sysctl::{FORWARD_IPV4, FORWARD_IPV6};
use skep_net_plan::{Family, VirtualServiceChange, VirtualServices};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::tables::Contents;

/// Index of the loopback interface: the first link of every namespace.
const LOOPBACK: u32 = 1;
/// Up to this many links are requested one by one; otherwise all links are listed.
const MAX_SINGLE_LOOKUPS: usize = 8;

/// Exists if the kernel's IPVS module is loaded.
const IPVS: &str = "/proc/net/ip_vs";
/// How long a balanced TCP connection may be idle: the same time as in connection tracking.
const IDLE_TIMEOUT: Duration = Duration::from_hours(5 * 24);

/// Enables forwarding on the links that exist, as `net/ipv4/ip_forward` would. If new links have it already, an
/// administrator may have turned it off on some, and nothing changes.
fn forward_on_existing_links() {
    if fs::read_to_string(format!("/proc/sys/{FORWARD_IPV4}")).is_ok_and(|value| value.trim() == "1") {
        return;
    }
    // First, so that no link that appears meanwhile is missed. The caller repeats it, and reports an error.
    drop(fs::write(format!("/proc/sys/{FORWARD_IPV4}"), "1"));
    let links = fs::read_dir("/proc/sys/net/ipv4/conf").into_iter().flatten().flatten();
    for link in links.filter(|link| link.file_name() != "all") {
        // The link may have been removed.
        drop(fs::write(link.path().join("forwarding"), "1"));
    }
}

/// Keeps routes from router advertisements. By default, a node that forwards packets ignores advertisements.
fn keep_advertised_routes() {
    let links = fs::read_dir("/proc/sys/net/ipv6/conf").into_iter().flatten().flatten();
    for setting in links.map(|link| link.path().join("accept_ra")) {
        // Value 1 accepts advertisements unless forwarding is enabled; 2 always does.
        if fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "1") {
            // The link may have been removed.
            drop(fs::write(&setting, "2"));
        }
    }
}

#[derive(Debug)]
pub(crate) struct OpenNamespace {
    pub(crate) namespace: Namespace,
    pub(crate) link: Handle,
    nft: Arc<Mutex<nft::Socket>>,
    /// Known indexes of links, by name.
    indexes: BTreeMap<String, u32>,
    /// The ruleset's generation for which the cached tables are valid.
    pub(crate) generation: Option<u32>,
    /// Tables that were read but not compared with the planned ones yet.
    pub(crate) unverified: Contents,
}

impl OpenNamespace {
    pub(crate) fn open(namespace: Namespace) -> Result<Self> {
        let sockets = namespace.run(Self::sockets)??;
        Ok(Self::new(namespace, sockets))
    }

    /// Opens the sockets in the calling thread's namespace.
    pub(crate) fn sockets() -> Result<(Handle, nft::Socket)> {
        Ok((Handle::here()?, nft::Socket::here()?))
    }

    /// Combines a namespace with its sockets.
    pub(crate) fn new(namespace: Namespace, (link, nft): (Handle, nft::Socket)) -> Self {
        Self {
            namespace,
            link,
            nft: Arc::new(Mutex::new(nft)),
            indexes: BTreeMap::new(),
            generation: None,
            unverified: Contents::new(),
        }
    }

    /// Activates the loopback interface.
    pub(crate) async fn loopback_up(&self) -> Result<()> {
        Ok(self.link.set_up(LOOPBACK).await?)
    }

    /// Lists all links, and stores their indexes.
    pub(crate) async fn links(&mut self) -> Result<Vec<Link>> {
        let links = self.link.links().await?;
        self.indexes = links.iter().map(|link| (link.name.clone(), link.index)).collect();
        Ok(links)
    }

    /// Looks up the unknown indexes of `names`. For a link that doesn't exist, [`OpenNamespace::index`] then returns an
    /// error.
    pub(crate) async fn learn(&mut self, names: &[&str]) -> Result<()> {
        let unknown: BTreeSet<&str> = names.iter().filter(|name| !self.indexes.contains_key(**name)).copied().collect();
        if unknown.len() > MAX_SINGLE_LOOKUPS {
            self.links().await?;
            return Ok(());
        }
        for name in unknown {
            match self.link.index(name).await {
                Ok(index) => drop(self.indexes.insert(name.to_owned(), index)),
                Err(link::Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Forgets all indexes, because unknown links were created or removed.
    pub(crate) fn forget(&mut self) {
        self.indexes.clear();
    }

    /// Forgets the index of a link that was created or removed.
    pub(crate) fn forget_link(&mut self, name: &str) {
        self.indexes.remove(name);
    }

    pub(crate) fn index(&self, name: &str) -> Result<u32> {
        self.indexes.get(name).copied().ok_or_else(|| Error::NoLink(name.to_owned()))
    }

    /// Uses the nftables socket on a helper thread.
    pub(crate) async fn with_nft<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut nft::Socket) -> nft::Result<T> + Send + 'static,
    ) -> Result<T> {
        let nft = self.nft.clone();
        // A panic leaves the socket in the same state as an error.
        let result = spawn_blocking(move || work(&mut nft.lock())).await?;
        Ok(result?)
    }

    /// Commits a batch. Stores the new generation unless another program changed the ruleset meanwhile.
    pub(crate) async fn commit(&mut self, batch: Batch) -> Result<()> {
        let before = self.generation.take();
        let after = self
            .with_nft(move |socket| {
                batch.commit(socket)?;
                Ok(socket.generation()?.id)
            })
            .await?;
        self.generation = Some(after).filter(|after| before.is_some_and(|before| before.wrapping_add(1) == *after));
        Ok(())
    }

    /// Reads the virtual services of IPVS.
    pub(crate) async fn virtual_services(&self) -> Result<VirtualServices> {
        if !Path::new(IPVS).exists() {
            return Ok(VirtualServices::new());
        }
        let namespace = self.namespace.clone();
        let found = spawn_blocking(move || ipvs::Socket::open(&namespace)?.services()).await??;
        let family = |service: &ipvs::VirtualService| if service.v6 { Family::Ip6 } else { Family::Ip };
        Ok(found.into_iter().map(|(service, to)| ((family(&service), service.mark), to)).collect())
    }

    /// Changes virtual services of IPVS.
    pub(crate) async fn balance(&self, changes: Vec<VirtualServiceChange>) -> Result<()> {
        let namespace = self.namespace.clone();
        let change = move || {
            let mut socket = ipvs::Socket::open(&namespace)?;
            socket.keep_idle_connections(IDLE_TIMEOUT)?;
            changes.iter().try_for_each(|VirtualServiceChange { service: (family, mark), held, wanted }| {
                let service = ipvs::VirtualService { v6: *family == Family::Ip6, mark: *mark };
                socket.change(service, held.as_ref(), wanted.as_ref())
            })
        };
        Ok(spawn_blocking(change).await??)
    }

    /// Writes sysctls. Skips optional ones that this kernel doesn't have, and those that somebody else has chosen.
    pub(crate) async fn set_sysctls(&self, settings: Vec<(String, String)>) -> Result<()> {
        let namespace = self.namespace.clone();
        let write = move || {
            if settings.iter().any(|(key, value)| key == FORWARD_IPV4 && value == "1") {
                namespace.run(forward_on_existing_links)?;
            }
            if settings.iter().any(|(key, value)| key == FORWARD_IPV6 && value == "1") {
                namespace.run(keep_advertised_routes)?;
            }
            let mut rest: Vec<_> = settings.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
            rest.retain(|(key, _)| {
                let is_current = |default| namespace.sysctl(key).is_ok_and(|current| current == default);
                sysctl::replaced_default(key).is_none_or(is_current)
            });
            loop {
                match namespace.set_sysctls(&rest) {
                    Err(ns::Error::Sysctl { key, source })
                        if source.kind() == std::io::ErrorKind::NotFound && sysctl::is_optional(&key) =>
                    {
                        rest.retain(|(other, _)| *other != key);
                    }
                    other => return other,
                }
            }
        };
        Ok(spawn_blocking(write).await??)
    }
}
