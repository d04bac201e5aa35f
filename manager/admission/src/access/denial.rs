//! Why a request is refused.

use std::fmt;

use skep_common::Hinted;

/// A right that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// To read descriptions and counters.
    View,
    /// To read the output of containers.
    Logs,
    /// To reach the processes, files and ports of containers.
    Exec,
    /// To change objects, and to read the values of variables and the content of configs.
    Deploy,
    /// To manage tokens and read the audit log. For all stacks, it allows everything.
    Admin,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::View => "the role view",
            Self::Logs => "the right logs",
            Self::Exec => "the right exec",
            Self::Deploy => "the role deploy",
            Self::Admin => "the role admin",
        })
    }
}

/// A refusal. It names only what the caller has sent or may see.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The caller lacks a right.
    #[error("access denied: {0}")]
    Forbidden(Hinted),
    /// A stack would exceed a quota.
    #[error("{0}")]
    Quota(Hinted),
    /// The object does not exist, or the caller may not know that it does.
    #[error("{0}")]
    Hidden(String),
}

impl Denial {
    /// The caller lacks a right. `extent` follows it: ` for stack shop`.
    pub fn lacks(right: Right, extent: &str) -> Self {
        Self::Forbidden(Hinted::new(format!("this needs {right}{extent}"), "\"skep token whoami\" shows your rights"))
    }

    /// Only an administrator of the whole swarm may have `what`.
    pub fn reserved(what: impl fmt::Display, hint: impl Into<String>) -> Self {
        Self::Forbidden(Hinted::new(format!("{what} needs {} for all stacks", Right::Admin), hint))
    }

    /// Only an administrator of the whole swarm may send the request.
    pub fn administration() -> Self {
        Self::lacks(Right::Admin, " for all stacks")
    }

    pub(super) fn not_found(kind: &str, reference: &str) -> Self {
        Self::Hidden(format!("{kind} {reference} not found"))
    }
}
