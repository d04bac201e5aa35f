//! Volumes.

use skep_model::docker::{VolumeCreateRequest, VolumePruneResponse};
use skep_model::volume::{Volume, VolumeList};

use crate::{Client, Filters, Result, escape};

/// The calls for volumes. On a manager, `NODE/NAME` is a `volume` of another node.
#[derive(Debug, Clone, Copy)]
pub struct Volumes<'a>(pub(crate) &'a Client);

impl Volumes<'_> {
    /// Lists volumes.
    pub async fn list(self, filters: &Filters) -> Result<VolumeList> {
        self.0.get("/volumes").filters(filters).json().await
    }

    /// Reads a volume.
    pub async fn get(self, volume: &str) -> Result<Volume> {
        self.0.get(path(volume)).json().await
    }

    /// Creates a volume, or returns the one that has the name.
    pub async fn create(self, request: &VolumeCreateRequest) -> Result<Volume> {
        self.0.post("/volumes/create").body(request).json().await
    }

    /// Removes a volume. `force`: a missing volume is no error.
    pub async fn remove(self, volume: &str, force: bool) -> Result<()> {
        self.0.delete(path(volume)).query("force", force).done().await
    }

    /// Removes the volumes that no container uses.
    pub async fn prune(self, filters: &Filters) -> Result<VolumePruneResponse> {
        self.0.post("/volumes/prune").filters(filters).json().await
    }
}

pub(crate) fn path(volume: &str) -> String {
    format!("/volumes/{}", escape(volume))
}
