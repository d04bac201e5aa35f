//! Stacks: the label of their objects, and their revisions.

use crate::v1::{
    Annotations, DeploymentResult, QuotaKind, Stack, StackDeployment, StackGrants, StackObject, StackObjectKind,
    StackPolicy, StackService,
};

/// The label of all objects of a stack, with the stack's name. `docker stack` uses the same one.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

impl Annotations {
    /// The name of the stack to which the object belongs.
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(STACK_LABEL).map(String::as_str)
    }

    /// Makes the object a part of a stack.
    pub fn set_stack(&mut self, stack: &str) {
        self.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    }
}

impl Stack {
    /// The deployment of the newest revision.
    pub fn newest(&self) -> Option<&StackDeployment> {
        self.deployments.first()
    }

    /// The deployment of a kept revision.
    pub fn deployment(&self, number: u64) -> Option<&StackDeployment> {
        self.deployments.iter().find(|deployment| deployment.number == number)
    }

    /// The deployment in progress.
    pub fn deploying(&self) -> Option<&StackDeployment> {
        self.newest().filter(|newest| newest.result() == DeploymentResult::Deploying)
    }
}

impl StackGrants {
    /// The quota that an administrator has set. `u64::MAX`: no limit.
    pub fn quota(&self, kind: QuotaKind) -> Option<u64> {
        self.quotas.iter().find(|quota| quota.kind == i32::from(kind)).map(|quota| quota.limit)
    }
}

impl StackPolicy {
    /// The quota that an administrator has set. `u64::MAX`: no limit.
    pub fn quota(&self, kind: QuotaKind) -> Option<u64> {
        self.quotas.iter().find(|quota| quota.kind == i32::from(kind)).map(|quota| quota.limit)
    }
}

impl StackDeployment {
    /// Whether the deployment has succeeded, so that a rollback may return to its revision.
    pub fn is_good(&self) -> bool {
        self.result() == DeploymentResult::Deployed
    }
}

impl StackService {
    /// The name of the service.
    pub fn name(&self) -> &str {
        &self.spec().annotations().name
    }
}

impl StackObject {
    /// The object of this kind and name.
    pub fn new(kind: StackObjectKind, name: &str) -> Self {
        Self { kind: kind.into(), name: name.to_owned() }
    }
}

impl std::fmt::Display for StackObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match self.kind() {
            StackObjectKind::Service => "service",
            StackObjectKind::Network => "network",
            StackObjectKind::Secret => "secret",
            StackObjectKind::Config => "config",
        };
        write!(f, "{kind} {}", self.name)
    }
}
