//! The fake sends no notifications: cluster tests cover them.

use skep_proto::v1;
use tonic::Status;

use super::Fake;

impl Fake {
    pub(super) fn add_notification_target(&self, _: v1::NotificationTarget) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("add_notification_target"))
    }

    pub(super) fn list_notification_targets(&self, _: v1::Empty) -> Result<v1::NotificationTargetViews, Status> {
        Err(Status::unimplemented("list_notification_targets"))
    }

    pub(super) fn remove_notification_target(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("remove_notification_target"))
    }

    pub(super) fn test_notification_target(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("test_notification_target"))
    }
}
