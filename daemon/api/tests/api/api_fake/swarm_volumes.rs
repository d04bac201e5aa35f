//! Volumes. They need a container engine, so this swarm has none.

use skep_proto::v1;
use tonic::Status;

use super::Fake;

impl Fake {
    pub(super) fn list_volumes(&self, _: v1::Empty) -> Result<v1::ListVolumesResponse, Status> {
        Ok(v1::ListVolumesResponse::default())
    }

    pub(super) fn note_backup_plan(&self, _: v1::BackupPlanRequest) -> Result<v1::Empty, Status> {
        Ok(v1::Empty {})
    }

    pub(super) fn change_backups(&self, _: v1::BackupChange) -> Result<v1::Empty, Status> {
        Ok(v1::Empty {})
    }

    pub(super) fn remove_volume(&self, request: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::not_found(format!("get {}: no such volume", request.reference)))
    }
}
