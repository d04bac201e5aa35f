//! `swarm.json`: the node's addresses, Raft ids and known managers, for the next start of the daemon.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::record;

use crate::addresses::{self, Addresses, Origins};
use crate::data_dir::seal::{self, Seal};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SwarmRecord {
    pub(crate) addresses: Addresses,
    /// Where the machine had these addresses. Filled in when the member starts.
    #[serde(default)]
    pub(crate) origins: Origins,
    /// This node's Raft id. A worker has one too, for a later promotion.
    pub(crate) raft_id: u64,
    /// The Raft ids that this node had before `--force-new-cluster`, newest last; at most [`MAX_FORMER_IDS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_raft_ids: Vec<u64>,
    /// `swarm init` is not complete. The next start removes the swarm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) founding: bool,
    /// `swarm init --force-new-cluster` is not complete. The next start continues it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) forcing: bool,
    /// The last known managers, `host:port`.
    pub(crate) managers: Vec<String>,
    /// Where the other managers call this one, if it is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tunnel_address: Option<Ipv4Addr>,
}

/// The file with the key that encrypts the Raft log.
const DATA_KEY: &str = "raft.key";

/// Former Raft ids that are kept. They are needed when a manager of the old cluster starts again, even years later.
pub(crate) const MAX_FORMER_IDS: usize = 16;

/// A random Raft id. 0 is not a valid id.
pub(crate) fn new_raft_id() -> u64 {
    rand::random::<u64>().max(1)
}

impl SwarmRecord {
    /// The record for `--force-new-cluster`, with new addresses and a new Raft id.
    pub(crate) fn for_new_cluster(&self, addresses: Addresses, raft_id: u64) -> Self {
        let mut former = self.former_raft_ids.clone();
        former.push(self.raft_id);
        former.drain(..former.len().saturating_sub(MAX_FORMER_IDS));
        // The new cluster has no other managers.
        Self {
            addresses,
            origins: Origins::default(),
            raft_id,
            former_raft_ids: former,
            founding: false,
            forcing: true,
            managers: Vec::new(),
            tunnel_address: None,
        }
    }

    /// The address of this node in the Raft group.
    pub(crate) fn manager_address(&self) -> SocketAddr {
        let in_tunnel = |address| SocketAddr::from((address, self.addresses.listen.port()));
        self.tunnel_address.map_or(self.addresses.advertise, in_tunnel)
    }

    /// See [`addresses::detour`].
    pub(crate) fn detour(&self) -> Option<(String, String)> {
        addresses::detour(&Addresses { advertise: self.manager_address(), ..self.addresses.clone() })
    }
}

pub(crate) fn record_path(data_dir: &Path) -> PathBuf {
    data_dir.join("swarm.json")
}

fn copy_path(data_dir: &Path) -> PathBuf {
    data_dir.join("swarm.copy")
}

/// Reads the record; `None` if the node is not in a swarm.
pub(crate) fn load(data_dir: &Path) -> io::Result<Option<SwarmRecord>> {
    let path = record_path(data_dir);
    let found = record::read_either(&path, &copy_path(data_dir), record::json)?;
    Ok(found.map(|found| {
        if let Some(error) = found.damage {
            tracing::warn!(file = %path.display(), %error, "swarm.json is damaged; using the backup copy of the file");
        }
        found.value
    }))
}

pub(crate) fn save(data_dir: &Path, membership: &SwarmRecord) -> io::Result<()> {
    let text = serde_json::to_vec_pretty(membership)?;
    record::write_durably(&record_path(data_dir), Some(&copy_path(data_dir)), &text)
}

pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    [record_path(data_dir), copy_path(data_dir)].iter().try_for_each(|path| skep_common::file::remove_durably(path))
}

