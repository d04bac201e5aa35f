//! The cluster's API. The Engine API of the same node calls it in process, and other managers call it over gRPC.
//!
//! Every manager accepts every call. Calls that change the state are forwarded to the leader, where a handler validates
//! them with `skep-plan` and proposes one command. The command contains the call's id and its answer, and both are kept
//! in the replicated state: a call that is repeated after a lost answer or a change of leader gets the same answer, and
//! changes nothing. Calls that only read the state are answered by the manager that receives them. A read barrier
//! ensures that the state contains everything that was acknowledged before the call.

mod access;
mod cluster;
pub(crate) mod departure;
mod errors;
mod events;
mod forward;
mod grpc;
pub(crate) mod health;
mod images;
mod moves;
mod networks;
mod nodes;
pub(crate) mod notifications;
mod proposal;
mod route;
mod routes;
mod secrets;
mod services;
mod space;
mod stacks;
pub(crate) mod task_api;
mod tasks;
mod volumes;

pub(crate) use errors::{invalid, is_leaderless, leaderless, raft as raft_error, store as store_error};
pub(crate) use grpc::ControlService;
pub(crate) use nodes::removal as node_removal;
pub use route::InProcess;
pub(crate) use route::{MAX_MESSAGE_BYTES, is_connection_lost};
pub use task_api::TaskConnection;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use prost::Message;
use skep_admission::access::audit;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, ApiCall, Command, Role, control_server};
use skep_state::State;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};
use tracing::Instrument as _;

use crate::clocks::Clocks;
use crate::dialer::Dialer;
use crate::leader_channel::LeaderChannel;
use crate::liveness::Liveness;
use crate::peer::{Peer, require_manager};
use crate::raft::{self, Raft};
use crate::reported_facts::ReportedFacts;
use crate::store::{self, Store, View};
use crate::successor::{LastSuccessor, Successor};

/// Deadline for a call, including forwarding and elections.
const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// For this long after a commit, the leader assumes that it has a quorum. Without one, a call could only say that its
/// outcome is unknown.
const RECENT_CHANGE: Duration = Duration::from_millis(10);

/// The number of attempts if an object is changed at the same time. The leader changes a service a few times a second
/// during an update, and an attempt takes some milliseconds.
const MAX_ATTEMPTS: u32 = 10;

/// What the planner of a manager has done since the start of the daemon.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlannerWork {
    /// The number of plans.
    pub plans: u64,
    /// The time for computing them.
    pub time: Duration,
    /// The number of their actions.
    pub actions: u64,
}

/// The cluster's API at one manager.
#[derive(Clone)]
pub struct Control {
    pub(crate) raft: Arc<Raft>,
    pub(crate) store: Arc<Store>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) clocks: Clocks,
    pub(crate) reported_facts: ReportedFacts,
    pub(crate) planner_work: Arc<parking_lot::Mutex<PlannerWork>>,
    /// The channel to the leader.
    pub(crate) leader: LeaderChannel,
    /// Held while the leader creates a network. Each creation reserves the first free subnet, so several at the same
    /// time would refuse each other.
    creating_network: Arc<tokio::sync::Mutex<()>>,
    /// Held while the leader stores a revision of a stack. Two requests would store their parts under the same ids.
    storing_revision: Arc<stacks::StackLocks>,
    /// Held from the check of a limited caller's command until it is applied. Two stacks could otherwise both claim a
    /// free name.
    checking_rights: Arc<tokio::sync::Mutex<()>>,
    /// Held while tokens are created or revoked: the log does not check their names and parents.
    changing_tokens: Arc<tokio::sync::Mutex<()>>,
    task_connections: Arc<task_api::TaskConnections>,
    pub(crate) last_successor: Arc<LastSuccessor>,
    /// The term in which this manager has last committed a change for a client, and when.
    last_change: Arc<parking_lot::Mutex<Option<(u64, Instant)>>>,
    /// Cancelled when the manager stops. Ends event streams.
    pub(crate) stop: CancellationToken,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

