//! What the managers order, and what a router reports to them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_proto::v1;

use crate::route::HttpRoute;

/// The order to replay the samples of a service because its stack is being deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StackCheck {
    /// The revision of the stack.
    pub revision: u64,
    /// How far its deployment is.
    pub phase: CheckPhase,
}

/// The phases of a [`StackCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckPhase {
    /// Before the first change: finds the samples that succeed again. One-time links do not.
    Baseline,
    /// After the last change: these samples still have to succeed.
    Verify,
}

/// What a comparison is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReplaySubject {
    /// The canary with this task id.
    Canary(String),
    /// The service as a whole.
    Service(StackCheck),
    /// The regular task with this id.
    Task(String),
}

/// The state of a comparison.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// What is compared.
    pub subject: ReplaySubject,
    /// The number of routes whose sample has succeeded.
    pub routes: u32,
    /// Some samples have no result yet.
    pub is_running: bool,
    /// The regression that lasts at present.
    pub regression: Option<Regression>,
}

/// A sample that fails reproducibly.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regression {
    /// Its route.
    pub route: HttpRoute,
    /// The status at the subject; 0: no response.
    pub status: u16,
    /// The status at the reference.
    pub reference_status: u16,
}

/// A route that has worked, and whose last requests have all failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingRoute {
    /// The route.
    pub route: HttpRoute,
    /// The status of the first failure; 0: no response.
    pub status: u16,
    /// The number of failures in a row. It stops at [`v1::RequestFault::ENOUGH_FAILURES`], so that a report rarely
    /// changes.
    pub failures: u32,
    /// Whether more than one client has got an error.
    pub has_several_clients: bool,
    /// The time between the last success and the first failure; `None`: this router has seen no success.
    pub gap: Option<Duration>,
}

impl From<v1::StackCheck> for StackCheck {
    fn from(v1::StackCheck { revision, is_final }: v1::StackCheck) -> Self {
        Self { revision, phase: if is_final { CheckPhase::Verify } else { CheckPhase::Baseline } }
    }
}

impl Report {
    /// The message for the managers.
    pub fn to_message(&self, service_id: &str) -> v1::ReplayReport {
        let (task_id, stack_check) = match &self.subject {
            ReplaySubject::Canary(id) | ReplaySubject::Task(id) => (id.clone(), None),
            ReplaySubject::Service(StackCheck { revision, phase }) => {
                (String::new(), Some(v1::StackCheck { revision: *revision, is_final: *phase == CheckPhase::Verify }))
            }
        };
        let regression = self.regression.as_ref().map(|regression| v1::Regression {
            route: regression.route.to_string(),
            status: regression.status.into(),
            reference_status: regression.reference_status.into(),
        });
        let Self { routes, is_running, .. } = *self;
        v1::ReplayReport { service_id: service_id.to_owned(), task_id, stack_check, routes, is_running, regression }
    }
}

impl FailingRoute {
    /// The message for the managers.
    pub fn to_message(&self, service_id: &str) -> v1::RequestFault {
        v1::RequestFault {
            service_id: service_id.to_owned(),
            route: self.route.to_string(),
            status: self.status.into(),
            failures: self.failures,
            has_several_clients: self.has_several_clients,
            gap_seconds: self.gap.map(|gap| gap.as_secs().try_into().unwrap_or(u32::MAX)),
        }
    }
}
