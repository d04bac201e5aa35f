//! The variables, secrets and configs of a stack, and their changes without its files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::stack::DeployOptions;

/// A variable of one service, a secret, or a config.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(tag = "Kind", rename_all = "lowercase")]
pub enum StackSetting {
    /// An environment variable.
    Variable {
        /// The name of the variable.
        #[serde(rename = "Name")]
        name: String,
        /// The name of the service. In a change, empty means all services that have the variable.
        #[serde(rename = "Service", default)]
        service: String,
    },
    /// A secret of the stack.
    Secret {
        /// Its name. In a change, the name of the stack may be left out.
        #[serde(rename = "Name")]
        name: String,
    },
    /// A config of the stack.
    Config {
        /// Its name. In a change, the name of the stack may be left out.
        #[serde(rename = "Name")]
        name: String,
    },
}

/// The answer to `GET /stacks/{name}/settings`. It has no `Debug`, because variables are often passwords.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackSettings {
    /// The newest revision. 0: the stack has none.
    pub revision: u64,
    /// The variables, secrets and configs.
    pub settings: Vec<SettingValue>,
    /// The names of the services.
    pub services: Vec<String>,
    /// The `Project` of the last requested revision, also if that has failed. Empty without the right to deploy.
    pub project: BTreeMap<String, String>,
    /// The number of that revision.
    pub project_revision: u64,
    /// Later deployments keep the overrides, because the stack follows a repository or has a project.
    pub keeps_overrides: bool,
}

/// A setting as it is now.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct SettingValue {
    /// Which one it is.
    pub setting: StackSetting,
    /// The value of a variable; `<hidden>` without the right to deploy. Absent: it was unset, or it is no variable.
    pub value: Option<String>,
    /// It was changed on the stack, so its value in the files has no effect.
    pub is_override: bool,
    /// The id of the present version of a secret or config. Empty for a variable.
    #[serde(rename = "VersionID", default, skip_serializing_if = "String::is_empty")]
    pub version_id: String,
}

/// The body of `POST /stacks/{name}/settings`.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SettingsRequest {
    /// They become one revision.
    pub changes: Vec<SettingChange>,
    /// The settings that a deployment has too.
    pub options: DeployOptions,
}

/// A change of one setting.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct SettingChange {
    /// Which one changes.
    pub setting: StackSetting,
    /// What happens to it.
    pub action: SettingAction,
}

/// What happens to a setting.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SettingAction {
    /// It gets this value: text for a variable, and Base64 for a secret or config.
    Set(String),
    /// The variable is removed.
    Unset,
    /// It is no longer overridden. It gets the value of the files when these are deployed again.
    Reset,
}
