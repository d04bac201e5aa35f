//! The names of values in messages, events and constraints.

use crate::v1::{ObjectKind, Role};

impl ObjectKind {
    /// The lower-case name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Node => "node",
            Self::Service => "service",
            Self::Task => "task",
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Stack => "stack",
            Self::StackRevision => "stack revision",
            Self::Volume => "volume",
            Self::ImageName => "image name",
            Self::NodeFacts => "report of a node",
            Self::ServiceFailures => "list of failures",
            Self::Routing => "settings of routes",
            Self::HostCertificate => "certificate",
            Self::AccessToken => "token",
            Self::StackGrants => "list of grants",
            Self::AuditEntry => "entry of the audit log",
            Self::NotificationTarget => "target of notifications",
            Self::StackSource => "repository of stack",
        }
    }
}

impl Role {
    /// The lower-case name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}
