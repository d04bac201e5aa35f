//! A node without a container engine for tests of the API: an in-memory swarm with one node. Each request for tasks
//! advances their state by one step, so that waiting clients see a service start. Each module implements one resource.
#![allow(dead_code, reason = "each user of this module needs another part of it")]
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod access;
mod membership;
mod networks;
mod node_info;
mod nodes;
mod notifications;
mod secrets_configs;
mod services;
mod stacks;
mod swarm_volumes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use futures::StreamExt;
use skep_api::backends::*;
use skep_api::{Api, EventHub, Swarm, follow_cluster, routes};
use skep_proto::v1::{self, control_server};
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use membership::Membership;

const SECOND: i64 = 1_000_000_000;

/// Validates service specs like a leader. By default, each spec is accepted.
pub(crate) trait Validator: Send + Sync {
    /// Returns the accepted spec and warnings. `objects`: the cluster's current objects.
    fn service(
        &self,
        objects: Vec<v1::Object>,
        spec: v1::ServiceSpec,
        old: Option<&v1::Service>,
    ) -> Result<(v1::ServiceSpec, Vec<String>), Status>;
}

/// The in-memory node.
pub(crate) struct Fake {
    state: Mutex<State>,
    validator: Mutex<Option<Arc<dyn Validator>>>,
    events: broadcast::Sender<v1::ClusterEvent>,
    /// The events that the API streams.
    pub(crate) hub: Arc<EventHub>,
    /// Stops the API.
    pub(crate) ending: CancellationToken,
}

#[derive(Default)]
struct State {
    version: u64,
    /// Number of following updates that conflict with a concurrent change.
    conflicts: u32,
    swarm: SwarmFacts,
    cluster: v1::Cluster,
    nodes: BTreeMap<String, v1::Node>,
    services: BTreeMap<String, v1::Service>,
    tasks: BTreeMap<String, v1::Task>,
    specs: BTreeMap<(String, u64), v1::TaskSpec>,
    networks: BTreeMap<String, v1::Network>,
    /// How often the removal of a secret or config is refused because tasks are still stopping.
    removal_refusals: u32,
    secrets: BTreeMap<String, v1::Secret>,
    configs: BTreeMap<String, v1::Config>,
}

/// The groups of [`routes`] that work without a container engine.
#[derive(Clone, Copy)]
pub(crate) enum Mount {
    Node,
    Swarm,
    Events,
}

/// Creates a node, and an API with these routes. Call inside a Tokio runtime.
pub(crate) fn api(mounts: &[Mount]) -> (Api, Arc<Fake>) {
    let (events, hub, ending) = (broadcast::channel(64).0, EventHub::new(), CancellationToken::new());
    let fake = Arc::new(Fake { state: Mutex::default(), validator: Mutex::default(), events, hub, ending });
    let swarm = Swarm::new(fake.clone(), Arc::new(Membership(fake.clone())), fake.ending.clone());
    let routers = mounts.iter().map(|mount| match mount {
        Mount::Node => routes::node(fake.clone()),
        Mount::Swarm => routes::swarm(&swarm, fake.clone(), fake.clone()),
        Mount::Events => {
            tokio::spawn(follow_cluster(swarm.clone(), fake.hub.clone()));
            routes::events(fake.hub.clone(), fake.ending.clone())
        }
    });
    let routes = routers.reduce(|all, router| all.merge(router)).unwrap_or_default();
    (Api::new(routes, fake.ending.clone()), fake)
}

fn now_ns() -> i64 {
    skep_proto::time::unix_ns(std::time::SystemTime::now())
}

impl State {
    fn meta(&mut self, old: Option<&v1::Meta>) -> Option<v1::Meta> {
        self.version += 1;
        let created_ns = old.map_or_else(now_ns, |meta| meta.created_ns);
        Some(v1::Meta { version: self.version, created_ns, updated_ns: now_ns(), spec_index: 0 })
    }
}

