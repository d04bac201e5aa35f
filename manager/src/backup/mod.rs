//! Backups of a swarm: the whole replicated state, and what a new manager needs to continue with it.
//!
//! Format: one line of JSON ([`Header`]), then the state as in a snapshot, compressed with zstd. It contains the root
//! key of the CA and all secrets, so it must only be stored encrypted.

use std::io::{self, BufRead as _, Read as _};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_proto::formats;
use skep_proto::id::NodeId;
use skep_proto::v1::{Action, Cluster, Command, Node, Role, Volume};
use skep_state::State;

use crate::dialer::Dialer;
use crate::force_new_cluster::sole_manager;
use crate::raft::{self, Raft};
use crate::{Config, Error, Manager, ca, control, raft_dialer};

/// The version of the format. Newer ones are refused.
pub const FORMAT: u32 = 1;
const COMPRESSION_LEVEL: i32 = 9;
/// Size limit of the header in bytes.
const MAX_HEADER: u64 = 64 << 10;
/// How long a quorum of managers may take to confirm that the state is current.
const READ_DEADLINE: Duration = Duration::from_secs(10);

/// The first line of a backup: who made it, when, and with which version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The version of the format.
    #[serde(rename = "skep-backup")]
    pub format: u32,
    /// The version of Skep that made the backup.
    pub version: String,
    /// When it was made, RFC 3339.
    pub created: String,
    /// The user and the node that made it, `user@host`.
    pub created_by: String,
    /// Its repository does not have the backups of the swarm's volumes.
    #[serde(default)]
    pub state_only: bool,
}

/// Why a backup can't be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file does not start with the header of a backup.
    #[error("this is not a backup of a swarm")]
    Other,
    /// The format is newer than [`FORMAT`], or the backup is from a newer version, whose objects may have fields that
    /// this one would lose.
    #[error("the backup was made by Skep {made_by}, this is Skep {own}: install Skep {made_by} or a newer version")]
    Newer {
        /// The version that made the backup.
        made_by: String,
        /// The version of this binary.
        own: String,
    },
    /// The state is too old for this binary.
    #[error(transparent)]
    Older(#[from] crate::outdated::OldState),
    /// The state can't be decoded.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
}

/// Why the state of a backup can't be changed for a restore.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// The state has no cluster object.
    #[error("the backup contains no swarm state")]
    NoSwarm,
    /// The CA's certificate is invalid.
    #[error(transparent)]
    Token(#[from] ca::token::Error),
    /// The change would break a rule of the state.
    #[error("{0}")]
    Refused(String),
}

/// The content of a backup.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Who made the backup, when, and with which version.
    pub header: Header,
    /// The log index of the state.
    pub index: u64,
    /// All objects that the managers replicated at that index.
    pub state: State,
}

