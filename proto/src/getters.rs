//! Getters for fields that hold a message, as other protobuf libraries generate them: an absent message reads as its
//! default value. So a state that an older version wrote is read like a new one: what that version did not know has its
//! default. Code that has to know whether a message is present uses the field.
//!
//! Ids and times, which are strings and integers in messages, have getters that return their types.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use crate::id::{
    AccessTokenId, AuditEntryId, ConfigId, HostCertificateId, ImageNameId, NetworkId, NodeFactsId, NodeId,
    NotificationTargetId, RoutingId, SecretId, ServiceFailuresId, ServiceId, StackGrantsId, StackId, StackRevisionId,
    StackSourceId, TaskId, VolumeId,
};
use crate::time::{UnixTime, duration};
use crate::v1::{
    AccessToken, AcmeSettings, Annotations, AuditEntry, AuthorizeImageRequest, CertificateIssuer, Cluster, ClusterSpec,
    Condition, ConditionSubject, Config, ConfigReference, ConfigSpec, ContainerSpec, DeliveryStatus, Driver, Endpoint,
    EndpointSpec, HostCertificate, ImageHolder, ImageName, Ipam, JobRuns, JoinRaftRequest, LeaveRaftRequest,
    LocateImageRequest, LogFailure, LogLine, Meta, Network, NetworkAttachmentConfig, NetworkChange, NetworkSpec, Node,
    NodeAttachment, NodeBeat, NodeChange, NodeDescription, NodeFacts, NodeSpec, NodeStatus, Notification,
    NotificationTarget, OrderHistory, Placement, Platform, ProbeNodeRequest, RemovedNode, Replacement,
    ReportImageRequest, Resources, RestartHistory, RestartPolicy, Rights, RootCa, RootRotation, RouterSettings,
    Routing, RoutingSettings, Secret, SecretReference, SecretSpec, Service, ServiceEndpoint, ServiceFailures,
    ServiceSpec, SettingValue, SourceAccess, SourceAttempt, SourceSettings, Stack, StackDeployment, StackEdit,
    StackFile, StackGrants, StackNetwork, StackObject, StackOverride, StackRevision, StackService, StackSetting,
    StackSource, StackWork, SwarmAttachment, Task, TaskChange, TaskNetwork, TaskSpec, TaskStatus, TaskStatusReport,
    UpdateConfig, UpdateStatus, VirtualIp, Volume, VolumeMove,
};

macro_rules! getters {
    ($($message:ident { $($field:ident: $type:ident),* })*) => {$(
        impl $message {$(
            #[doc = concat!("The message in `", stringify!($field), "`, or its default value if the field is not set.")]
            pub fn $field(&self) -> &$type {
                static ABSENT: LazyLock<$type> = LazyLock::new($type::default);
                match &self.$field {
                    Some(message) => message,
                    None => &ABSENT,
                }
            }
        )*}
    )*};
}

getters! {
    Cluster { meta: Meta, spec: ClusterSpec, root_ca: RootCa }
    RootRotation { root_ca: RootCa }
    ClusterSpec { annotations: Annotations }
    Node { meta: Meta, spec: NodeSpec, description: NodeDescription, status: NodeStatus }
    NodeSpec { annotations: Annotations }
    NodeDescription { platform: Platform, resources: Resources, certificate_issuer: CertificateIssuer }
    Service { meta: Meta, spec: ServiceSpec, endpoint: Endpoint, update_status: UpdateStatus, runs: JobRuns }
    ServiceSpec { annotations: Annotations, task: TaskSpec, endpoint: EndpointSpec }
    TaskSpec { container: ContainerSpec, placement: Placement, restart: RestartPolicy }
    Task { meta: Meta, status: TaskStatus, history: RestartHistory, replaces: Replacement }
    Network { meta: Meta, spec: NetworkSpec }
    NetworkSpec { annotations: Annotations, driver: Driver, ipam: Ipam }
    Secret { meta: Meta, spec: SecretSpec }
    SecretSpec { annotations: Annotations }
    Config { meta: Meta, spec: ConfigSpec }
    ConfigSpec { annotations: Annotations }
    Stack { meta: Meta, work: StackWork }
    StackService { spec: ServiceSpec }
    StackNetwork { spec: NetworkSpec }
    StackFile { annotations: Annotations }
    StackSetting { object: StackObject }
    StackEdit { setting: StackSetting }
    StackOverride { setting: StackSetting }
    SettingValue { setting: StackSetting }
    StackRevision { meta: Meta }
    StackSource { meta: Meta, settings: SourceSettings, attempt: SourceAttempt }
    SourceAccess { source: StackSource }
    Volume { meta: Meta }
    ImageName { meta: Meta }
    NodeFacts { meta: Meta }
    Routing { meta: Meta, settings: RoutingSettings }
    RoutingSettings { acme: AcmeSettings, router: RouterSettings }
    HostCertificate { meta: Meta, history: OrderHistory }
    AccessToken { meta: Meta, rights: Rights }
    StackGrants { meta: Meta }
    AuditEntry { meta: Meta }
    NotificationTarget { meta: Meta, status: DeliveryStatus }
    Notification { condition: Condition }
    Condition { subject: ConditionSubject }
    ServiceFailures { meta: Meta }
}

macro_rules! ids {
    ($($message:ident { $($field:ident: $type:ident),* })*) => {$(
        impl $message {$(
            #[doc = concat!("The field `", stringify!($field), "` with its type.")]
            pub fn $field(&self) -> &$type {
                $type::new(&self.$field)
            }
        )*}
    )*};
}