fn annotations_name(annotations: Option<&v1::Annotations>) -> String {
    annotations.map(|annotations| annotations.name.clone()).unwrap_or_default()
}

/// Resolves a reference to an id: a full id, a name or a unique prefix.
fn find<T>(
    kind: &str,
    table: &BTreeMap<String, T>,
    reference: &str,
    name: impl Fn(&T) -> String,
) -> Result<String, Status> {
    if table.contains_key(reference) {
        return Ok(reference.to_owned());
    }
    let named = table.iter().find(|(_, value)| name(value) == reference);
    let mut prefixed = table.keys().filter(|id| !reference.is_empty() && id.starts_with(reference));
    match (named, prefixed.next(), prefixed.next()) {
        (Some((id, _)), _, _) => Ok(id.clone()),
        (None, Some(_), Some(_)) => Err(Status::invalid_argument(format!("{kind} {reference} is ambiguous"))),
        (None, Some(id), None) => Ok(id.clone()),
        (None, None, _) => Err(Status::not_found(format!("{kind} {reference} not found"))),
    }
}

fn fresh(version: u64, meta: Option<&v1::Meta>) -> Result<(), Status> {
    let current = meta.map_or(0, |meta| meta.version);
    if version == current {
        Ok(())
    } else {
        Err(Status::aborted(format!("update out of sequence: version is {current}, not {version}")))
    }
}

impl Fake {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn publish(&self, kind: v1::ObjectKind, action: v1::EventAction, id: &str, name: String) {
        let event = v1::ClusterEvent {
            at_ns: now_ns(),
            kind: kind.into(),
            action: action.into(),
            id: id.to_owned(),
            name,
            attributes: BTreeMap::new(),
            index: now_ns().unsigned_abs(),
        };
        let _ = self.events.send(event);
    }

    /// Sets the validator for service specs.
    pub(crate) fn validate_with(&self, validator: impl Validator + 'static) {
        *self.validator.lock().unwrap() = Some(Arc::new(validator));
    }

    /// Changes the service just before each of the next `updates` updates, so that they conflict.
    #[allow(dead_code, reason = "not every test needs it")]
    pub(crate) fn conflict_updates(&self, updates: u32) {
        self.state().conflicts = updates;
    }

    fn validator(&self) -> Option<Arc<dyn Validator>> {
        self.validator.lock().unwrap().clone()
    }

    /// The objects that specs may refer to.
    fn objects(&self) -> Vec<v1::Object> {
        use v1::object::Kind;
        let state = self.state();
        let networks =
            state.networks.values().cloned().map(|network| Kind::Network(v1::Network { meta: None, ..network }));
        let secrets = state.secrets.values().cloned().map(|secret| Kind::Secret(v1::Secret { meta: None, ..secret }));
        let configs = state.configs.values().cloned().map(|config| Kind::Config(v1::Config { meta: None, ..config }));
        networks.chain(secrets).chain(configs).map(|kind| v1::Object { kind: Some(kind) }).collect()
    }
}

/// Implements each gRPC method with the method of the same name in the resource's module.
macro_rules! control {
    ($($method:ident($request:ident) -> $response:ident;)*) => {
        #[async_trait]
        impl control_server::Control for Fake {
            $(
                async fn $method(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                    Fake::$method(self, request.into_inner()).map(Response::new)
                }
            )*

            type WatchEventsStream = BoxStream<Result<v1::ClusterEvent, Status>>;

            async fn watch_events(
                &self,
                _: Request<v1::WatchEventsRequest>,
            ) -> Result<Response<Self::WatchEventsStream>, Status> {
                let events = BroadcastStream::new(self.events.subscribe())
                    .map(|event| event.map_err(|_| Status::resource_exhausted("too slow")));
                Ok(Response::new(Box::pin(events)))
            }
        }
    };
}