/// The key that encrypts the Raft log. Created at the first call.
pub(crate) fn data_key(data_dir: &Path, seal: &Seal) -> io::Result<[u8; 32]> {
    let path = data_dir.join(DATA_KEY);
    let damaged = |reason: &dyn std::fmt::Display| io::Error::other(format!("{} is damaged: {reason}", path.display()));
    match record::read(&path, |content| io::Result::Ok(content.to_vec())) {
        Ok(Some(stored)) => seal.decode(stored)?.try_into().map_err(|_| damaged(&"the length is wrong")),
        Ok(None) => {
            let key: [u8; 32] = rand::random();
            save_data_key(data_dir, &key, seal)?;
            Ok(key)
        }
        Err(error) => Err(damaged(&error)),
    }
}

/// Writes the key that encrypts the Raft log.
pub(crate) fn save_data_key(data_dir: &Path, key: &[u8; 32], seal: &Seal) -> io::Result<()> {
    // Keep no backup copy of the file: it could still contain the unencrypted key after autolock was enabled.
    record::write_durably(&data_dir.join(DATA_KEY), None, &seal.encode(key)?)
}

/// Removes the keys of a former manager.
pub(crate) fn forget_keys(data_dir: &Path) {
    let _ = skep_common::file::remove_durably(&data_dir.join(DATA_KEY));
    let _ = seal::forget(data_dir);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_cluster_keeps_a_limited_number_of_former_raft_ids() -> anyhow::Result<()> {
        let addresses = Addresses {
            listen: "0.0.0.0:2377".parse()?,
            advertise: "10.0.0.1:2377".parse()?,
            data_path: "10.0.0.1".parse()?,
        };
        let mut membership = SwarmRecord {
            origins: Origins::default(),
            addresses: addresses.clone(),
            raft_id: 100,
            former_raft_ids: Vec::new(),
            founding: false,
            forcing: false,
            tunnel_address: None,
            managers: vec!["10.0.0.2:2377".into()],
        };
        for id in 0..100 {
            membership = membership.for_new_cluster(addresses.clone(), id);
        }
        assert_eq!((membership.raft_id, membership.forcing, membership.managers.len()), (99, true, 0));
        assert_eq!((membership.former_raft_ids.len(), membership.former_raft_ids.last()), (MAX_FORMER_IDS, Some(&98)));
        Ok(())
    }

    #[test]
    fn a_record_is_read_until_it_is_removed_and_its_copy_repairs_it() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        assert_eq!(load(dir.path())?, None);
        let membership = SwarmRecord {
            origins: Origins::default(),
            addresses: Addresses {
                listen: "0.0.0.0:2377".parse()?,
                advertise: "10.0.0.1:2377".parse()?,
                data_path: "10.0.0.1".parse()?,
            },
            raft_id: 7,
            former_raft_ids: Vec::new(),
            founding: false,
            forcing: false,
            tunnel_address: None,
            managers: vec!["10.0.0.2:2377".into()],
        };
        save(dir.path(), &membership)?;
        let whole = std::fs::read(record_path(dir.path()))?;
        for damaged in [&whole[..], &whole[..whole.len() / 2], &[], &[0xff; 40]] {
            std::fs::write(record_path(dir.path()), damaged)?;
            assert_eq!(load(dir.path())?.as_ref(), Some(&membership), "{} bytes", damaged.len());
        }
        std::fs::write(record_path(dir.path()), "")?;
        std::fs::write(copy_path(dir.path()), "")?;
        assert!(load(dir.path()).is_err(), "a damaged record does not mean that the node is not in a swarm");
        forget(dir.path())?;
        forget(dir.path())?;
        assert_eq!(load(dir.path())?, None);
        let seal = Seal::new(Some([1; 32]));
        let key = data_key(dir.path(), &seal)?;
        assert_eq!(key, data_key(dir.path(), &seal)?, "the key stays");
        assert!(data_key(dir.path(), &Seal::default()).is_err(), "the key on disk is not encrypted");
        save_data_key(dir.path(), &key, &Seal::default())?;
        assert_eq!(key, data_key(dir.path(), &Seal::default())?);
        for damaged in [&[][..], &[7; 31], b"skep-record-1 "] {
            std::fs::write(dir.path().join(DATA_KEY), damaged)?;
            assert!(data_key(dir.path(), &Seal::default()).is_err(), "{damaged:?}");
        }
        Ok(())
    }
}
