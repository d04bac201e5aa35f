//! Nodes and managers over loopback: joining and its errors, authentication of calls, renewal with open connections.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use axum::serve::Listener as _;
use futures::{Stream, StreamExt as _};
use skep_manager::ca::{self, NewNode, NodeRegistry};
use skep_manager::peer::{Address, Peer, require_manager, require_node};
use skep_net_testkit::until as wait_until;
use skep_proto::id::NodeId;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::dispatcher_server::{Dispatcher, DispatcherServer};
use skep_proto::v1::{
    self, AttachContainerRequest, AttachContainerResponse, AuthorizeImageRequest, AuthorizeImageResponse,
    DetachContainerRequest, DetachContainerResponse, LocateImageRequest, LocateImageResponse, Node, NodeSpec,
    PublishLogsRequest, PublishLogsResponse, ReportImageRequest, ReportImageResponse, ReportRequest, ReportResponse,
    Role, SessionMessage, SessionRequest,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use super::*;
use crate::config::Tls;
use crate::listeners::tls_listener::TlsListener;

mod joining;
mod time;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
const DEADLINE: Duration = Duration::from_secs(2);

// ---- a cluster of one manager -------------------------------------------------------------------------------

struct State {
    cluster: Mutex<v1::Cluster>,
    nodes: Mutex<Vec<Node>>,
    quorum: Mutex<bool>,
    reads: Mutex<bool>,
    requests: AtomicUsize,
}

impl State {
    fn new(lifetime: Duration) -> Arc<Self> {
        let root = ca::RootCa::create(SystemTime::now()).unwrap().to_stored();
        let spec = v1::ClusterSpec {
            certificate_expiry_ns: lifetime.as_nanos().try_into().unwrap(),
            ..v1::ClusterSpec::default()
        };
        let cluster = v1::Cluster {
            id: skep_proto::id::new(),
            join_tokens: Some(ca::new_tokens(&root).unwrap()),
            root_ca: Some(root),
            spec: Some(spec),
            ..v1::Cluster::default()
        };
        let (quorum, reads) = (Mutex::new(true), Mutex::new(true));
        Arc::new(Self {
            cluster: Mutex::new(cluster),
            nodes: Mutex::default(),
            quorum,
            reads,
            requests: AtomicUsize::new(0),
        })
    }

    fn issuer(&self) -> Issuer {
        Issuer::of(&self.cluster.lock().unwrap()).unwrap()
    }

    fn tokens(&self) -> v1::JoinTokens {
        self.cluster.lock().unwrap().join_tokens.clone().unwrap()
    }

    /// A new identity of this cluster, issued at the time of `clock`.
    fn identity(&self, role: Role, lifetime: Duration, clock: &Clock) -> Identity {
        let cluster_id = self.cluster.lock().unwrap().id.clone();
        let subject = Peer { node_id: skep_proto::id::new().into(), role, cluster_id };
        Identity::issue(&self.issuer(), &subject, lifetime, clock).unwrap()
    }
}

#[async_trait::async_trait]
impl NodeRegistry for State {
    async fn cluster(&self) -> Result<Arc<v1::Cluster>, Status> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        if !*self.reads.lock().unwrap() {
            return Err(Status::unavailable("no leader"));
        }
        Ok(Arc::new(self.cluster.lock().unwrap().clone()))
    }
    fn known_cluster(&self) -> Option<Arc<v1::Cluster>> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        Some(Arc::new(self.cluster.lock().unwrap().clone()))
    }
    async fn node(&self, id: &NodeId) -> Result<Option<Arc<Node>>, Status> {
        Ok(self.nodes.lock().unwrap().iter().find(|node| node.id() == id).cloned().map(Arc::new))
    }
    async fn register(&self, node: NewNode) -> Result<(), Status> {
        if !*self.quorum.lock().unwrap() {
            return Err(Status::unavailable("no leader"));
        }
        assert!(node.address.is_some_and(|address| address.ip().is_loopback()));
        let spec = NodeSpec { role: node.role.into(), availability: node.availability.into(), ..NodeSpec::default() };
        let node =
            Node { id: node.id.to_string(), spec: Some(spec), certificate_role: node.role.into(), ..Node::default() };
        self.nodes.lock().unwrap().push(node);
        Ok(())
    }
    async fn set_certificate_role(&self, node_id: &NodeId, role: Role) -> Result<(), Status> {
        self.nodes.lock().unwrap().iter_mut().find(|node| node.id() == node_id).unwrap().certificate_role = role.into();
        Ok(())
    }
}

