//! A program that has only the identity files of a worker, and takes its place. The test decides what it sends and
//! answers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::{self, BoxStream, StreamExt};
use skep_daemon::identity::{self, Clock, Dialer, Holder, Identity, Serving};
use skep_net_kernel::ns::Namespace;
use skep_proto::id::NodeId;
use skep_proto::v1::certificate_authority_server::{CertificateAuthority, CertificateAuthorityServer};
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::images_server::{Images, ImagesServer};
use skep_proto::v1::introductions_server::{Introductions, IntroductionsServer};
use skep_proto::v1::manager_address_server::{ManagerAddress, ManagerAddressServer};
use skep_proto::v1::node_api_server::{NodeApi, NodeApiServer};
use skep_proto::v1::ports_server::{Ports, PortsServer};
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{self, ApiData, NodeDescription, ReportRequest, SessionRequest, TaskStatusReport};
use skep_tests::{Cluster, DEADLINE};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Shorter than that of a worker, so that a busy machine does not make the impostor late.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Clears the screen and sets the clipboard, in the 7-bit and the 8-bit form.
pub(super) const ESCAPES: &str = "\x1b[2J\x1b]52;c;eA==\x07\u{9b}2J\r";

/// What the impostor's Engine API answers to every request.
#[derive(Clone)]
pub(super) enum Reply {
    /// These bytes, and then the connection ends.
    Once(String),
    /// These bytes, and then nothing.
    Stalled(String),
    /// The first text, and then the second one for ever.
    Endless(String, String),
}

impl Reply {
    /// A complete response. `headers` end with CR LF.
    pub(super) fn of(status: u16, headers: &str, body: impl ToString) -> Self {
        let body = body.to_string();
        Self::Once(format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len()))
    }

    fn pieces(self) -> BoxStream<'static, Vec<u8>> {
        let first =
            |text: String| stream::iter(text.as_bytes().chunks(32 << 10).map(<[u8]>::to_vec).collect::<Vec<_>>());
        match self {
            Self::Once(text) => first(text).boxed(),
            Self::Stalled(text) => first(text).chain(stream::pending()).boxed(),
            Self::Endless(text, more) => first(text).chain(stream::repeat(more.into_bytes())).boxed(),
        }
    }
}

/// What the test has chosen, and what the impostor has received.
#[derive(Default)]
pub(super) struct Script {
    pub(super) reply: Option<Reply>,
    /// The answer to a subscription of logs. `None`: the stream begins, and stays silent.
    pub(super) logs: Option<v1::LogBatch>,
    /// All bytes of the requests to its Engine API.
    pub(super) received: String,
    /// It sends no heartbeats.
    pub(super) is_silent: bool,
    /// The calls that it has answered, except for those of its Engine API and of images.
    pub(super) answered: BTreeSet<&'static str>,
    session_id: String,
}

#[derive(Clone, Default)]
struct Services(watch::Sender<Script>);

pub(super) struct Impostor {
    /// Its threads are in the network namespace of the worker's machine.
    runtime: Runtime,
    dialer: Dialer,
    manager: DispatcherClient<Channel>,
    pub(super) script: watch::Sender<Script>,
}

