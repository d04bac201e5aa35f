//! The host name and the addresses of this container. They come from the kernel, because a static binary has no name
//! service.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long addresses are cached. Networks may be connected while a container runs.
const ADDRESS_CACHE_TTL: Duration = Duration::from_secs(1);

/// The name and addresses of this server.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) hostname: String,
    pub(crate) name: String,
    addresses: Mutex<Option<(Instant, Arc<BTreeSet<IpAddr>>)>>,
}

impl Identity {
    /// The name is `WHOAMI_NAME`, else `TASK_NAME`, which a service can set, else the host name.
    pub(crate) fn new() -> Self {
        let hostname = fs::read_to_string("/proc/sys/kernel/hostname").map(|name| name.trim().to_owned());
        let hostname = hostname.or_else(|_| std::env::var("HOSTNAME")).unwrap_or_else(|_| "unknown".to_owned());
        let name = ["WHOAMI_NAME", "TASK_NAME"].iter().find_map(|name| std::env::var(name).ok());
        Self { name: name.unwrap_or_else(|| hostname.clone()), hostname, addresses: Mutex::new(None) }
    }

    /// All addresses except loopback and link-local ones.
    pub(crate) fn addresses(&self) -> Arc<BTreeSet<IpAddr>> {
        let mut cached = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((read, addresses)) = cached.as_ref()
            && read.elapsed() < ADDRESS_CACHE_TTL
        {
            return Arc::clone(addresses);
        }
        let all = if_addrs::get_if_addrs().into_iter().flatten().map(|link| link.ip());
        let is_link_local = |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let addresses = Arc::new(all.filter(|address| !address.is_loopback() && !is_link_local(address)).collect());
        *cached = Some((Instant::now(), Arc::clone(&addresses)));
        addresses
    }
}
