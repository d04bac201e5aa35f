//! The swarm: the membership of the node, the settings and keys, and backups of the whole state.

use skep_model::conditions::{HealthQuery, HealthReport};
use skep_model::docker::{self, LocalNodeState, NodeSpecRoleEnum as Role, SwarmInfo, SwarmSpec};
use skep_model::import::{ImportRequest, Imported};
use skep_model::recovery::{
    RepositoryAccess, SavedSwarm, SwarmBackupSettings, SwarmBackupStatus, SwarmRestoreRequest, SwarmSaveRequest,
};
use skep_model::swarm::{InitRequest, JoinRequest, RestoreQuery, Restored, StateSignal, SwarmSettings, UnlockKey};
use skep_model::volume::Snapshot;

use crate::nodes::NodeExt;
use crate::{Client, Filters, Messages, Request, Result};

/// The calls for the swarm.
#[derive(Debug, Clone, Copy)]
pub struct Swarm<'a>(pub(crate) &'a Client);

/// A credential of the swarm that can be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// The token with which workers join.
    WorkerToken,
    /// The token with which managers join.
    ManagerToken,
    /// The key that unlocks managers.
    UnlockKey,
}

impl<'a> Swarm<'a> {
    /// Reads the swarm, with its join tokens.
    pub async fn get(self) -> Result<docker::Swarm> {
        self.0.get("/swarm").json().await
    }

    /// Reads what the node knows about its own membership. Any node answers, also outside of a swarm.
    pub async fn membership(self) -> Result<SwarmInfo> {
        #[derive(serde::Deserialize)]
        struct Info {
            #[serde(rename = "Swarm", default)]
            swarm: SwarmInfo,
        }
        Ok(self.0.get("/info").json::<Info>().await?.swarm)
    }

    /// The addresses at which new nodes can join: that of this node first, then those of reachable managers.
    pub async fn join_addresses(self) -> Result<Vec<String>> {
        let own = self.membership().await?;
        let mut nodes = self.0.nodes().list(&Filters::default()).await?;
        let is_reachable = |node: &docker::Node| node.reachability() == Some(docker::Reachability::REACHABLE);
        nodes.sort_by_key(|node| (Some(node.id()) != own.node_id(), !is_reachable(node)));
        Ok(nodes.iter().filter_map(NodeExt::join_address).map(str::to_owned).collect())
    }

    /// What is wrong in the swarm. A manager answers also without a quorum.
    pub async fn health(self) -> Result<HealthReport> {
        self.0.get("/conditions").json().await
    }

    /// What is wrong with a node, service, stack or volume.
    pub async fn health_of(self, name: &str) -> Result<HealthReport> {
        self.0.get("/conditions").params(&HealthQuery { name: name.to_owned() }).json().await
    }

    /// Follows the changes of the swarm's objects. It does not say what has changed.
    pub async fn changes(self) -> Result<Messages<StateSignal>> {
        self.0.get("/swarm/changes").messages().await
    }

    /// Creates a swarm. Returns the id of the node.
    pub async fn init(self, request: &InitRequest) -> Result<String> {
        self.0.post("/swarm/init").body(request).json().await
    }

    /// Creates a swarm with the objects of another one.
    pub async fn import(self, request: &ImportRequest) -> Result<Imported> {
        self.0.post("/swarm/import").body(request).json().await
    }

    /// Joins a swarm.
    pub async fn join(self, request: &JoinRequest) -> Result<()> {
        self.0.post("/swarm/join").body(request).done().await
    }

    /// Leaves the swarm. `force`: also as a manager.
    pub async fn leave(self, force: bool) -> Result<()> {
        self.0.post("/swarm/leave").query("force", force).done().await
    }

    /// Gives up the state of this manager, which becomes a worker of the swarm that has replaced its own.
    pub async fn follow(self) -> Result<()> {
        self.0.post("/swarm/follow").done().await
    }

    /// Replaces the settings. Fails if the swarm has changed since `current` was read.
    pub async fn update(self, current: &docker::Swarm, spec: &SwarmSpec) -> Result<()> {
        self.start_update(current).body(spec).done().await
    }

    /// Changes the settings that Docker lacks.
    pub async fn change_settings(self, settings: &SwarmSettings) -> Result<()> {
        let request = self.0.post("/swarm/settings").body(settings);
        request.done().await
    }