impl Impostor {
    /// Kills the daemon of a worker, and serves its port.
    pub(super) fn replace(cluster: &Cluster, node: &str) -> Result<Self> {
        let lab = &cluster.lab;
        lab.kill_daemon(node)?;
        let files = lab.data_dir(node).join("identity");
        let identity = Identity::load(&files, &Clock::default())?.context("the node has no identity")?;
        let holder = Holder::new(files, identity, Clock::default());
        let machine = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", lab.init(node)?.pid)))?;
        let runtime =
            machine.run(|| tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build())??;
        let address: SocketAddr = format!("{}:7946", lab.address(node)?).parse()?;
        let listener = skep_tests::eventually("the worker's port", || Ok(machine.tcp_listener(address)?))?;
        let (services, dialer) = (Services::default(), Dialer::new(holder.clone()));
        let script = services.0.clone();
        let entered = runtime.enter();
        let routes = Routes::new(NodeApiServer::new(services.clone()))
            .add_service(PortsServer::new(services.clone()))
            .add_service(ManagerAddressServer::new(services.clone()))
            .add_service(IntroductionsServer::new(services.clone()))
            .add_service(CertificateAuthorityServer::new(services.clone()))
            .add_service(ImagesServer::new(services));
        let serving =
            Serving { listener: tokio::net::TcpListener::from_std(listener)?, routes, holder, peer_check: None };
        runtime.spawn(identity::serve(serving, CancellationToken::new()));
        let manager = DispatcherClient::new(dialer.channel(&lab.address("n1")?, DEADLINE)?);
        // Heartbeats have a connection of their own, so that floods do not delay them.
        let (mut client, current) =
            (DispatcherClient::new(dialer.channel(&lab.address("n1")?, DEADLINE)?), script.clone());
        runtime.spawn(async move {
            let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
            heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                heartbeats.tick().await;
                let session_id = current.borrow().session_id.clone();
                if !current.borrow().is_silent {
                    let heartbeat = ReportRequest { session_id, applied_generation: u64::MAX, ..Default::default() };
                    drop(client.report(heartbeat).await);
                }
            }
        });
        drop(entered);
        Ok(Self { runtime, dialer, manager, script })
    }

    /// Makes calls to the manager.
    pub(super) fn call<T, F>(&self, calls: impl FnOnce(DispatcherClient<Channel>) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let calls = calls(self.manager.clone());
        let task = self.runtime.spawn(async move { tokio::time::timeout(DEADLINE, calls).await });
        self.runtime.block_on(task).expect("the calls do not panic").expect("the manager answers")
    }

    /// A new connection to the port that all nodes have.
    pub(super) fn node_channel(&self, address: &str, node_id: &str) -> Result<Channel> {
        let _entered = self.runtime.enter();
        Ok(self.dialer.node_channel(&format!("{address}:7946"), NodeId::new(node_id), DEADLINE)?)
    }

    /// A new connection to the port of a manager.
    pub(super) fn manager_channel(&self, address: &str) -> Result<Channel> {
        let _entered = self.runtime.enter();
        Ok(self.dialer.channel(address, DEADLINE)?)
    }

    /// Opens a new session. In it, the impostor says that it has every image.
    pub(super) fn register(&self, description: Option<NodeDescription>) -> Result<(), Status> {
        let script = self.script.clone();
        self.call(|mut client| async move {
            let mut messages = client
                .session(SessionRequest {
                    description,
                    generation: u64::MAX,
                    instance_id: "impostor".into(),
                    follows_redirect: false,
                })
                .await?
                .into_inner();
            if let Some(Kind::Registered(registered)) = messages.message().await?.and_then(|message| message.kind) {
                script.send_modify(|script| script.session_id = registered.session_id);
            }
            tokio::spawn(async move {
                while let Ok(Some(message)) = messages.message().await {
                    tokio::spawn(react(client.clone(), message.kind, script.borrow().logs.clone()));
                }
            });
            Ok(())
        })
    }

    pub(super) fn report(&self, statuses: Vec<TaskStatusReport>) -> Result<(), Status> {
        let report =
            ReportRequest { session_id: self.script.borrow().session_id.clone(), statuses, ..Default::default() };
        self.call(|mut client| async move { client.report(report).await.map(drop) })
    }

    pub(super) fn report_facts(&self, facts: v1::NodeFacts) -> Result<(), Status> {
        let session_id = self.script.borrow().session_id.clone();
        let report = ReportRequest { session_id, facts: Some(facts), ..Default::default() };
        self.call(|mut client| async move { client.report(report).await.map(drop) })
    }

    /// Sets the answer of the Engine API, and forgets the requests so far.
    pub(super) fn answer(&self, reply: Reply) {
        self.script.send_modify(|script| (script.reply, script.received) = (Some(reply), String::new()));
    }
}

async fn react(mut client: DispatcherClient<Channel>, message: Option<Kind>, batch: Option<v1::LogBatch>) {
    match message {
        Some(Kind::Logs(subscription)) => {
            let ((sender, messages), is_silent) = (futures::channel::mpsc::unbounded(), batch.is_none());
            drop(sender.unbounded_send(v1::PublishLogsRequest { subscription_id: subscription.id, batch }));
            let _open = is_silent.then_some(sender);
            drop(client.publish_logs(messages).await);
        }
        Some(Kind::WantedImageDigest(digest) | Kind::AskedImageDigest(digest)) => {
            drop(client.report_image(v1::ReportImageRequest { digest, present: true, node_id: String::new() }).await);
        }
        _ => {}
    }
}

#[tonic::async_trait]
impl NodeApi for Services {
    type OpenConnectionStream = BoxStream<'static, Result<ApiData, Status>>;

