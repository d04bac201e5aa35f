//! Complete managers in one process, with their state and all gRPC services. Instead of TLS, each connection begins
//! with a line that contains the client's node id.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use skep_manager::ca::RootCa;
use skep_manager::peer::Peer;
use skep_manager::raft::Dialer;
use skep_manager::{Config, Manager, store};
use skep_net_testkit::until;
use skep_proto::id::NodeId;
use skep_proto::time::{UnixTime, unix_ns};
use skep_proto::v1::{Action, Cluster, ManagerInfo, Node, NodeSpec, ObjectKind, ObjectRef, Role};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server};

const SECOND: Duration = Duration::from_secs(1);
const KEY: [u8; 32] = [9; 32];

/// Connects as the given node. Its identity has the root certificate, if there is one.
pub struct As(pub String, pub Option<CertificateDer<'static>>);

impl Dialer for As {
    fn channel(&self, address: &str) -> io::Result<Channel> {
        let (node_id, target) = (self.0.clone(), address.to_owned());
        let connect = tower::service_fn(move |_| {
            let (node_id, target) = (node_id.clone(), target.clone());
            async move {
                let mut stream = TcpStream::connect(&target).await?;
                stream.set_nodelay(true)?;
                stream.write_all(format!("{node_id}\n").as_bytes()).await?;
                Ok::<_, io::Error>(TokioIo::new(stream))
            }
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
        Ok(endpoint.connect_timeout(SECOND).connect_with_connector_lazy(connect))
    }
}

impl skep_manager::dialer::Dialer for As {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.1.iter().cloned().collect()
    }
}

/// An accepted connection, and its client.
struct Accepted {
    stream: TcpStream,
    peer: Peer,
}

/// Reads the client's node id.
async fn identify(mut stream: TcpStream) -> io::Result<Accepted> {
    stream.set_nodelay(true)?;
    let mut name = Vec::new();
    loop {
        match stream.read_u8().await? {
            b'\n' => break,
            byte => name.push(byte),
        }
    }
    let node_id = String::from_utf8(name).map_err(io::Error::other)?;
    Ok(Accepted { stream, peer: Peer { node_id: node_id.into(), role: Role::Manager, cluster_id: "c".into() } })
}

impl Connected for Accepted {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

struct Running {
    manager: Manager,
    /// Each manager has its own runtime. When it is dropped, all accepted connections are closed.
    server: Runtime,
}

struct TestManager {
    dir: TempDir,
    address: String,
    raft_id: u64,
    running: Option<Running>,
}

/// The managers of one cluster, by node id.
pub struct Managers {
    root: RootCa,
    managers: BTreeMap<String, TestManager>,
}

impl Managers {
    /// Creates a cluster with manager `a`.
    pub async fn create() -> Self {
        let mut managers = Self { root: RootCa::create(SystemTime::now()).unwrap(), managers: BTreeMap::new() };
        managers.start_new("a", 1).await;
        let root_ca = Some(managers.root.to_stored());
        let cluster =
            Cluster { id: "c".into(), root_ca, wire_version: skep_proto::formats::WIRE, ..Cluster::default() };
        let manager = ManagerInfo { raft_id: 1, address: managers.address("a"), ..ManagerInfo::default() };
        let first = Node { manager: Some(manager), ..node("a") };
        let first = vec![Action::put(cluster), Action::put(first)];
        managers.get("a").bootstrap(first).await.unwrap();
        managers
    }

    /// Starts a manager with an empty directory, which is in no group.
    pub async fn start_new(&mut self, id: &str, raft_id: u64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let manager = TestManager { dir: tempfile::tempdir().unwrap(), address, raft_id, running: None };
        self.managers.insert(id.into(), manager);
        self.start(id).await;
    }

    /// Starts a manager from its directory.
    pub async fn start(&mut self, id: &str) {
        let stopped = self.managers.get_mut(id).unwrap();
        let config = Config {
            dir: stopped.dir.path().join("raft"),
            node_id: id.into(),
            raft_id: stopped.raft_id,
            has_log: false,
            address: stopped.address.clone(),
            former_raft_ids: Vec::new(),
            key: KEY,
        };
        let root = CertificateDer::from_pem_slice(self.root.certificate_pem().as_bytes()).unwrap();
        let manager = Manager::start(config, Arc::new(As(id.into(), Some(root)))).await.unwrap();
        let server = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (routes, address) = (manager.routes(), stopped.address.clone());
        server.spawn(async move {
            let listener = TcpListener::bind(&address).await.unwrap();
            let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener)
                .then(|stream| async move { identify(stream?).await });
            Server::builder().add_routes(routes).serve_with_incoming(Box::pin(incoming)).await.unwrap();
        });
        stopped.running = Some(Running { manager, server });
    }

    /// Registers a node, as the certificate authority does.
    pub async fn admit(&self, id: &str) {
        self.change(Action::put(node(id))).await;
    }

    /// A new manager joins the group.
    pub async fn join(&mut self, id: &str, raft_id: u64) {
        self.admit(id).await;
        self.start_new(id, raft_id).await;
        self.get(id).join(&[self.address(&self.leader().await)]).await.unwrap();
    }

    /// Demotes a manager, waits until it has left the Raft group, and removes its node.
    pub async fn remove(&mut self, id: &str) {
        self.demote(id).await;
        self.stop(id).await;
        let reference = ObjectRef { kind: ObjectKind::Node.into(), id: id.into(), version: 0 };
        self.change(Action::new(reference)).await;
    }

    pub async fn demote(&self, id: &str) {
        let leader = self.get(&self.leader().await).clone();
        let mut demoted = leader.store().view().state.node(NodeId::new(id)).unwrap().as_ref().clone();
        demoted.spec.as_mut().unwrap().role = Role::Worker.into();
        self.change(Action::put(demoted)).await;
        let has_left = || leader.store().view().state.node(NodeId::new(id)).is_some_and(|node| node.manager.is_none());
        until("the demoted manager has left the group", has_left).await;
    }

    /// Has the leader commit an action.
    pub async fn change(&self, action: Action) {
        let leader = self.get(&self.leader().await);
        store::propose(leader.raft(), UnixTime::from_ns(unix_ns(SystemTime::now())), vec![action], 10 * SECOND)
            .await
            .unwrap();
    }

    /// Stops a manager without a transfer of leadership.
    pub async fn stop(&mut self, id: &str) {
        let Running { manager, server } = self.managers.get_mut(id).unwrap().running.take().unwrap();
        server.shutdown_background();
        manager.raft().shutdown().await;
        manager.shutdown().await;
    }

    pub async fn stop_all(mut self) {
        let running = self.managers.iter().filter(|(_, manager)| manager.running.is_some());
        for id in running.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.stop(&id).await;
        }
    }

    pub async fn leader(&self) -> String {
        let leads = |manager: &TestManager| {
            manager.running.as_ref().is_some_and(|running| running.manager.raft().leadership().borrow().is_self)
        };
        until("a manager leads", || self.managers.values().any(leads)).await;
        self.managers.iter().find(|(_, manager)| leads(manager)).map(|(id, _)| id.clone()).unwrap()
    }

    pub fn get(&self, id: &str) -> &Manager {
        &self.managers[id].running.as_ref().expect("the manager is down").manager
    }

    pub fn address(&self, id: &str) -> String {
        self.managers[id].address.clone()
    }

    pub fn raft_id(&self, id: &str) -> u64 {
        self.managers[id].raft_id
    }
}

fn node(id: &str) -> Node {
    let spec = NodeSpec { role: Role::Manager.into(), ..NodeSpec::default() };
    Node { id: id.into(), spec: Some(spec), ..Node::default() }
}