/// A test service: `report` checks the identity of the caller or, for [`MANAGERS_ONLY`], its role; `session` is a
/// stream.
struct TestDispatcher {
    ticks: watch::Receiver<u64>,
}

const MANAGERS_ONLY: &str = "managers only";
/// This report blocks its thread until [`UNBLOCK`] is free, and is counted in [`BLOCKED`].
const BLOCKS: &str = "blocks";
static UNBLOCK: Mutex<()> = Mutex::new(());
static BLOCKED: AtomicUsize = AtomicUsize::new(0);

#[tonic::async_trait]
impl Dispatcher for TestDispatcher {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<SessionMessage, Status>> + Send>>;
    async fn session(&self, request: Request<SessionRequest>) -> Result<Response<Self::SessionStream>, Status> {
        require_node(&request)?;
        let ticks = tokio_stream::wrappers::WatchStream::new(self.ticks.clone());
        Ok(Response::new(Box::pin(ticks.map(|_| Ok(SessionMessage::default())))))
    }
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        if request.get_ref().session_id == MANAGERS_ONLY {
            require_manager(&request)?;
            return Ok(Response::new(ReportResponse::default()));
        }
        if request.get_ref().session_id == BLOCKS {
            BLOCKED.fetch_add(1, Ordering::SeqCst);
            drop(UNBLOCK.lock());
            return Ok(Response::new(ReportResponse::default()));
        }
        let peer = require_node(&request)?;
        assert!(request.extensions().get::<Address>().is_some());
        assert_eq!(peer.node_id.as_str(), request.get_ref().session_id);
        Ok(Response::new(ReportResponse::default()))
    }
    type HeartbeatsStream = tokio_stream::Empty<Result<ReportResponse, Status>>;
    async fn heartbeats(
        &self,
        _: Request<tonic::Streaming<ReportRequest>>,
    ) -> Result<Response<Self::HeartbeatsStream>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn locate_image(&self, _: Request<LocateImageRequest>) -> Result<Response<LocateImageResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn report_image(&self, _: Request<ReportImageRequest>) -> Result<Response<ReportImageResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn get_image_trust(
        &self,
        _: Request<skep_proto::v1::GetImageTrustRequest>,
    ) -> Result<Response<skep_proto::v1::ImageTrust>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn prepare_leave(
        &self,
        _: Request<skep_proto::v1::Empty>,
    ) -> Result<Response<skep_proto::v1::Empty>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn find_used_images(
        &self,
        _: Request<skep_proto::v1::ImageReferences>,
    ) -> Result<Response<skep_proto::v1::ImageReferences>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn authorize_image(
        &self,
        _: Request<AuthorizeImageRequest>,
    ) -> Result<Response<AuthorizeImageResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn attach_container(
        &self,
        _: Request<AttachContainerRequest>,
    ) -> Result<Response<AttachContainerResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn detach_container(
        &self,
        _: Request<DetachContainerRequest>,
    ) -> Result<Response<DetachContainerResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn publish_logs(
        &self,
        _: Request<tonic::Streaming<PublishLogsRequest>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

fn report(session_id: &str) -> ReportRequest {
    ReportRequest { session_id: session_id.to_owned(), ..ReportRequest::default() }
}

fn report_of(node: &Holder) -> ReportRequest {
    report(node.current().subject.node_id.as_str())
}

struct Manager {
    state: Arc<State>,
    address: String,
    holder: Holder,
    tick: watch::Sender<u64>,
    stop: CancellationToken,
    served: AbortOnDropHandle<Result<(), Error>>,
    dir: tempfile::TempDir,
}

impl Manager {
    async fn start(state: Arc<State>) -> Self {
        let identity = state.identity(Role::Manager, DAY, &Clock::default());
        Self::start_as(state, identity, Clock::default(), None).await
    }

    async fn start_as(state: Arc<State>, identity: Identity, clock: Clock, peer_check: Option<PeerCheck>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let holder = Holder::new(dir.path().join("identity"), identity, clock);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (tick, ticks) = watch::channel(0);
        let routes = Routes::new(ca::service(Arc::clone(&state) as Arc<dyn NodeRegistry>))
            .add_service(DispatcherServer::new(TestDispatcher { ticks }));
        let stop = CancellationToken::new();
        let serving = Serving { listener, routes, holder: holder.clone(), peer_check };
        let served = AbortOnDropHandle::new(tokio::spawn(serve(serving, stop.clone())));
        Self { state, address, holder, tick, stop, served, dir }
    }

    async fn join(&self, token: &str, clock: &Clock) -> Result<Identity, JoinError> {
        join(&self.address, token, &JoiningNode::default(), clock).await
    }

    fn node(&self, identity: Identity, clock: Clock) -> Holder {
        Holder::new(self.dir.path().join(identity.subject.node_id.as_str()), identity, clock)
    }

    fn client(&self, holder: &Holder) -> DispatcherClient<tonic::transport::Channel> {
        DispatcherClient::new(Dialer::new(holder.clone()).channel(&self.address, DEADLINE).unwrap())
    }
}

async fn error_of(node: &Holder, manager: &Manager) -> String {
    let status = manager.client(node).report(report_of(node)).await.unwrap_err();
    explain(&status).unwrap_or_else(|| format!("not explained: {status:?}"))
}

async fn assert_call_succeeds(node: &Holder, manager: &Manager) {
    manager.client(node).report(report_of(node)).await.unwrap();
}

fn shifted(by: Duration, ahead: bool) -> Clock {
    Clock::new(move || if ahead { SystemTime::now() + by } else { SystemTime::now() - by })
}

// ---- authentication -----------------------------------------------------------------------------------------

#[tokio::test]
async fn each_role_can_call_only_its_services() {
    let manager = Manager::start(State::new(DAY)).await;
    let call = async |role| {
        let identity = manager.state.identity(role, DAY, &Clock::default());
        let node = manager.node(identity, Clock::default());
        assert_call_succeeds(&node, &manager).await;
        manager.client(&node).report(report(MANAGERS_ONLY)).await.map(|_| ()).map_err(|status| status.code())
    };
    assert_eq!(call(Role::Manager).await, Ok(()));
    assert_eq!(call(Role::Worker).await, Err(Code::PermissionDenied));

    // Without a certificate, only the certificate authority can be called.
    let config = tls::joining_client(manager.state.issuer().trusted_pem(), &Clock::default()).unwrap();
    let stream = dial::connect(&manager.address, config, DEADLINE).await.unwrap();
    let channel = dial::channel_over(stream, &manager.address).await.unwrap();
    let status = DispatcherClient::new(channel.clone()).report(report("")).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
    let mut authority = v1::certificate_authority_client::CertificateAuthorityClient::new(channel);
    authority.get_root_ca(v1::GetRootCaRequest {}).await.unwrap();
    let status = authority.issue_certificate(v1::IssueCertificateRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
}

#[tokio::test]
async fn certificates_of_other_clusters_are_refused_by_both_sides() {
    let manager = Manager::start(State::new(DAY)).await;
    let other_cluster = State::new(DAY).identity(Role::Manager, DAY, &Clock::default());
    let error = error_of(&manager.node(other_cluster, Clock::default()), &manager).await;
    assert!(error.contains("not issued by the root CA"), "{error}");

    // Two clusters with the same root certificate: the cluster id is compared.
    let subject = Peer { node_id: "n".into(), role: Role::Manager, cluster_id: "elsewhere".into() };
    let other = Identity::issue(&manager.state.issuer(), &subject, DAY, &Clock::default()).unwrap();
    let other = manager.node(other, Clock::default());
    let error = error_of(&other, &manager).await;
    assert!(error.contains("another cluster"), "{error}");
    let stream = dial::connect(&manager.address, Arc::clone(&other.current().client), DEADLINE).await.unwrap();
    let channel = dial::channel_over(stream, &manager.address).await.unwrap();
    let status = DispatcherClient::new(channel).report(report("n")).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
}

#[tokio::test]
async fn the_certificate_of_a_worker_is_not_accepted_from_a_manager() {
    let state = State::new(DAY);
    let worker = state.identity(Role::Worker, DAY, &Clock::default());
    let impostor = Manager::start_as(Arc::clone(&state), worker, Clock::default(), None).await;
    let node = impostor.node(state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    let error = error_of(&node, &impostor).await;
    assert!(error.contains("not a manager"), "{error}");
    let error = impostor.join(&state.tokens().worker, &Clock::default()).await.unwrap_err();
    assert!(matches!(error, JoinError::NotAManager { .. }), "{error}");
}

#[tokio::test]
async fn the_peer_check_applies_to_open_connections() {
    let state = State::new(DAY);
    let identity = state.identity(Role::Manager, DAY, &Clock::default());
    let (refuse, is_refused) = watch::channel(false);
    let peer_check: PeerCheck = Arc::new(move |peer| {
        if *is_refused.borrow() {
            Err(Status::permission_denied(format!("{} was removed", peer.node_id)))
        } else {
            Ok(())
        }
    });
    let manager = Manager::start_as(Arc::clone(&state), identity, Clock::default(), Some(peer_check)).await;
    let node = manager.node(state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    let mut client = manager.client(&node);
    let request = report_of(&node);
    client.report(request.clone()).await.unwrap();
    refuse.send_replace(true);
    assert_eq!(client.report(request).await.unwrap_err().code(), Code::PermissionDenied);
}

/// The node has the same address as the idle connections.
#[tokio::test]
async fn thousands_of_idle_connections_do_not_block_a_node() {
    let manager = Manager::start(State::new(DAY)).await;
    let opened = Arc::new(AtomicUsize::new(0));
    let mut idle = tokio::task::JoinSet::new();
    for _ in 0..4000 {
        let (address, opened) = (manager.address.clone(), Arc::clone(&opened));
        idle.spawn(async move {
            loop {
                if let Ok(mut stream) = tokio::net::TcpStream::connect(&address).await {
                    opened.fetch_add(1, Ordering::SeqCst);
                    // Returns when the server closes the connection; then the loop opens a new one.
                    let _ = stream.read(&mut [0]).await;
                }
                // The rate of the attack. Without a pause, these tasks would take the test's only thread.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    wait_until("4000 connections", || opened.load(Ordering::SeqCst) >= 4000).await;
    let node = manager.node(manager.state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
    for _ in 0..20 {
        assert_call_succeeds(&node, &manager).await;
    }
    let identity = manager.join(&manager.state.tokens().worker, &Clock::default()).await.unwrap();
    assert_eq!(identity.subject.role, Role::Worker);
}

/// The test's runtime has one thread, which a call of the last worker would block.
#[tokio::test]
#[allow(clippy::await_holding_lock)]
async fn the_calls_of_many_workers_do_not_delay_those_of_a_manager() {
    let manager = Manager::start(State::new(DAY)).await;
    let mut clients = Vec::new();
    for _ in 0..=serve::WORKERS_ON_MAIN_RUNTIME {
        let node = manager.node(manager.state.identity(Role::Worker, DAY, &Clock::default()), Clock::default());
        let mut client = manager.client(&node);
        client.report(report_of(&node)).await.unwrap();
        clients.push(client);
    }
    let (blocking, mut last) = (UNBLOCK.lock().unwrap(), clients.pop().unwrap());
    let call = tokio::spawn(async move { last.report(report(BLOCKS)).await });
    wait_until("a blocked call", || BLOCKED.load(Ordering::SeqCst) > 0).await;
    manager.client(&manager.holder).report(report(MANAGERS_ONLY)).await.unwrap();
    drop(blocking);
    call.await.unwrap().unwrap();
    manager.stop.cancel();
    manager.served.await.unwrap().unwrap();
}

/// There are more inactive connections than one address may have.
#[tokio::test]
async fn inactive_connections_do_not_block_the_engine_api() {
    let (state, dir) = (State::new(DAY), tempfile::tempdir().unwrap());
    let identity = state.identity(Role::Manager, DAY, &Clock::default());
    let files = dir.path().join("identity");
    identity.save(&files).unwrap();
    let [ca_cert, cert, key] = ["ca.crt", "node.crt", "node.key"].map(|name| files.join(name));
    let address = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut api = TlsListener::bind(address, &Tls { ca_cert, cert, key }, std::sync::Weak::new()).await.unwrap();
    let address = api.local_addr().unwrap();
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    let tcp = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from(certificate::MANAGER).unwrap();
    let client = TlsConnector::from(Arc::clone(&identity.client)).connect(name, tcp);
    let both = tokio::time::timeout(Duration::from_secs(8), async { tokio::join!(client, api.accept()) });
    let (client, _) = both.await.expect("the client is connected");
    client.unwrap();
}

// ---- files --------------------------------------------------------------------------------------------------

#[test]
fn the_files_of_an_identity_are_private_and_replaced_together() {
    let state = State::new(DAY);
    let clock = Clock::default();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("identity");
    assert!(Identity::load(&dir, &clock).unwrap().is_none());

    let first = state.identity(Role::Worker, DAY, &clock);
    let subject = first.subject.clone();
    first.save(&dir).unwrap();
    // The files of an interrupted replacement are ignored and removed.
    std::fs::create_dir(temp.path().join("identity.new")).unwrap();
    std::fs::write(temp.path().join("identity.new/node.key"), "half").unwrap();
    let holder = Holder::new(dir.clone(), first, clock.clone());
    let second = Identity::issue(&state.issuer(), &subject, DAY, &clock).unwrap();
    let key = second.key_pem.clone();
    holder.replace(second).unwrap();
    assert_eq!(Identity::load(&dir, &clock).unwrap().unwrap().key_pem, key);
    assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1);
    for (path, mode) in [("", 0o700), ("node.key", 0o600), ("node.crt", 0o600), ("ca.crt", 0o600)] {
        assert_eq!(std::fs::metadata(dir.join(path)).unwrap().permissions().mode() & 0o777, mode, "{path}");
    }

    let other = state.identity(Role::Worker, DAY, &clock);
    assert!(matches!(holder.replace(other), Err(Error::OtherNode { .. })));
    assert_eq!(holder.current().key_pem, key);
    assert!(!format!("{holder:?}").contains("PRIVATE"));

    Identity::remove(&dir).unwrap();
    Identity::remove(&dir).unwrap();
    assert!(Identity::load(&dir, &clock).unwrap().is_none());
}

#[test]
fn parts_that_do_not_belong_together_are_refused() {
    let (state, other, clock) = (State::new(DAY), State::new(DAY), Clock::default());
    let (a, b) = (state.identity(Role::Worker, DAY, &clock), state.identity(Role::Worker, DAY, &clock));
    let issuer = state.issuer();
    let root = issuer.trusted_pem();
    assert!(Identity::new(root, &a.chain_pem, &a.key_pem, &clock).is_ok());
    for (root, chain, key) in [
        (root, &a.chain_pem, &b.key_pem),
        (other.issuer().trusted_pem(), &a.chain_pem, &a.key_pem),
        (root, &String::new(), &a.key_pem),
        (root, &a.chain_pem, &String::new()),
        ("", &a.chain_pem, &a.key_pem),
    ] {
        assert!(Identity::new(root, chain, key, &clock).is_err());
    }
    let temp = tempfile::tempdir().unwrap();
    a.save(temp.path().join("i").as_path()).unwrap();
    std::fs::remove_file(temp.path().join("i/node.crt")).unwrap();
    let error = Identity::load(&temp.path().join("i"), &clock).unwrap_err().to_string();
    assert!(error.contains("node.crt"), "{error}");
}
