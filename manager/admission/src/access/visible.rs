//! What a caller sees of the answers of the cluster API.

use skep_proto::STACK_LABEL;
use skep_proto::v1::{self, SubjectKind};

use super::denial::Right;
use super::permit::Permit;

/// Stands for a value that the caller may not see.
pub const HIDDEN: &str = "<hidden>";

/// An answer of the cluster API. A call that reads does not compile unless its answer has this trait.
pub trait Visible: Sized {
    /// What the answer is about, for the error "not found".
    const KIND: &str = "object";

    /// The part that the caller may see. `None`: nothing.
    fn visible(self, permit: &Permit) -> Option<Self>;
}

/// Implements [`Visible`] for answers that are shown whole or not at all.
macro_rules! whole {
    ($($answer:ident: $kind:literal, $is_visible:expr;)*) => {$(
        impl Visible for v1::$answer {
            const KIND: &str = $kind;

            fn visible(self, permit: &Permit) -> Option<Self> {
                let is_visible: fn(&Self, &Permit) -> bool = $is_visible;
                is_visible(&self, permit).then_some(self)
            }
        }
    )*};
}

whole! {
    Empty: "object", |_, _| true;
    Node: "node", |_, _| true;
    SourceAccess: "stack", |_, _| false;
    // It does not name its service. The Engine API has resolved that.
    ServiceProgress: "service", |_, _| true;
    // Only for images that have passed the allow-list; no route returns it.
    ImageName: "image", |_, _| true;
    DrainForecast: "node", |_, permit| permit.sees(None);
    VolumeMoveView: "volume", |_, permit| permit.sees(None);
    Network: "network", |network, permit| permit.sees_network(network);
    Secret: "secret", |secret, permit| permit.sees(secret.spec().annotations().stack());
    RouteView: "route", |route, permit| permit.sees(Some(&route.stack));
    VolumeView: "volume", |volume, permit| permit.sees(Some(&volume.stack));
    StackGrants: "stack", |grants, permit| permit.sees(Some(&grants.id));
    QuotaView: "stack", |quota, permit| permit.sees(Some(&quota.stack));
    AccessToken: "token", |token, permit| permit.has(Right::Admin) && permit.includes(token.rights());
    NotificationTargetViews: "target", |_, permit| permit.has(Right::Admin) && permit.sees(None);
    AuditEntry: "entry", |entry, permit| permit.has(Right::Admin) && permit.sees(Some(&entry.stack));
}

/// Implements [`Visible`] for lists.
macro_rules! lists {
    ($($answer:ident.$field:ident;)*) => {$(
        impl Visible for v1::$answer {
            fn visible(mut self, permit: &Permit) -> Option<Self> {
                self.$field = self.$field.into_iter().filter_map(|object| object.visible(permit)).collect();
                Some(self)
            }
        }
    )*};
}

lists! {
    ListNodesResponse.nodes;
    ListServicesResponse.services;
    ListTasksResponse.tasks;
    ListVolumesResponse.volumes;
    ListNetworksResponse.networks;
    ListSecretsResponse.secrets;
    ListConfigsResponse.configs;
    ListStacksResponse.stacks;
    ListRoutesResponse.routes;
    ListGrantsResponse.stacks;
    QuotaViews.quotas;
    AccessTokens.tokens;
    AuditEntries.entries;
}

impl Visible for v1::Cluster {
    fn visible(self, _: &Permit) -> Option<Self> {
        let Self {
            id, meta, mut spec, root_ca, data_path_port, default_address_pools, subnet_size, wire_version, ..
        } = self;
        spec.iter_mut().for_each(|spec| spec.external_cas.clear());
        let root_ca = root_ca.map(|root| v1::RootCa { certificate_pem: root.certificate_pem, ..v1::RootCa::default() });
        Some(Self {
            id,
            meta,
            spec,
            root_ca,
            data_path_port,
            default_address_pools,
            subnet_size,
            wire_version,
            ..Self::default()
        })
    }
}

impl Visible for v1::RoutingView {
    fn visible(self, _: &Permit) -> Option<Self> {
        Some(Self { local_ca_pem: self.local_ca_pem, ..Self::default() })
    }
}

impl Visible for v1::Service {
    const KIND: &str = "service";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        let earlier = self.history.iter_mut().flat_map(|revision| &mut revision.spec);
        for spec in self.spec.iter_mut().chain(&mut self.previous_spec).chain(earlier) {
            if !permit.sees_values(spec.annotations().stack()) {
                spec.task.iter_mut().for_each(hide_values);
            }
        }
        permit.sees(self.spec().annotations().stack()).then_some(self)
    }
}

impl Visible for v1::ServiceView {
    fn visible(self, permit: &Permit) -> Option<Self> {
        Some(Self { service: Some(self.service?.visible(permit)?), ..self })
    }
}