impl Control {
    /// Creates the API of a manager.
    pub fn new(
        raft: Arc<Raft>,
        store: Arc<Store>,
        liveness: Arc<Liveness>,
        dialer: Arc<dyn Dialer>,
        stop: CancellationToken,
    ) -> Self {
        skep_domain::interrupt::set_hook(skep_budget::checkpoint);
        let leader = LeaderChannel::new(Arc::clone(&dialer));
        Self {
            raft,
            store,
            liveness,
            dialer,
            clocks: Clocks::default(),
            reported_facts: ReportedFacts::default(),
            planner_work: Arc::default(),
            leader,
            creating_network: Arc::default(),
            storing_revision: Arc::default(),
            checking_rights: Arc::default(),
            changing_tokens: Arc::default(),
            task_connections: Arc::default(),
            last_successor: Arc::default(),
            last_change: Arc::default(),
            stop,
        }
    }

    /// What this manager's planner has done.
    pub fn planner_work(&self) -> PlannerWork {
        *self.planner_work.lock()
    }

    /// The swarm that was made from this swarm's state, while its leader reaches this manager.
    pub fn successor(&self) -> Option<Successor> {
        self.last_successor.get(Instant::now())
    }

    /// Refuses a change that would be lost, because a restored swarm replaces this one.
    fn require_no_successor(&self) -> Result<(), Status> {
        let successor = self.successor().filter(Successor::blocks_changes);
        successor.map_or(Ok(()), |successor| Err(Status::failed_precondition(successor.conflict())))
    }

    /// The caller, if it has a manager's certificate and also the role of a manager, because certificates stay valid
    /// after a demotion. Not for Raft calls: a member whose state is old must accept calls of leaders that it does not
    /// know.
    pub(crate) fn require_current_manager<T>(&self, request: &Request<T>) -> Result<Peer, Status> {
        let peer = require_manager(request)?;
        let node = self.store.view().state.node(&peer.node_id);
        match node.as_ref().and_then(|node| node.spec.as_ref()).map(skep_proto::v1::NodeSpec::role) {
            Some(Role::Manager) => Ok(peer),
            Some(Role::Worker) => Err(Status::permission_denied(format!(
                "node {} is no longer a manager; run this on another manager",
                peer.node_id
            ))),
            // The node was removed, or this manager has not applied its creation. Another manager may know.
            None => Err(Status::unavailable(format!("node {} is not known to this manager", peer.node_id))),
        }
    }

