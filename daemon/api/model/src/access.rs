//! Tokens, grants and the audit log: `/tokens`, `/whoami`, `/grants`, `/quotas` and `/audit`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The role of a token. Each includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TokenRole {
    /// Reads objects, without the values of variables and the content of files.
    #[default]
    View,
    /// Changes the objects of its stacks, within an allow-list.
    Deploy,
    /// For all stacks: everything. For some: also logs, exec, and their tokens and audit entries.
    Admin,
}

impl fmt::Display for TokenRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        })
    }
}

/// What a caller may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenRights {
    /// The role.
    pub role: TokenRole,
    /// The rights are for all stacks. A request needs either this or `Stacks`.
    pub all_stacks: bool,
    /// The names of the stacks, which need not exist.
    pub stacks: Vec<String>,
    /// It reads the output of containers.
    pub logs: bool,
    /// It reaches the processes, files and ports of containers.
    pub exec: bool,
}

/// The body of `POST /tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenRequest {
    /// A name that no other token has.
    pub name: String,
    /// What the token allows.
    pub rights: TokenRights,
    /// Seconds until it expires, ten years at most. Absent: 90 days.
    pub lifetime: Option<u64>,
}

/// A new token. Its text can't be read again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct NewToken {
    /// The text for `Authorization: Bearer`.
    pub token: String,
    /// RFC 3339.
    pub expires_at: String,
}

impl fmt::Debug for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NewToken")
    }
}

/// A token without its text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenSummary {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub rights: TokenRights,
    /// RFC 3339.
    pub created_at: String,
    /// `NAME@NODE`.
    pub created_by: String,
    /// RFC 3339.
    pub expires_at: String,
    /// That time has passed.
    pub expired: bool,
}

/// The sender of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct CallerIdentity {
    /// A user, `token:NAME` or `service:NAME`.
    pub name: String,
    /// What it may do.
    pub rights: TokenRights,
    /// When its token expires, RFC 3339.
    pub expires_at: Option<String>,
}

/// What the tokens of a stack may use, although it is not the stack's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct GrantSet {
    /// Names of networks.
    pub networks: Vec<String>,
    /// Published ports.
    pub ports: Vec<u16>,
    /// Host names, which may be wildcards.
    pub hosts: Vec<String>,
    /// Names of images without tags, to run and to build. A final `*` matches any text.
    pub images: Vec<String>,
    /// Names of volumes.
    pub volumes: Vec<String>,
    /// What containers and build steps may connect to: `metadata` or `nodes:PORT`.
    pub reach: Vec<String>,
}

/// The body of `POST /grants/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct GrantChange {
    /// New grants.
    pub add: GrantSet,
    /// Grants that end.
    pub remove: GrantSet,
}

/// A quota of a stack. `memory` and `bytes` are in bytes, `cpus` in billionths, and `grace` in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct QuotaSummary {
    /// The name of the stack.
    pub stack: String,
    /// `memory`, `cpus`, `tasks`, `bytes`, `networks`, `hosts` or `grace`.
    pub kind: String,
    /// Absent: no limit.
    pub limit: Option<u64>,
    /// What counts against it now.
    pub used: u64,
    /// It is the default for restricted stacks.
    pub default: bool,
}

/// The body of `POST /quotas/{name}`, with the kinds and units of `GET /quotas`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct QuotaChange {
    /// New limits, by kind. `null`: no limit.
    pub set: BTreeMap<String, Option<u64>>,
    /// The kinds that return to their default.
    pub reset: Vec<String>,
}

/// The query of `GET /audit`. An empty value selects all entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// Entries from this time on: Unix seconds, RFC 3339, or a duration before now.
    pub since: String,
    /// Entries of this actor. `ci` also selects `token:ci`.
    pub actor: String,
    /// Entries about this stack.
    pub stack: String,
    /// Only requests that were refused for their token or rights.
    pub refused: bool,
}

/// A request that has changed something, has entered a container, or was refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditRecord {
    /// RFC 3339.
    pub at: String,
    /// A user, `token:NAME` or `service:NAME`. Empty: the caller had no valid token.
    pub actor: String,
    /// The client's address, the local user, or the task.
    pub source: String,
    /// The host name of the manager that got the request.
    pub node: String,
    /// The method, and the path of the route.
    pub request: String,
    /// The name of the object.
    pub object: String,
    /// Its stack.
    pub stack: String,
    /// The HTTP status. 0: the client has left before the answer, and the change may have been made.
    pub status: u32,
    /// Why the request was refused.
    pub refusal: String,
}
