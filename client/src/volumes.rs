//! Volumes.

use skep_model::docker::{VolumeCreateRequest, VolumePruneResponse};
use skep_model::moves::{MoveRequest, MoveStatus};
use skep_model::recovery::{RecoveryPlan, RecoveryRequest};
use skep_model::volume::{BackupMessage, SwarmVolume, Volume, VolumeList};

use crate::{Client, Filters, Messages, Result, escape};

/// The calls for volumes. On a manager, `NODE/NAME` is a `volume` of another node.
#[derive(Debug, Clone, Copy)]
pub struct Volumes<'a>(pub(crate) &'a Client);

impl Volumes<'_> {
    /// Lists volumes.
    pub async fn list(self, filters: &Filters) -> Result<VolumeList> {
        self.0.get("/volumes").filters(filters).json().await
    }

    /// Lists the volumes of all nodes as the managers know them, also those that are missing.
    pub async fn of_swarm(self) -> Result<Vec<SwarmVolume>> {
        self.0.get("/swarm/volumes").json().await
    }

    /// Reads a volume.
    pub async fn get(self, volume: &str) -> Result<Volume> {
        self.0.get(path(volume)).json().await
    }

    /// Creates a volume, or returns the one that has the name.
    pub async fn create(self, request: &VolumeCreateRequest) -> Result<Volume> {
        self.0.post("/volumes/create").body(request).json().await
    }

    /// Removes a volume. `force`: a missing volume is no error. `NODE/NAME` may also be the copy from before a move.
    pub async fn remove(self, volume: &str, force: bool) -> Result<()> {
        let kept = volume.contains('/').then_some(true);
        self.0.delete(path(volume)).query("force", force).query_each("kept", kept).done().await
    }

    /// Starts to move a volume of the swarm to another node.
    pub async fn start_move(self, volume: &str, request: &MoveRequest) -> Result<MoveStatus> {
        self.0.post(move_path(volume)).body(request).json().await
    }

    /// Plans the recovery of a lost volume, or starts a confirmed plan. [`Self::get_move`] then shows its progress.
    pub async fn recover(
        self,
        volume: &str,
        request: &RecoveryRequest,
    ) -> Result<Messages<BackupMessage<RecoveryPlan>>> {
        self.0.post(format!("/swarm/recoveries/{}", escape_name(volume))).body(request).messages().await
    }

    /// Reads the move of a volume that is in progress, or else its last one.
    pub async fn get_move(self, volume: &str) -> Result<MoveStatus> {
        self.0.get(move_path(volume)).json().await
    }

    /// Cancels the move of a volume.
    pub async fn cancel_move(self, volume: &str) -> Result<MoveStatus> {
        self.0.delete(move_path(volume)).json().await
    }

    /// Removes the volumes that no container uses.
    pub async fn prune(self, filters: &Filters) -> Result<VolumePruneResponse> {
        self.0.post("/volumes/prune").filters(filters).json().await
    }
}

fn move_path(volume: &str) -> String {
    format!("/swarm/moves/{}", escape_name(volume))
}

pub(crate) fn path(volume: &str) -> String {
    format!("/volumes/{}", escape_name(volume))
}

/// The slashes in the name of a service's directory, `db:/srv`, are no part of the route.
fn escape_name(volume: &str) -> String {
    if volume.contains(":/") { escape(volume).replace('/', "%2F") } else { escape(volume) }
}