ids! {
    Node { id: NodeId }
    NodeAttachment { network_id: NetworkId }
    NodeChange { id: NodeId }
    Service { id: ServiceId }
    VirtualIp { network_id: NetworkId }
    NetworkAttachmentConfig { target: NetworkId }
    SecretReference { secret_id: SecretId }
    ConfigReference { config_id: ConfigId }
    Task { id: TaskId, service_id: ServiceId }
    TaskNetwork { network_id: NetworkId }
    TaskChange { id: TaskId }
    Replacement { task_id: TaskId }
    Network { id: NetworkId }
    Secret { id: SecretId }
    Config { id: ConfigId }
    Stack { id: StackId }
    StackRevision { id: StackRevisionId }
    StackSource { id: StackSourceId }
    Volume { id: VolumeId, node_id: NodeId }
    ImageName { id: ImageNameId }
    Routing { id: RoutingId }
    HostCertificate { id: HostCertificateId }
    AccessToken { id: AccessTokenId }
    StackGrants { id: StackGrantsId }
    AuditEntry { id: AuditEntryId }
    NotificationTarget { id: NotificationTargetId }
    NodeFacts { id: NodeFactsId }
    ServiceFailures { id: ServiceFailuresId }
    NodeBeat { node_id: NodeId }
    TaskStatusReport { task_id: TaskId }
    LogLine { task_id: TaskId }
    LogFailure { task_id: TaskId }
    JoinRaftRequest { node_id: NodeId }
    LeaveRaftRequest { node_id: NodeId }
    ProbeNodeRequest { node_id: NodeId }
    LocateImageRequest { node_id: NodeId }
    ReportImageRequest { node_id: NodeId }
    AuthorizeImageRequest { node_id: NodeId }
    ImageHolder { node_id: NodeId }
    RemovedNode { id: NodeId }
    ServiceEndpoint { service_id: ServiceId }
    SwarmAttachment { service_id: ServiceId, network_id: NetworkId }
    NetworkChange { network_id: NetworkId }
}

impl Node {
    /// The name for messages: the host name, or the id if the node has not reported one.
    pub fn name(&self) -> &str {
        let hostname = &self.description().hostname;
        if hostname.is_empty() { &self.id } else { hostname }
    }

    /// The id in the managers' Raft group. `None`: the node is no member.
    pub fn raft_id(&self) -> Option<u64> {
        self.manager.as_ref().map(|manager| manager.raft_id)
    }

    /// Since when the node sends heartbeats, or sends none. Unlike the time of its last write, this does not change
    /// with its labels, or if a disconnected node becomes down.
    pub fn state_since(&self) -> UnixTime {
        self.status().since().max(self.meta().created_at())
    }
}

impl Task {
    /// The node of the task. `None`: it has none yet.
    pub fn node_id(&self) -> Option<&NodeId> {
        (!self.node_id.is_empty()).then(|| NodeId::new(&self.node_id))
    }
}

macro_rules! times {
    ($($message:ident { $($getter:ident: $field:ident),* })*) => {$(
        impl $message {$(
            #[doc = concat!("The moment in `", stringify!($field), "`.")]
            pub fn $getter(&self) -> UnixTime {
                UnixTime::from_ns(self.$field)
            }
        )*}
    )*};
}

times! {
    Meta { created_at: created_ns, updated_at: updated_ns }
    VolumeMove { started_at: started_ns, stopped_at: stopped_ns, checked_at: checked_ns }
    NodeStatus { since: since_ns }
    Task {
        deregistered_at: deregistered_ns,
        not_before: not_before_ns,
        serving_since: serving_ns,
        health_since: health_ns
    }
    TaskStatus { at: at_ns }
    RestartHistory { failed_at: failed_ns, first_failure_at: first_failure_ns, first_serving_at: first_serving_ns }
    UpdateStatus { started_at: started_ns }
    RemovedNode { until: until_ns }
    StackDeployment { started_at: started_ns, ended_at: ended_ns }
    JobRuns { next_at: next_ns, decided_at: decided_ns }
}

impl UpdateConfig {
    /// The pause between the updates of two slots.
    pub fn delay(&self) -> Duration {
        duration(self.delay_ns)
    }

    /// For how long a failure of an updated task counts as a failure of the update.
    pub fn monitor(&self) -> Duration {
        duration(self.monitor_ns)
    }
}

impl RestartPolicy {
    /// The period in which restarts count. Zero: all of them count.
    pub fn window(&self) -> Duration {
        duration(self.window_ns())
    }
}

impl Annotations {
    /// A name without labels.
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }
}

macro_rules! named {
    ($($object:ident)*) => {$(
        impl $object {
            /// The name that users gave it.
            pub fn name(&self) -> &str {
                &self.spec().annotations().name
            }

            /// The labels that users gave it.
            pub fn labels(&self) -> &BTreeMap<String, String> {
                &self.spec().annotations().labels
            }
        }
    )*};
}

named! { Service Network Secret Config }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_message_reads_as_its_default() {
        assert_eq!(Service::default().spec().task().container(), &ContainerSpec::default());
        let annotations = Some(Annotations::named("web"));
        let service =
            Service { spec: Some(ServiceSpec { annotations, ..ServiceSpec::default() }), ..Service::default() };
        assert_eq!((service.name(), service.labels().len()), ("web", 0));
    }
}