    /// Returns when the caller of a request is demoted or removed. Streams for managers end then. Never returns for the
    /// Engine API of this node.
    pub(crate) fn caller_demoted<T>(&self, request: &Request<T>) -> futures::future::BoxFuture<'static, ()> {
        let Some(peer) = request.extensions().get::<Peer>().cloned() else { return Box::pin(std::future::pending()) };
        let (store, mut applied) = (Arc::clone(&self.store), self.store.applied());
        Box::pin(async move {
            let is_manager =
                || store.view().state.node(&peer.node_id).is_some_and(|node| node.spec().role() == Role::Manager);
            while is_manager() && applied.changed().await.is_ok() {}
        })
    }

    /// A state that contains everything that was acknowledged before this call.
    pub async fn current(&self) -> Result<View, Status> {
        self.raft.read_barrier(CALL_DEADLINE).await.map_err(|error| match error {
            raft::Error::NotLeader { leader: None } => self.leaderless(None),
            error => errors::raft(error),
        })?;
        Ok(self.store.view())
    }

    /// The error for a call while no leader is known. `last` is the last error from another manager. A demoted manager
    /// knows no leader, although the swarm may have one.
    fn leaderless(&self, last: Option<&str>) -> Status {
        if let Some(error) = self.raft.failure() {
            return errors::raft(error);
        }
        if nodes::demoted(&self.store.view().state, self.raft.id()) {
            return Status::unavailable("this node is no longer a manager; run this on another manager");
        }
        if let Some(error) = self.raft.removal() {
            return errors::raft(error);
        }
        let voters: Vec<_> = self.raft.members().into_iter().filter(|member| member.voter).collect();
        if voters.is_empty() {
            return Status::unavailable("this node has not joined the other managers yet; run this on another manager");
        }
        if let Err(error) = self.raft.quorum() {
            return errors::raft(error);
        }
        let unreachable = voters.into_iter().filter(|voter| self.raft.is_down(voter.id));
        let reason = errors::leaderless_reason(&unreachable.map(|voter| voter.address).collect::<Vec<_>>());
        errors::leaderless(&last.map_or(reason.to_string(), |last| format!("{reason}; last answer: {last}")))
    }

    /// Starts an attempt of a call that changes the state. `id` is the same for all attempts.
    async fn begin(&self, id: String) -> Result<Call, Status> {
        let view = self.current().await?;
        Ok(Call { id, author: String::new(), rights: None, audit: None, view, is_confirmed: AtomicBool::new(true) })
    }

    /// Starts an attempt without a read barrier, if this leader has just committed a change: its state has all that it
    /// has acknowledged. The commit of the call then proves that it still leads, which halves the messages of a busy
    /// cluster.
    fn begin_unconfirmed(&self, id: String) -> Option<Call> {
        let (term, at) = (*self.last_change.lock())?;
        (term == self.raft.leadership().borrow().term && at.elapsed() < RECENT_CHANGE).then(|| Call {
            id,
            author: String::new(),
            rights: None,
            audit: None,
            view: self.store.view(),
            is_confirmed: AtomicBool::new(false),
        })
    }

    /// Proposes the actions that `plan` computes from the newest state, and returns its answer. Repeats this if an
    /// object was created or changed at the same time.
    async fn change_current<T: Message>(
        &self,
        call: &Call,
        plan: impl Fn(&State) -> Result<(Vec<Action>, T), Status>,
    ) -> Result<T, Status> {
        let (mut attempts, mut planned) = (1, plan(&call.view.state)?);
        loop {
            let (actions, answer) = planned;
            if actions.is_empty() {
                return Ok(answer);
            }
            match self.change(call, actions, answer).await {
                Err(status)
                    if matches!(status.code(), Code::Aborted | Code::AlreadyExists) && attempts < MAX_ATTEMPTS => {}
                result => return result,
            }
            attempts += 1;
            // This manager has applied the refused command, so its state has the newer version of the object.
            planned = plan(&self.store.view().state)?;
        }
    }

    /// Proposes actions that succeed or fail together. The state stores the answer for later attempts of the call.
    async fn change<T: Message>(&self, call: &Call, mut actions: Vec<Action>, answer: T) -> Result<T, Status> {
        self.require_space(call)?;
        let checked = self.admit(call, &mut actions).await?;
        actions.extend(call.audit.clone().and_then(|entry| audit::put(&self.store.view().state, entry)));
        let api_call = ApiCall { id: call.id.clone(), answer: answer.encode_to_vec().into() };
        let command = Command { at_ns: now().as_ns(), actions, call: Some(api_call), ..Command::default() };
        let term = self.raft.leadership().borrow().term;
        call.is_confirmed.store(true, Ordering::Relaxed);
        let raft = Arc::clone(&self.raft);
        let commit = async move {
            let _checked = checked;
            store::propose_command(&raft, &command, CALL_DEADLINE).await
        };
        let reply = match call.rights {
            // The log goes on when the client leaves, and the next check has to see this command.
            Some(_) => tokio::spawn(commit).await.map_err(|_| Status::unavailable("this manager is shutting down"))?,
            None => commit.await,
        };
        let index = reply.and_then(store::accepted).map_err(errors::store)?;
        debug_assert!(self.store.view().index >= index, "a change is acknowledged before it is applied");
        *self.last_change.lock() = Some((term, Instant::now()));
        Ok(answer)
    }
}