    /// Replaces a credential by a new random one.
    pub async fn rotate(self, credential: Credential) -> Result<()> {
        let parameter = match credential {
            Credential::WorkerToken => "rotateWorkerToken",
            Credential::ManagerToken => "rotateManagerToken",
            Credential::UnlockKey => "rotateManagerUnlockKey",
        };
        let current = self.get().await?;
        self.start_update(&current).query(parameter, true).body(&current.spec).done().await
    }

    fn start_update(self, current: &docker::Swarm) -> Request<'a> {
        self.0.post("/swarm/update").version(current.version.as_ref())
    }

    /// The key that unlocks managers. `None`: they are not locked.
    pub async fn unlock_key(self) -> Result<Option<String>> {
        let UnlockKey { unlock_key } = self.0.get("/swarm/unlockkey").json().await?;
        Ok(Some(unlock_key).filter(|key| !key.is_empty()))
    }

    /// Unlocks this manager.
    pub async fn unlock(self, key: &str) -> Result<()> {
        self.0.post("/swarm/unlock").body(&UnlockKey { unlock_key: key.to_owned() }).done().await
    }

    /// Makes one snapshot of the state and the images in a repository.
    pub async fn save(self, request: &SwarmSaveRequest) -> Result<SavedSwarm> {
        self.0.post("/swarm/backups/save").body(request).json().await
    }

    /// Lists the snapshots of a swarm's state in a repository, the oldest first.
    pub async fn snapshots(self, repository: &RepositoryAccess) -> Result<Vec<Snapshot>> {
        self.0.post("/swarm/backups/snapshots").body(repository).json().await
    }

    /// Creates a swarm from the decrypted backup file of an earlier version.
    pub async fn restore(self, query: &RestoreQuery, state: Vec<u8>) -> Result<Restored> {
        self.0.post("/swarm/restore").params(query).binary(state).json().await
    }

    /// Like [`Self::restore`], with the state and the images in a repository.
    pub async fn restore_from(self, query: &RestoreQuery, request: &SwarmRestoreRequest) -> Result<Restored> {
        self.0.post("/swarm/backups/restore").params(query).body(request).json().await
    }

    /// Reads the settings and the results of the swarm's backups.
    pub async fn backups(self) -> Result<SwarmBackupStatus> {
        self.0.get("/swarm/backups").json().await
    }

    /// Changes the given settings, and begins a round of backups.
    pub async fn enable_backups(self, settings: &SwarmBackupSettings) -> Result<SwarmBackupStatus> {
        self.0.post("/swarm/backups").body(settings).json().await
    }

    /// Ends the backups of the swarm.
    pub async fn disable_backups(self) -> Result<SwarmBackupStatus> {
        self.0.delete("/swarm/backups").json().await
    }

    /// Begins a round of backups.
    pub async fn begin_backups(self) -> Result<SwarmBackupStatus> {
        self.0.post("/swarm/backups/rounds").json().await
    }
}

/// Reads the optional members of the swarm. A missing text is empty.
pub trait SwarmExt {
    /// The token with which nodes of this role join.
    fn join_token(&self, role: Role) -> &str;
    /// The root certificates that nodes trust, in PEM.
    fn trust_root(&self) -> &str;
}

impl SwarmExt for docker::Swarm {
    fn join_token(&self, role: Role) -> &str {
        let token = self.join_tokens.as_ref().and_then(|tokens| match role {
            Role::MANAGER => tokens.manager.as_deref(),
            Role::WORKER | Role::EMPTY => tokens.worker.as_deref(),
        });
        token.unwrap_or_default()
    }

    fn trust_root(&self) -> &str {
        self.tls_info.as_ref().and_then(|tls| tls.trust_root.as_deref()).unwrap_or_default()
    }
}

/// Reads the optional members of a node's membership.
pub trait MembershipExt {
    /// Whether the node belongs to a swarm, even if it is locked or has no connection.
    fn is_member(&self) -> bool;
    /// The id of the node. `None` outside of a swarm.
    fn node_id(&self) -> Option<&str>;
}

impl MembershipExt for SwarmInfo {
    fn is_member(&self) -> bool {
        !matches!(self.local_node_state, None | Some(LocalNodeState::EMPTY | LocalNodeState::INACTIVE))
    }

    fn node_id(&self) -> Option<&str> {
        self.node_id.as_deref().filter(|id| !id.is_empty())
    }
}
