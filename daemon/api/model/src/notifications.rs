//! `/notifications`: the targets of messages about conditions and failed deployments.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::conditions::Severity;

/// The body of `POST /notifications`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NewNotificationTarget {
    /// Its name in lists and conditions.
    pub name: String,
    /// An HTTP or HTTPS address. It is a secret: no answer contains it.
    #[serde(rename = "URL")]
    pub url: String,
    /// The format of the messages.
    #[serde(rename = "Type")]
    pub kind: NotificationType,
    /// The least severe conditions that it gets: `warning` or `critical`. It always gets failed deployments.
    pub severity: Severity,
}

impl fmt::Debug for NewNotificationTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewNotificationTarget").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The format of the messages to a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NotificationType {
    /// Skep's own JSON.
    #[default]
    Webhook,
    /// An incoming webhook of Slack.
    Slack,
    /// A webhook of Discord.
    Discord,
    /// A topic of ntfy.
    Ntfy,
}

impl fmt::Display for NotificationType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A target, without its address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NotificationTarget {
    /// Its name.
    pub name: String,
    /// The format of the messages.
    #[serde(rename = "Type")]
    pub kind: NotificationType,
    /// The least severe conditions that it gets.
    pub severity: Severity,
    /// The number of messages that it has not accepted yet.
    pub waiting: u64,
    /// The number of messages that were given up.
    pub dropped: u64,
    /// When it last accepted a message.
    pub delivered_at: Option<String>,
    /// Why the last delivery has failed. Empty: it has succeeded, or there was none.
    pub error: String,
}