impl Backup {
    /// Encodes a backup.
    ///
    /// # Errors
    /// An object is too large for a snapshot.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = serde_json::to_vec(&self.header)?;
        bytes.push(b'\n');
        let mut encoder = zstd::Encoder::new(bytes, COMPRESSION_LEVEL)?;
        encoder.include_checksum(true)?;
        self.state.encode_snapshot(self.index, &mut encoder).map_err(io::Error::other)?;
        encoder.finish()
    }

    /// Decodes a backup completely. `own`: this version of Skep.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn decode(mut bytes: &[u8], own: &str) -> Result<Self, ReadError> {
        let mut line = Vec::new();
        // Reading from memory does not fail.
        let _ = bytes.by_ref().take(MAX_HEADER).read_until(b'\n', &mut line);
        /// The field that all formats have.
        #[derive(Deserialize)]
        struct Format {
            #[serde(rename = "skep-backup")]
            format: u32,
            #[serde(default)]
            version: String,
        }
        let Format { format, version } = serde_json::from_slice(&line).map_err(|_| ReadError::Other)?;
        if format > FORMAT || numbers(&version) > numbers(own) {
            return Err(ReadError::Newer { made_by: version, own: own.to_owned() });
        }
        let header = serde_json::from_slice(&line).map_err(|error| ReadError::Damaged(error.to_string()))?;
        let damaged = |error: &dyn std::fmt::Display| ReadError::Damaged(error.to_string());
        let mut decoder = zstd::Decoder::with_buffer(bytes).map_err(|error| damaged(&error))?;
        let (index, state) = State::decode_snapshot(&mut decoder).map_err(|error| damaged(&error))?;
        // The end of the compressed data has its checksum.
        io::copy(&mut decoder, &mut io::sink()).map_err(|error| damaged(&error))?;
        let Some(cluster) = state.cluster() else {
            return Err(ReadError::Damaged("it contains no swarm".to_owned()));
        };
        // Managers with this binary would stop at once; see `crate::outdated`.
        if cluster.wire_version > formats::WIRE {
            return Err(ReadError::Newer {
                made_by: format!("{version} (wire {})", cluster.wire_version),
                own: own.to_owned(),
            });
        }
        crate::outdated::check_oldest(cluster.wire_version)?;
        Ok(Self { header, index, state })
    }

    /// Makes `node` the only manager. The former managers become workers, and can be promoted again.
    ///
    /// # Errors
    /// The state refuses the change.
    pub fn with_sole_manager(mut self, node: Node, raft_id: u64, address: &str) -> Result<Self, ChangeError> {
        let node_id = node.id().to_owned();
        debug_assert!(node.spec().role() == Role::Manager && node.manager.is_none(), "a manager without a Raft id yet");
        self.apply(vec![Action::put(node)])?;
        let actions = sole_manager(&self.state, &node_id, raft_id, address, control::now());
        self.apply(actions)?;
        self.apply(vec![Action::put(Cluster { restored: true, ..self.cluster()? })])?;
        self.apply(skep_domain::volumes::after_restore(&self.state))?;
        Ok(self)
    }

    /// Lets the manager hold the floating IP alone, unless one of the former voters `answers`.
    ///
    /// # Errors
    /// The state refuses the change.
    pub fn take_floating_ip(&mut self, manager: &NodeId, answers: impl Fn(&str) -> bool) -> Result<(), ChangeError> {
        self.apply(Vec::from_iter(skep_domain::routing::with_sole_voter(&self.state, manager, answers)))
    }

    /// Suspends the backups of the swarm. `target`: the repository from which this backup was read.
    ///
    /// # Errors
    /// The state refuses the change.
    pub fn suspend_backups(&mut self, target: Option<&str>) -> Result<(), ChangeError> {
        let mut cluster = self.cluster()?;
        skep_domain::volumes::swarm_backups::after_restore(&mut cluster, target);
        self.apply(vec![Action::put(cluster)])
    }

    /// Replaces the join tokens, also those of a rotation of the CA that is in progress.
    ///
    /// # Errors
    /// The backup has no valid CA.
    pub fn renew_join_tokens(&mut self) -> Result<(), ChangeError> {
        let mut cluster = self.cluster()?;
        cluster.join_tokens = cluster.root_ca.as_ref().map(ca::new_tokens).transpose()?;
        if let Some(rotation) = &mut cluster.root_rotation {
            rotation.join_tokens = rotation.root_ca.as_ref().map(ca::new_tokens).transpose()?;
        }
        self.apply(vec![Action::put(cluster)])
    }

    /// Records that the volumes of the node `from` are on the node `to`.
    ///
    /// # Errors
    /// The state refuses the change.
    pub fn move_volumes(&mut self, from: &NodeId, to: &NodeId) -> Result<(), ChangeError> {
        // The id of a global service's volume names its node. It ends with that node, and the new one gets its own.
        let volumes = self.state.volumes_of_node(from).filter(|volume| !skep_domain::volumes::is_of_global(volume));
        let moved = volumes.map(|volume| Action::put(Volume { node_id: to.to_string(), ..volume.as_ref().clone() }));
        let (from, to) = (from.as_str(), to.as_str());
        let services = self.state.services().filter(|service| service.volume_nodes.values().any(|id| id == from));
        let actions = services.map(|service| {
            let mut service = service.as_ref().clone();
            service.volume_nodes.values_mut().filter(|id| *id == from).for_each(|id| to.clone_into(id));
            Action::put(service)
        });
        let actions = actions.chain(moved).collect();
        self.apply(actions)
    }

    /// Removes a worker with its tasks. The restored swarm refuses its certificate.
    ///
    /// # Errors
    /// The state refuses the change.
    pub fn remove_node(&mut self, id: &NodeId) -> Result<(), ChangeError> {
        let Some(node) = self.state.node(id) else { return Ok(()) };
        debug_assert!(node.manager.is_none(), "the former managers are workers now");
        self.apply(control::node_removal(&self.state, &node))
    }

    fn cluster(&self) -> Result<Cluster, ChangeError> {
        self.state.cluster().map(Arc::unwrap_or_clone).ok_or(ChangeError::NoSwarm)
    }

    fn apply(&mut self, actions: Vec<Action>) -> Result<(), ChangeError> {
        self.index += 1;
        let command = Command { at_ns: control::now().as_ns(), actions, ..Command::default() };
        match self.state.apply(self.index, &command).0.refusal {
            Some(refusal) => Err(ChangeError::Refused(refusal.message)),
            None => Ok(()),
        }
    }
}

/// The numbers of a version, so that versions can be compared.
fn numbers(version: &str) -> Vec<u64> {
    let release = version.split(['-', '+']).next().unwrap_or_default();
    release.split('.').map(|number| number.parse().unwrap_or_default()).collect()
}

impl Manager {
    /// The state with everything that was acknowledged before this call.
    ///
    /// # Errors
    /// There is no quorum of managers.
    pub async fn backup(&self, header: Header) -> Result<Backup, Error> {
        self.raft.read_barrier(READ_DEADLINE).await?;
        let view = self.store.view();
        Ok(Backup { header, index: view.index, state: State::clone(&view.state) })
    }

    /// Starts the only manager of a new cluster with the state of a backup; see [`Backup::with_sole_manager`].
    ///
    /// # Errors
    /// The state can't be written, or this manager already has one.
    pub async fn restore(config: Config, dialer: Arc<dyn Dialer>, backup: Backup) -> Result<Self, Error> {
        let (store, raft_config) = Self::prepare(&config);
        let raft_dialer = raft_dialer(&config, &store, &dialer);
        let Backup { index, state, .. } = backup;
        let state: raft::SnapshotFn = Box::new(move |out| state.encode_snapshot(index, out).map_err(io::Error::other));
        let raft = Raft::restore(raft_config, Arc::clone(&store) as _, raft_dialer, index, state).await?;
        Ok(Self::start_loops(config, store, raft, dialer))
    }
}

#[cfg(test)]
mod tests;