/// An attempt of a call that changes the state.
pub(crate) struct Call {
    /// The id of the call, which is equal in all attempts. It is also the id of the object that the call creates.
    id: String,
    /// Who made the call: `NAME@NODE`. Empty: not known.
    author: String,
    /// The limits of the caller. `None`: it has none.
    rights: Option<skep_proto::v1::Rights>,
    /// Stored with the change, so that a crash can't separate them, and one commit is enough.
    audit: Option<skep_proto::v1::AuditEntry>,
    /// The state when the attempt started.
    view: View,
    /// The call has passed a read barrier, or its answer comes from the log. Otherwise it may be wrong.
    is_confirmed: AtomicBool,
}

/// The span of a call.
fn span(method: &'static str) -> tracing::Span {
    tracing::info_span!("control", method)
}

/// The current time of this machine.
pub(crate) fn now() -> UnixTime {
    SystemTime::now().into()
}

/// Lists methods for the gRPC server.
macro_rules! methods {
    ($($method:ident)*) => {
        &[$((stringify!($method), |control, request| {
            Ok(grpc::encode_answer(control_server::Control::$method(control, grpc::decode_request(request)?)))
        })),*]
    };
}

/// Implements the gRPC service. Each line has a method, its messages, and its handler. `any_manager`: the manager that
/// receives the call runs the handler. `leader`: the leader runs it. `changes`: the leader runs it, and it changes the
/// state only once for all attempts of a call.
macro_rules! control_calls {
    (
        any_manager { $($a_method:ident($a_request:ident) -> $a_response:ident = $a_module:ident::$a_handler:ident;)* }
        leader { $($l_method:ident($l_request:ident) -> $l_response:ident = $l_module:ident::$l_handler:ident;)* }
        changes {
            $($method:ident($request:ident) -> $response:ident = $module:ident::$handler:ident
                $(, creates $id:ident)?;)*
        }
    ) => {
        /// The methods with one answer, by their names in Rust.
        const METHODS: &[(&str, grpc::Method)] = methods!($($a_method)* $($l_method)* $($method)*);

        #[tonic::async_trait]
        impl control_server::Control for Control {
            $(
                async fn $a_method(
                    &self,
                    request: Request<skep_proto::v1::$a_request>,
                ) -> Result<Response<skep_proto::v1::$a_response>, Status> {
                    route::authorise(self, &request)?;
                    let rights = route::rights(&request)?;
                    let handled = $a_module::$a_handler(self, request.into_inner());
                    let answer = handled.instrument(span(stringify!($a_method))).await?;
                    self.visible(rights.as_ref(), answer).map(Response::new)
                }
            )*

            $(
                async fn $l_method(
                    &self,
                    request: Request<skep_proto::v1::$l_request>,
                ) -> Result<Response<skep_proto::v1::$l_response>, Status> {
                    route::authorise(self, &request)?;
                    let (message, metadata) = route::CallMetadata::of(request)?;
                    let handler = forward::Handler::Repeatable(|control, rights, message| Box::pin(async move {
                        let answer = $l_module::$l_handler(control, grpc::decode(message)?).await?;
                        Ok(grpc::encode(&control.visible(rights, answer)?))
                    }));
                    let (method, message) = (stringify!($l_method), grpc::encode(&message));
                    let call = forward::LeaderCall { method, metadata, message, handler };
                    grpc::decode(call.run(self).await?).map(Response::new)
                }
            )*

            $(
                async fn $method(
                    &self,
                    request: Request<skep_proto::v1::$request>,
                ) -> Result<Response<skep_proto::v1::$response>, Status> {
                    route::authorise(self, &request)?;
                    self.require_no_successor()?;
                    #[allow(unused_mut, reason = "only messages that create an object have an id")]
                    let (mut message, mut metadata) = route::CallMetadata::of(request)?;
                    $(metadata.set_object_id(&mut message.$id);)?
                    let handler = forward::Handler::Change(|control, call, message| Box::pin(async move {
                        Ok(grpc::encode(&$module::$handler(control, call, grpc::decode(message)?).await?))
                    }));
                    let (method, message) = (stringify!($method), grpc::encode(&message));
                    let call = forward::LeaderCall { method, metadata, message, handler };
                    grpc::decode(call.run(self).await?).map(Response::new)
                }
            )*

            type WatchEventsStream = events::Stream;

            async fn watch_events(
                &self,
                request: Request<skep_proto::v1::WatchEventsRequest>,
            ) -> Result<Response<Self::WatchEventsStream>, Status> {
                route::authorise(self, &request)?;
                let events = events::watch(&self.store, self.stop.clone());
                Ok(Response::new(Box::pin(futures::StreamExt::take_until(events, self.caller_demoted(&request)))))
            }
        }
    };
}