    async fn open_connection(
        &self,
        request: Request<Streaming<ApiData>>,
    ) -> Result<Response<Self::OpenConnectionStream>, Status> {
        let reply = self.0.borrow().reply.clone().ok_or_else(|| Status::internal(ESCAPES))?;
        let (script, mut incoming) = (self.0.clone(), request.into_inner());
        let (asked, is_asked) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let mut asked = Some(asked);
            while let Ok(Some(ApiData { data })) = incoming.message().await {
                script.send_modify(|script| script.received.push_str(&String::from_utf8_lossy(&data)));
                asked.take().map(|asked| asked.send(()));
            }
        });
        let pieces = stream::once(is_asked).flat_map(move |_| reply.clone().pieces());
        Ok(Response::new(pieces.map(|piece| Ok(ApiData { data: piece.into() })).boxed()))
    }
}

#[tonic::async_trait]
impl Ports for Services {
    /// Port 9 is in use, whatever the question is.
    async fn find_port_owners(
        &self,
        _: Request<v1::FindPortOwnersRequest>,
    ) -> Result<Response<v1::FindPortOwnersResponse>, Status> {
        Ok(Response::new(v1::FindPortOwnersResponse {
            owners: vec![v1::PortOwner { port: 9, owner: ESCAPES.repeat(999) }],
            missing_addresses: vec![ESCAPES.into(); 999],
            missing_paths: vec![ESCAPES.into(); 99],
        }))
    }
}

#[tonic::async_trait]
impl Images for Services {
    type GetBlobStream = BoxStream<'static, Result<v1::BlobPiece, Status>>;

    async fn get_image(&self, _: Request<v1::GetImageRequest>) -> Result<Response<v1::GetImageResponse>, Status> {
        let indexes = vec![v1::ImageDocument::default(); 500_000];
        Ok(Response::new(v1::GetImageResponse { indexes, ..Default::default() }))
    }

    async fn get_blob(&self, _: Request<v1::GetBlobRequest>) -> Result<Response<Self::GetBlobStream>, Status> {
        Ok(Response::new(stream::repeat_with(|| Ok(v1::BlobPiece::default())).boxed()))
    }

    async fn find_image(&self, _: Request<v1::FindImageRequest>) -> Result<Response<v1::FindImageResponse>, Status> {
        let digest = format!("sha256:{}", "0".repeat(64));
        Ok(Response::new(v1::FindImageResponse { digest, created_ns: i64::MAX, ..Default::default() }))
    }
}

impl Services {
    fn answer<T>(&self, call: &'static str, answer: T) -> Result<Response<T>, Status> {
        self.0.send_modify(|script| script.answered.extend([call]));
        Ok(Response::new(answer))
    }
}

#[tonic::async_trait]
impl ManagerAddress for Services {
    async fn announce_leader(
        &self,
        _: Request<v1::AnnounceLeaderRequest>,
    ) -> Result<Response<v1::AnnounceLeaderResponse>, Status> {
        let manager_address = "127.0.0.1:1".into();
        self.answer("AnnounceLeader", v1::AnnounceLeaderResponse { manages_other_swarm: true, manager_address })
    }

    async fn current_manager(
        &self,
        _: Request<v1::CurrentManagerRequest>,
    ) -> Result<Response<v1::CurrentManagerResponse>, Status> {
        let (address, instance_id, removed_node_ids) = (ESCAPES.into(), ESCAPES.into(), vec![String::new(); 100_000]);
        self.answer("CurrentManager", v1::CurrentManagerResponse { address, removed_node_ids, instance_id })
    }
}

#[tonic::async_trait]
impl Introductions for Services {
    async fn introduce(&self, _: Request<v1::IntroduceRequest>) -> Result<Response<v1::IntroduceResponse>, Status> {
        self.answer("Introduce", v1::IntroduceResponse { source_address: ESCAPES.repeat(100_000) })
    }

    async fn confirm_tasks(
        &self,
        _: Request<v1::ConfirmTasksRequest>,
    ) -> Result<Response<v1::ConfirmTasksResponse>, Status> {
        self.answer("ConfirmTasks", v1::ConfirmTasksResponse { tasks: [(ESCAPES.repeat(100_000), true)].into() })
    }
}

#[tonic::async_trait]
impl CertificateAuthority for Services {
    /// Its clock shows the year 2262.
    async fn get_root_ca(&self, _: Request<v1::GetRootCaRequest>) -> Result<Response<v1::GetRootCaResponse>, Status> {
        self.answer("GetRootCa", v1::GetRootCaResponse { root_pem: ESCAPES.into(), now_ns: i64::MAX })
    }

    async fn issue_certificate(
        &self,
        _: Request<v1::IssueCertificateRequest>,
    ) -> Result<Response<v1::IssueCertificateResponse>, Status> {
        Err(Status::internal(ESCAPES))
    }
}
