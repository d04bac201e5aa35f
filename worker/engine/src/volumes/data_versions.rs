//! Stores the data versions of volumes, and refuses tasks whose data is not the expected one.
//! [`skep_lifecycle::volume`] decides.

use std::hash::{BuildHasher as _, RandomState};

use skep_common::labels::BackupPlan;
use skep_lifecycle::volume::{VolumeUse, admits, next_data_version, restored_data_version};
use skep_proto::v1::{Mount, MountType};
use tokio::task::spawn_blocking;

use super::{Volumes, wanted};
use crate::error::{Error, Result};

impl Volumes {
    /// Creates the volumes of a task of the service with this name, and checks that they have the expected data.
    pub(crate) async fn create_for_task(&self, container: &str, service: &str, mut mounts: Vec<Mount>) -> Result<()> {
        mounts.retain(|mount| mount.r#type() == MountType::Volume);
        if mounts.is_empty() {
            return Ok(());
        }
        self.create_for(container, mounts.clone()).await?;
        let (this, service) = (self.clone(), service.to_owned());
        spawn_blocking(move || mounts.iter().try_for_each(|mount| this.admit(&service, mount))).await?
    }

    fn admit(&self, service: &str, mount: &Mount) -> Result<()> {
        let (name, claim) = (&mount.source, self.claim(&mount.source));
        if !admits(&claim, self.find(name)?.data_version) {
            let message =
                format!("the data in volume {name} is older than, or differs from, the data that its tasks last used");
            return Err(Error::conflict(message, "\"skep status\" on a manager shows your choices"));
        }
        self.advance_data_version(name, VolumeUse::StartOrEnd);
        if !claim.named {
            self.follow_mount_plan(service, mount);
        }
        Ok(())
    }

    /// Ends a plan for backups when the service that has set it no longer has it. One that a user has changed stays.
    fn follow_mount_plan(&self, service: &str, mount: &Mount) {
        let plan = BackupPlan::labels(&wanted(mount).labels);
        let changed = self.change(&mount.source, |volume| {
            if plan.is_empty() && volume.mount_plan_service != service {
                return;
            }
            let former = std::mem::replace(&mut volume.mount_plan, plan.clone());
            service.clone_into(&mut volume.mount_plan_service);
            if plan.is_empty() && former == BackupPlan::labels(&volume.labels) {
                BackupPlan::replace(&mut volume.labels, plan);
            } else if BackupPlan::is_excluded(&former) != BackupPlan::is_excluded(&plan) {
                // That is about the backups of the swarm, so it applies beside a user's plan.
                BackupPlan::set_excluded(&mut volume.labels, BackupPlan::is_excluded(&plan));
            }
        });
        if let Err(error) = changed {
            tracing::warn!(volume = mount.source, %error, "the volume's backup settings can't be updated");
        }
    }

    /// Whether the managers expect other data under this name, or have chosen the copy of another node.
    pub fn is_outdated(&self, name: &str) -> bool {
        let claim = self.claim(name);
        claim.superseded || self.find(name).is_ok_and(|volume| !admits(&claim, volume.data_version))
    }

    /// Brings the data versions in line with the claims. `is_due`: those of the volumes in use advance.
    pub async fn advance_data_versions(&self, is_due: bool) {
        let this = self.clone();
        let advance = move || {
            let (open, closed) = (this.open_names(), this.take_closed());
            for name in this.claims().unwrap_or_default().keys().filter(|name| this.is_present(name)) {
                let used = match (closed.contains(name), is_due && open.contains(name)) {
                    (true, _) => VolumeUse::StartOrEnd,
                    (false, true) => VolumeUse::Continued,
                    (false, false) => VolumeUse::Idle,
                };
                this.advance_data_version(name, used);
            }
        };
        drop(spawn_blocking(advance).await);
    }

    /// A data version that can't be stored is not reported either, so a full disk stops no task.
    pub(super) fn advance_data_version(&self, name: &str, used: VolumeUse) {
        let stored = self.change(name, |volume| {
            if let Some(claim) = self.confirmed_claim(name) {
                volume.data_version = next_data_version(&claim, volume.data_version, used, new_identity());
            }
        });
        if let Err(error) = stored {
            tracing::debug!(volume = name, %error, "the volume keeps its data version");
        }
    }

    /// Lets tasks start on the content that a user has restored.
    pub(super) fn accept_restored(&self, name: &str) -> Result<()> {
        let claim = self.claim(name);
        self.change(name, |volume| volume.data_version = restored_data_version(&claim, volume.data_version))
    }
}

pub(super) fn new_identity() -> u64 {
    RandomState::new().hash_one(0_u8)
}