control_calls! {
    any_manager {
        get_cluster(GetClusterRequest) -> Cluster = cluster::get;
        get_volume_move(GetRequest) -> VolumeMoveView = moves::get;
        forecast_drain(DrainRequest) -> DrainForecast = moves::forecast;
        get_service(GetRequest) -> Service = services::get;
        list_services(ListServicesRequest) -> ListServicesResponse = services::list;
        get_service_failures(GetRequest) -> ServiceFailures = health::failures;
        get_health(HealthRequest) -> HealthReport = health::get;
        get_task(GetRequest) -> TaskView = tasks::get;
        list_tasks(ListTasksRequest) -> ListTasksResponse = tasks::list;
        list_volumes(Empty) -> ListVolumesResponse = volumes::list;
        get_network(GetRequest) -> Network = networks::get;
        list_networks(ListNetworksRequest) -> ListNetworksResponse = networks::list;
        get_secret(GetRequest) -> Secret = secrets::get_secret;
        list_secrets(ListSecretsRequest) -> ListSecretsResponse = secrets::list_secrets;
        get_config(GetRequest) -> Config = secrets::get_config;
        list_configs(ListConfigsRequest) -> ListConfigsResponse = secrets::list_configs;
        get_stack(GetRequest) -> StackView = stacks::get;
        get_stack_settings(GetRequest) -> StackSettings = stacks::settings;
        get_source_access(SourceAccessRequest) -> SourceAccess = stacks::source_access;
        list_stacks(ListStacksRequest) -> ListStacksResponse = stacks::list;
        list_routes(Empty) -> ListRoutesResponse = routes::list;
        get_routing(Empty) -> RoutingView = routes::get_settings;
        list_tokens(Empty) -> AccessTokens = access::list_tokens;
        list_grants(Empty) -> ListGrantsResponse = access::list_grants;
        list_quotas(Empty) -> QuotaViews = access::list_quotas;
        list_audit(Empty) -> AuditEntries = access::list_audit;
        list_notification_targets(Empty) -> NotificationTargetViews = notifications::list;
        get_image_name(GetRequest) -> ImageName = images::get_name;
    }
    leader {
        // Only the leader knows which managers are reachable.
        list_nodes(ListNodesRequest) -> ListNodesResponse = nodes::list;
        get_node(GetRequest) -> Node = nodes::get;
        // Only the leader knows which routers have applied a change.
        get_service_progress(GetRequest) -> ServiceProgress = services::progress;
        // Entries have ids, so a repetition changes nothing.
        append_audit(AuditEntries) -> Empty = access::append_audit;
        test_notification_target(GetRequest) -> Empty = notifications::test;
    }
    changes {
        update_cluster(UpdateClusterRequest) -> Cluster = cluster::update;
        update_node(UpdateNodeRequest) -> Node = nodes::update;
        remove_node(RemoveNodeRequest) -> Empty = nodes::remove;
        move_volume(MoveVolumeRequest) -> VolumeMoveView = moves::start;
        cancel_volume_move(GetRequest) -> VolumeMoveView = moves::cancel;
        move_volumes_of_node(DrainRequest) -> DrainForecast = moves::start_drain;
        create_service(CreateServiceRequest) -> CreateServiceResponse = services::create, creates id;
        update_service(UpdateServiceRequest) -> UpdateServiceResponse = services::update;
        create_one_off(CreateOneOffRequest) -> Service = services::create_one_off, creates id;
        renew_one_off(GetRequest) -> Empty = services::renew_one_off;
        remove_service(GetRequest) -> RemoveServiceResponse = services::remove;
        rebalance_service(RebalanceServiceRequest) -> RebalanceServiceResponse = services::rebalance;
        rebalance_all(RebalanceAllRequest) -> RebalanceAllResponse = services::rebalance_all;
        create_network(CreateNetworkRequest) -> Network = networks::create, creates id;
        remove_volume(GetRequest) -> Empty = volumes::remove;
        note_backup_plan(BackupPlanRequest) -> Empty = volumes::note_backup_plan;
        change_backups(BackupChange) -> Empty = volumes::change_backups;
        remove_network(GetRequest) -> Empty = networks::remove;
        create_secret(CreateSecretRequest) -> Secret = secrets::create_secret, creates id;
        update_secret(UpdateSecretRequest) -> Secret = secrets::update_secret;
        remove_secret(GetRequest) -> Empty = secrets::remove_secret;
        create_config(CreateConfigRequest) -> Config = secrets::create_config, creates id;
        update_config(UpdateConfigRequest) -> Config = secrets::update_config;
        remove_config(GetRequest) -> Empty = secrets::remove_config;
        deploy_stack(DeployStackRequest) -> DeployStackResponse = stacks::deploy;
        remove_stack(GetRequest) -> RemoveStackResponse = stacks::remove;
        change_source(SourceChange) -> SourceChangeResponse = stacks::change_source;
        update_routing(UpdateRoutingRequest) -> Empty = routes::update_settings;
        renew_host_certificate(GetRequest) -> Empty = routes::renew;
        create_token(AccessToken) -> Empty = access::create_token;
        revoke_token(GetRequest) -> Empty = access::revoke_token;
        change_grants(ChangeGrantsRequest) -> Empty = access::change_grants;
        change_quotas(ChangeQuotasRequest) -> Empty = access::change_quotas;
        add_notification_target(NotificationTarget) -> Empty = notifications::add;
        remove_notification_target(GetRequest) -> Empty = notifications::remove;
        change_image_names(ChangeImageNamesRequest) -> Empty = images::change_names;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use skep_proto::id::NodeId;
    use skep_proto::v1::control_server::Control as _;
    use skep_proto::v1::*;

    use super::*;
    use crate::testing::start_single_manager;

    /// Makes a call twice with the same id, and checks that both answers are the same. A third attempt with another id
    /// must fail. `$message` creates the message from the current state.
    macro_rules! call_twice {
        ($control:ident.$method:ident($message:expr)) => {{
            let request = |call: &str, message| {
                let mut request = Request::new(message);
                request.extensions_mut().insert(InProcess);
                request.metadata_mut().insert("skep-call", call.parse().unwrap());
                request
            };
            let create_message: &dyn Fn(&State) -> _ = &$message;
            let name = stringify!($method);
            let (first, message) = loop {
                let message = create_message(&$control.store.view().state);
                match $control.$method(request(name, message.clone())).await {
                    // The leader's plan has changed the object at the same time.
                    Err(status) if status.code() == Code::Aborted => {}
                    first => break (first.unwrap().into_inner(), message),
                }
            };
            let second = $control.$method(request(name, message.clone())).await.unwrap().into_inner();
            assert_eq!(first, second, "{name}");
            let other = $control.$method(request("other", message)).await.unwrap_err().code();
            assert!(matches!(other, Code::AlreadyExists | Code::NotFound | Code::Aborted), "{name}: {other:?}");
            first
        }};
    }

    fn named(name: &str) -> Option<Annotations> {
        Some(Annotations::named(name))
    }

    fn version(meta: Option<Meta>) -> u64 {
        meta.unwrap().client_version()
    }

    #[tokio::test]
    async fn a_change_and_its_entry_of_the_audit_log_are_one_commit() {
        let cluster = Cluster { id: "c".into(), wire_version: skep_proto::formats::WIRE, ..Cluster::default() };
        let (_dir, manager) = start_single_manager(vec![Action::put(cluster)]).await;
        let control = manager.control();
        for (id, is_created) in [("first", true), ("second", false)] {
            let spec = ConfigSpec { annotations: named("c"), data: vec![1].into(), ..ConfigSpec::default() };
            let mut request = Request::new(CreateConfigRequest { spec: Some(spec), id: id.into() });
            let entry = AuditEntry { id: id.into(), ..AuditEntry::default() };
            request.extensions_mut().insert(InProcess);
            request
                .metadata_mut()
                .insert_bin(skep_proto::AUDIT, tonic::metadata::MetadataValue::from_bytes(&entry.encode_to_vec()));
            assert_eq!(control.create_config(request).await.is_ok(), is_created);
            let state = control.store.view().state;
            let expected = is_created.then(|| state.find_config("c").unwrap().meta().version);
            assert_eq!(state.audit_entry(entry.id()).map(|stored| stored.meta().version), expected, "{id}");
        }
    }

    #[tokio::test]
    async fn a_repeated_call_gets_the_first_answer_and_changes_nothing() {
        let cluster = Cluster { id: "c".into(), wire_version: skep_proto::formats::WIRE, ..Cluster::default() };
        let first = vec![Action::put(Node { id: "n".into(), ..Node::default() }), Action::put(cluster)];
        let (_dir, manager) = start_single_manager(first).await;
        let control = manager.control();
        let find = |reference: &str| GetRequest { reference: reference.into() };

        let data: tonic::codegen::Bytes = vec![1].into();
        let secret = SecretSpec { annotations: named("s"), data: data.clone(), ..SecretSpec::default() };
        let config = ConfigSpec { annotations: named("c"), data, ..ConfigSpec::default() };
        // An update without a change would keep the version.
        let labelled = |name: &str| {
            Some(Annotations { labels: [("a".to_owned(), "b".to_owned())].into(), ..named(name).unwrap() })
        };
        let make = |_: &State| CreateSecretRequest { spec: Some(secret.clone()), ..CreateSecretRequest::default() };
        assert_eq!(call_twice!(control.create_secret(make)).id, "create_secret");
        call_twice!(control.update_secret(|state: &State| UpdateSecretRequest {
            reference: "s".into(),
            version: version(state.find_secret("s").unwrap().meta),
            spec: Some(SecretSpec { annotations: labelled("s"), ..secret.clone() }),
        }));
        call_twice!(control.remove_secret(|_: &State| find("s")));
        let make = |_: &State| CreateConfigRequest { spec: Some(config.clone()), ..CreateConfigRequest::default() };
        call_twice!(control.create_config(make));
        call_twice!(control.update_config(|state: &State| UpdateConfigRequest {
            reference: "c".into(),
            version: version(state.find_config("c").unwrap().meta),
            spec: Some(ConfigSpec { annotations: labelled("c"), ..config.clone() }),
        }));
        call_twice!(control.remove_config(|_: &State| find("c")));

        let network = NetworkSpec { annotations: named("net"), ..NetworkSpec::default() };
        let make = |_: &State| CreateNetworkRequest { spec: Some(network.clone()), ..CreateNetworkRequest::default() };
        call_twice!(control.create_network(make));
        call_twice!(control.remove_network(|_: &State| find("net")));

        let container = Some(ContainerSpec { image: "image".into(), ..ContainerSpec::default() });
        let service = ServiceSpec {
            annotations: named("web"),
            task: Some(TaskSpec { container, ..TaskSpec::default() }),
            mode: Some(service_spec::Mode::Replicated(Replicated { replicas: 0 })),
            ..ServiceSpec::default()
        };
        let make = |_: &State| CreateServiceRequest { spec: Some(service.clone()), ..CreateServiceRequest::default() };
        call_twice!(control.create_service(make));
        // The version of the service changes only if the specification is different.
        let mut changed = service.clone();
        changed.annotations.as_mut().unwrap().labels.insert("a".into(), "b".into());
        call_twice!(control.update_service(|state: &State| UpdateServiceRequest {
            reference: "web".into(),
            version: version(state.find_service("web").unwrap().meta),
            spec: Some(changed.clone()),
            ..UpdateServiceRequest::default()
        }));
        call_twice!(control.remove_service(|_: &State| find("web")));

        call_twice!(control.update_node(|state: &State| UpdateNodeRequest {
            reference: "n".into(),
            version: version(state.node(NodeId::new("n")).unwrap().meta),
            spec: Some(NodeSpec::default()),
        }));
        call_twice!(control.remove_node(|_: &State| RemoveNodeRequest { reference: "n".into(), force: true }));
        call_twice!(control.update_cluster(|state: &State| UpdateClusterRequest {
            version: version(state.cluster().unwrap().meta),
            ..UpdateClusterRequest::default()
        }));
        manager.shutdown().await;
    }

    #[tokio::test]
    async fn networks_that_are_created_at_the_same_time_get_different_subnets() {
        let (_dir, manager) = start_single_manager(Vec::new()).await;
        let control = manager.control();
        let creations = (0..40).map(|number| {
            let control = control.clone();
            tokio::spawn(async move {
                let spec = NetworkSpec { annotations: named(&format!("net-{number}")), ..NetworkSpec::default() };
                let request = CreateNetworkRequest { spec: Some(spec), ..CreateNetworkRequest::default() };
                let mut request = Request::new(request);
                request.extensions_mut().insert(InProcess);
                control.create_network(request).await.map(drop)
            })
        });
        assert!(futures::future::join_all(creations).await.into_iter().all(|created| created.unwrap().is_ok()));
        let state = control.store.view().state;
        let subnets: std::collections::BTreeSet<&str> = state.networks().map(|network| &*network.subnet).collect();
        assert_eq!(subnets.len(), 40);
        manager.shutdown().await;
    }

    #[tokio::test]
    async fn a_call_is_repeated_if_its_object_was_created_or_changed_at_the_same_time() {
        let (_dir, manager) = start_single_manager(vec![Action::put(Node { id: "n".into(), ..Node::default() })]).await;
        let control = manager.control();
        for (conflicts, expected) in [(0, Ok(())), (3, Ok(())), (MAX_ATTEMPTS, Err(Code::Aborted))] {
            let attempts = Cell::new(0);
            let plan = |state: &State| {
                let mut next = state.node(NodeId::new("n")).unwrap().as_ref().clone();
                if attempts.get() < conflicts {
                    // As if the object had been created, and then changed, since the state was read.
                    let version = &mut next.meta.as_mut().unwrap().version;
                    *version = if attempts.get() == 0 { 0 } else { *version - 1 };
                }
                attempts.set(attempts.get() + 1);
                Ok((vec![Action::put(next)], Empty {}))
            };
            let call = control.begin(format!("{conflicts}")).await.unwrap();
            let changed = control.change_current(&call, plan).await.map(drop).map_err(|status| status.code());
            assert_eq!((changed, attempts.get()), (expected, MAX_ATTEMPTS.min(conflicts + 1)), "{conflicts}");
        }
        let call = control.begin("refused".into()).await.unwrap();
        let refused = control.change_current::<Empty>(&call, |_| Err(Status::not_found("x"))).await.unwrap_err();
        assert_eq!(refused.code(), Code::NotFound);
        manager.shutdown().await;
    }
}
