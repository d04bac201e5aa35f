//! The targets of notifications.

use skep_model::notifications::{NewNotificationTarget, NotificationTarget};

use crate::{Client, Result, escape};

/// The calls for the targets of notifications.
#[derive(Debug, Clone, Copy)]
pub struct NotificationCalls<'a>(pub(crate) &'a Client);

impl NotificationCalls<'_> {
    /// Lists the targets, without their addresses.
    pub async fn list(self) -> Result<Vec<NotificationTarget>> {
        self.0.get("/notifications").json().await
    }

    /// Adds a target.
    pub async fn add(self, target: &NewNotificationTarget) -> Result<()> {
        self.0.post("/notifications").body(target).done().await
    }

    /// Removes a target.
    pub async fn remove(self, name: &str) -> Result<()> {
        let path = format!("/notifications/{}", escape(name));
        self.0.delete(path).done().await
    }

    /// Sends a message to a target. Fails unless the target accepts it.
    pub async fn test(self, name: &str) -> Result<()> {
        let path = format!("/notifications/{}/test", escape(name));
        self.0.post(path).done().await
    }
}
