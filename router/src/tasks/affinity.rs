//! Keeps each client with one version during an update (version affinity).
//!
//! A client has a fixed position between 0 and 1, and the versions divide that range by their numbers of tasks, the
//! newest first. As tasks are replaced, the share of the new version only grows, so each client switches once. All
//! routers compute the same, without a cookie or shared state.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use http::HeaderMap;
use http::header::USER_AGENT;

use crate::quota::subscriber;

/// Who has sent a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientIdentity {
    /// For IPv6, the address of its subnet.
    pub(super) address: IpAddr,
    position: u32,
}

impl ClientIdentity {
    /// The user agent spreads the clients behind one NAT or proxy.
    pub(crate) fn new(address: IpAddr, headers: &HeaderMap) -> Self {
        let (address, mut hasher) = (subscriber(address), DefaultHasher::new());
        (address, headers.get(USER_AGENT)).hash(&mut hasher);
        Self { address, position: hasher.finish() as u32 }
    }

    /// The version of this client. `versions`: one for each task, the newest first.
    pub(super) fn version(self, mut versions: impl Iterator<Item = u64> + Clone) -> Option<u64> {
        let tasks = versions.clone().count() as u64;
        versions.nth(((u64::from(self.position) * tasks) >> u32::BITS) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_switch_once_and_in_proportion_to_the_tasks() {
        let clients: Vec<ClientIdentity> =
            (0..=255).map(|host| ClientIdentity::new([192, 0, 2, host].into(), &HeaderMap::new())).collect();
        let mut switched = vec![false; clients.len()];
        for new_tasks in 0..=4 {
            let versions = (0..4).map(|task| if task < new_tasks { 2 } else { 1 });
            for (client, has_switched) in clients.iter().zip(&mut switched) {
                let is_on_new = client.version(versions.clone()) == Some(2);
                assert!(is_on_new || !*has_switched);
                *has_switched = is_on_new;
            }
            assert!(switched.iter().filter(|has_switched| **has_switched).count().abs_diff(64 * new_tasks) < 24);
        }
    }
}