impl Visible for v1::TaskView {
    const KIND: &str = "task";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        let stack = self.service_labels.get(STACK_LABEL).map(String::as_str);
        if !permit.sees_values(stack) {
            self.spec.as_deref_mut().into_iter().for_each(hide_values);
        }
        permit.sees(stack).then_some(self)
    }
}

impl Visible for v1::Config {
    const KIND: &str = "config";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        if !permit.sees_values(self.spec().annotations().stack()) {
            self.spec.iter_mut().for_each(|spec| spec.data.clear());
        }
        permit.sees(self.spec().annotations().stack()).then_some(self)
    }
}

impl Visible for v1::StackView {
    const KIND: &str = "stack";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        if !permit.has(Right::Logs) {
            self.logs.clear();
        }
        permit.sees(Some(&self.name)).then_some(self)
    }
}

impl Visible for v1::StackSettings {
    const KIND: &str = "stack";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        if !permit.sees_values(Some(&self.stack)) {
            self.project.clear();
            self.settings.iter_mut().flat_map(|setting| &mut setting.value).for_each(|value| HIDDEN.clone_into(value));
        }
        permit.sees(Some(&self.stack)).then_some(self)
    }
}

impl Visible for v1::ServiceFailures {
    const KIND: &str = "service";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        self.failures = self.failures.into_iter().filter_map(|failure| failure.visible(permit)).collect();
        Some(self)
    }
}

impl Visible for v1::TaskFailure {
    /// Failures are stored by the name of the service, which another stack may have had before.
    fn visible(mut self, permit: &Permit) -> Option<Self> {
        let service = permit
            .state
            .find_service(&self.service_name)
            .ok()
            .filter(|service| service.meta().created_ns <= self.at_ns);
        if !permit.has(Right::Logs) {
            self.output.clear();
        }
        permit.sees(service.as_ref().and_then(|service| service.spec().annotations().stack())).then_some(self)
    }
}

impl Visible for v1::HealthReport {
    const KIND: &str = "node, service, stack or volume";

    fn visible(mut self, permit: &Permit) -> Option<Self> {
        if permit.sees(None) {
            return Some(self);
        }
        let sees = |subject: &Option<v1::ConditionSubject>| {
            subject.as_ref().is_some_and(|subject| match subject.kind() {
                SubjectKind::Swarm | SubjectKind::Node => true,
                SubjectKind::Stack => permit.sees(Some(&subject.name)),
                SubjectKind::Service | SubjectKind::Volume => permit.sees(Some(&subject.stack)),
            })
        };
        if !self.selected.is_empty() && !self.selected.iter().any(|selected| sees(&selected.subject)) {
            return None;
        }
        self.selected.retain(|selected| sees(&selected.subject));
        let services = permit
            .state
            .services()
            .filter(|service| !service.removing && permit.sees(service.spec().annotations().stack()));
        let services = services.filter(|service| !service.is_hidden());
        let names: Vec<&str> = services.map(|service| service.name()).collect();
        self.selected
            .iter_mut()
            .for_each(|selected| selected.tasks.retain(|service, _| names.contains(&service.as_str())));
        let kept: Vec<u32> = (0..)
            .zip(&self.conditions)
            .filter(|(_, condition)| sees(&condition.subject))
            .map(|(position, _)| position)
            .collect();
        self.conditions.retain(|condition| sees(&condition.subject));
        for condition in &mut self.conditions {
            if condition.kind() == v1::ConditionKind::NotNotified {
                condition.subject = Some(v1::ConditionSubject::default());
                "a target gets no notifications".clone_into(&mut condition.message);
                "tell an administrator".clone_into(&mut condition.hint);
            }
            condition.cause = condition.cause.and_then(|cause| u32::try_from(kept.binary_search(&cause).ok()?).ok());
        }
        let running_tasks = permit.running_tasks();
        self.totals = self.totals.map(|all| v1::SwarmTotals { services: names.len() as u64, running_tasks, ..all });
        self.last_failure = self.last_failure.and_then(|failure| failure.visible(permit));
        Some(self)
    }
}

/// Replaces the value in `NAME=value`.
pub fn hide_variable(variable: &mut String) {
    if let Some(at) = variable.find('=') {
        variable.replace_range(at + 1.., HIDDEN);
    }
}

/// The options of drivers have passwords too: those of file servers and of log collectors.
fn hide_values(task: &mut v1::TaskSpec) {
    let Some(container) = &mut task.container else { return };
    container.env.iter_mut().for_each(hide_variable);
    container.registry_auth.clear();
    let of_volumes = container.mounts.iter_mut().filter_map(|mount| mount.volume.as_mut()?.driver.as_mut());
    for value in of_volumes.chain(&mut task.log_driver).flat_map(|driver| driver.options.values_mut()) {
        HIDDEN.clone_into(value);
    }
}