control! {
    get_cluster(GetClusterRequest) -> Cluster;
    update_cluster(UpdateClusterRequest) -> Cluster;
    list_nodes(ListNodesRequest) -> ListNodesResponse;
    get_node(GetRequest) -> Node;
    update_node(UpdateNodeRequest) -> Node;
    remove_node(RemoveNodeRequest) -> Empty;
    move_volume(MoveVolumeRequest) -> VolumeMoveView;
    cancel_volume_move(GetRequest) -> VolumeMoveView;
    get_volume_move(GetRequest) -> VolumeMoveView;
    forecast_drain(DrainRequest) -> DrainForecast;
    move_volumes_of_node(DrainRequest) -> DrainForecast;
    create_service(CreateServiceRequest) -> CreateServiceResponse;
    update_service(UpdateServiceRequest) -> UpdateServiceResponse;
    create_one_off(CreateOneOffRequest) -> Service;
    renew_one_off(GetRequest) -> Empty;
    remove_service(GetRequest) -> RemoveServiceResponse;
    rebalance_service(RebalanceServiceRequest) -> RebalanceServiceResponse;
    rebalance_all(RebalanceAllRequest) -> RebalanceAllResponse;
    get_service(GetRequest) -> Service;
    list_services(ListServicesRequest) -> ListServicesResponse;
    get_service_progress(GetRequest) -> ServiceProgress;
    get_service_failures(GetRequest) -> ServiceFailures;
    get_source_access(SourceAccessRequest) -> SourceAccess;
    change_source(SourceChange) -> SourceChangeResponse;
    list_routes(Empty) -> ListRoutesResponse;
    get_routing(Empty) -> RoutingView;
    update_routing(UpdateRoutingRequest) -> Empty;
    renew_host_certificate(GetRequest) -> Empty;
    add_notification_target(NotificationTarget) -> Empty;
    list_notification_targets(Empty) -> NotificationTargetViews;
    remove_notification_target(GetRequest) -> Empty;
    test_notification_target(GetRequest) -> Empty;
    create_token(AccessToken) -> Empty;
    list_tokens(Empty) -> AccessTokens;
    revoke_token(GetRequest) -> Empty;
    list_grants(Empty) -> ListGrantsResponse;
    list_quotas(Empty) -> QuotaViews;
    change_grants(ChangeGrantsRequest) -> Empty;
    change_quotas(ChangeQuotasRequest) -> Empty;
    append_audit(AuditEntries) -> Empty;
    list_audit(Empty) -> AuditEntries;
    get_health(HealthRequest) -> HealthReport;
    get_task(GetRequest) -> TaskView;
    list_tasks(ListTasksRequest) -> ListTasksResponse;
    list_volumes(Empty) -> ListVolumesResponse;
    remove_volume(GetRequest) -> Empty;
    note_backup_plan(BackupPlanRequest) -> Empty;
    change_backups(BackupChange) -> Empty;
    create_network(CreateNetworkRequest) -> Network;
    get_network(GetRequest) -> Network;
    list_networks(ListNetworksRequest) -> ListNetworksResponse;
    remove_network(GetRequest) -> Empty;
    create_secret(CreateSecretRequest) -> Secret;
    get_secret(GetRequest) -> Secret;
    list_secrets(ListSecretsRequest) -> ListSecretsResponse;
    update_secret(UpdateSecretRequest) -> Secret;
    remove_secret(GetRequest) -> Empty;
    create_config(CreateConfigRequest) -> Config;
    get_config(GetRequest) -> Config;
    list_configs(ListConfigsRequest) -> ListConfigsResponse;
    update_config(UpdateConfigRequest) -> Config;
    remove_config(GetRequest) -> Empty;
    deploy_stack(DeployStackRequest) -> DeployStackResponse;
    remove_stack(GetRequest) -> RemoveStackResponse;
    get_stack(GetRequest) -> StackView;
    get_stack_settings(GetRequest) -> StackSettings;
    list_stacks(ListStacksRequest) -> ListStacksResponse;
    get_image_name(GetRequest) -> ImageName;
    change_image_names(ChangeImageNamesRequest) -> Empty;
}
