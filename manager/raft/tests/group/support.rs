//! Managers in one process. Each has its own directory, port and server, and can be disconnected.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use skep_net_testkit::until;
use skep_raft::{Config, Dialer, Error, Raft, SnapshotFn, StateMachine};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint, Server};

pub const SECOND: Duration = Duration::from_secs(1);
pub const KEY: [u8; 32] = [9; 32];
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(30);

/// A state machine: a map of strings. `restores` counts the restored snapshots.
#[derive(Default)]
pub struct Map {
    pub entries: Mutex<BTreeMap<String, String>>,
    pub restores: AtomicU64,
}

/// The command that sets a key.
pub fn put(key: &str, value: &str) -> Vec<u8> {
    [key.as_bytes(), b"\0", value.as_bytes()].concat()
}

impl StateMachine for Map {
    fn apply(&self, _index: u64, command: &[u8]) -> io::Result<Vec<u8>> {
        let command = String::from_utf8_lossy(command);
        let Some((key, value)) = command.split_once('\0') else { return Ok(b"?".to_vec()) };
        self.entries.lock().unwrap().insert(key.into(), value.into());
        Ok(format!("{key}={value}").into_bytes())
    }

    fn snapshot(&self) -> SnapshotFn {
        let entries = self.entries.lock().unwrap().clone();
        Box::new(move |out| {
            for (key, value) in &entries {
                writeln!(out, "{key}\0{value}")?;
            }
            Ok(())
        })
    }

    fn restore(&self, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut text = String::new();
        snapshot.read_to_string(&mut text)?;
        let entries = text.lines().filter_map(|line| line.split_once('\0'));
        *self.entries.lock().unwrap() = entries.map(|(key, value)| (key.into(), value.into())).collect();
        self.restores.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Printable characters that can hardly be compressed.
pub fn noise(len: usize) -> String {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        char::from(b'!' + (state % 90) as u8)
    })
    .take(len)
    .collect()
}

/// The simulated network between the managers.
#[derive(Default)]
struct Net {
    /// Disconnected managers.
    disconnected: Mutex<HashSet<u64>>,
    /// The managers by address.
    addresses: Mutex<BTreeMap<String, u64>>,
}

impl Net {
    fn is_cut(&self, from: u64, to: u64) -> bool {
        let disconnected = self.disconnected.lock().unwrap();
        from != to && (disconnected.contains(&from) || disconnected.contains(&to))
    }
}

/// A connection that transfers no data while either end is disconnected.
struct Link {
    stream: TcpStream,
    net: Arc<Net>,
    ends: (u64, u64),
}

impl Link {
    fn is_cut(&self) -> bool {
        self.net.is_cut(self.ends.0, self.ends.1)
    }
}

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_cut() { Poll::Pending } else { Pin::new(&mut self.stream).poll_read(cx, buf) }
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_cut() { Poll::Pending } else { Pin::new(&mut self.stream).poll_write(cx, buf) }
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Connects without TLS.
struct PlainDialer {
    me: u64,
    net: Arc<Net>,
}

impl Dialer for PlainDialer {
    fn channel(&self, address: &str) -> io::Result<Channel> {
        let (me, net, target) = (self.me, Arc::clone(&self.net), address.to_owned());
        let connect = tower::service_fn(move |_| {
            let (net, target) = (Arc::clone(&net), target.clone());
            async move {
                let to = net.addresses.lock().unwrap().get(&target).copied().unwrap_or(0);
                if net.is_cut(me, to) {
                    // Until the connect timeout.
                    std::future::pending::<()>().await;
                }
                let stream = TcpStream::connect(&target).await?;
                stream.set_nodelay(true)?;
                Ok::<_, io::Error>(TokioIo::new(Link { stream, net, ends: (me, to) }))
            }
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
        let endpoint = endpoint.http2_keep_alive_interval(SECOND).keep_alive_timeout(SECOND);
        Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).connect_with_connector_lazy(connect))
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>> {
        let to = self.net.addresses.lock().unwrap().get(address).copied().unwrap_or(0);
        let (is_cut, address) = (self.net.is_cut(self.me, to), address.to_owned());
        Box::pin(async move {
            if is_cut {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                return Err(io::ErrorKind::TimedOut.into());
            }
            TcpStream::connect(&address).await
        })
    }
}

/// Accepts all callers. Other tests check the authorization.
pub struct AllowAll;

impl skep_raft::Authorizer for AllowAll {
    fn authorize(&self, _caller: &tonic::Extensions, _id: u64) -> Result<(), tonic::Status> {
        Ok(())
    }
}

struct Manager {
    dir: TempDir,
    address: String,
    raft_id: u64,
    /// The former Raft ids.
    former: Vec<u64>,
    map: Arc<Map>,
    raft: Option<Raft>,
    /// Each manager has its own runtime. When it is dropped, all accepted connections are closed.
    server: Option<Runtime>,
}

impl Drop for Manager {
    fn drop(&mut self) {
        if let Some(server) = self.server.take() {
            server.shutdown_background();
        }
    }
}

pub struct Cluster {
    managers: BTreeMap<u64, Manager>,
    net: Arc<Net>,
    configure: fn(&mut Config),
}

impl Cluster {
    pub async fn start(count: u64) -> Self {
        Self::with(count, |_| {}).await
    }

    /// Manager 1 creates the cluster, and the others join it.
    pub async fn with(count: u64, configure: fn(&mut Config)) -> Self {
        let mut cluster = Self { managers: BTreeMap::new(), net: Arc::default(), configure };
        cluster.add(1).await;
        cluster.raft(1).bootstrap().await.unwrap();
        for id in 2..=count {
            cluster.join(id).await;
        }
        cluster
    }

    /// Starts a manager that is in no group.
    pub async fn add(&mut self, id: u64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        self.net.addresses.lock().unwrap().insert(address.clone(), id);
        let dir = tempfile::tempdir().unwrap();
        let manager =
            Manager { dir, address, raft_id: id, former: Vec::new(), map: Arc::default(), raft: None, server: None };
        self.managers.insert(id, manager);
        self.restart(id).await;
    }

    pub async fn join(&mut self, id: u64) {
        self.add(id).await;
        let leader = self.leader().await;
        let address = self.address(id);
        self.raft(leader).add_member(id, &address).await.unwrap();
    }

    fn config(&self, id: u64) -> Config {
        let manager = &self.managers[&id];
        let mut config = Config::new(self.dir(id), manager.raft_id, self.address(id), KEY);
        config.former.clone_from(&manager.former);
        (self.configure)(&mut config);
        config
    }

    /// Stops a manager without a transfer of leadership, and closes its connections.
    pub async fn kill(&mut self, id: u64) {
        let manager = self.managers.get_mut(&id).unwrap();
        if let Some(server) = manager.server.take() {
            server.shutdown_background();
        }
        if let Some(raft) = manager.raft.take() {
            raft.shutdown().await;
        }
    }

    /// Starts a manager from its directory, with an empty state machine.
    pub async fn restart(&mut self, id: u64) {
        let map = Arc::new(Map::default());
        self.managers.get_mut(&id).unwrap().map = Arc::clone(&map);
        let has_log = self.dir(id).join("blocks").exists();
        let raft = Raft::open(self.config(id), map, self.dialer(id)).await.unwrap();
        if has_log {
            // As in the product, before other managers can send missing entries.
            raft.detect_lost_entries(2 * SECOND).await;
        }
        self.serve(id, raft);
    }

    /// Starts a manager with an empty directory and a new Raft id.
    pub async fn start_empty(&mut self, id: u64, raft_id: u64) {
        std::fs::remove_dir_all(self.dir(id)).unwrap();
        self.managers.get_mut(&id).unwrap().raft_id = raft_id;
        self.restart(id).await;
    }

    /// Forces a new cluster on a manager, which gets a new Raft id.
    pub async fn force(&mut self, id: u64) {
        let map = Arc::new(Map::default());
        let manager = self.managers.get_mut(&id).unwrap();
        manager.map = Arc::clone(&map);
        manager.former.push(manager.raft_id);
        manager.raft_id += 100;
        let raft = Raft::force_new_cluster(self.config(id), map, self.dialer(id)).await.unwrap();
        self.serve(id, raft);
    }

    fn serve(&mut self, id: u64, raft: Raft) {
        let manager = self.managers.get_mut(&id).unwrap();
        let server = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (service, address) = (raft.service(Arc::new(AllowAll)), manager.address.clone());
        server.spawn(async move {
            // After a kill, the port may be in use for a short time.
            let end = Instant::now() + DEADLINE;
            let listener = loop {
                match TcpListener::bind(&address).await {
                    Ok(listener) => break listener,
                    Err(e) if Instant::now() > end => panic!("{address} can't be bound: {e}"),
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            };
            // Without TCP_NODELAY, an answer waits for the delayed acknowledgement of the previous packet.
            let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener)
                .map(|stream| stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream)));
            Server::builder().add_service(service).serve_with_incoming(incoming).await.unwrap();
        });
        manager.raft = Some(raft);
        manager.server = Some(server);
    }

    pub fn ids(&self) -> std::vec::IntoIter<u64> {
        self.managers.keys().copied().collect::<Vec<_>>().into_iter()
    }

    pub fn running(&self) -> std::vec::IntoIter<u64> {
        let up = self.managers.iter().filter(|(_, manager)| manager.raft.is_some());
        up.map(|(id, _)| *id).collect::<Vec<_>>().into_iter()
    }

    pub fn raft(&self, id: u64) -> &Raft {
        self.managers[&id].raft.as_ref().expect("the manager is down")
    }

    pub fn dir(&self, id: u64) -> PathBuf {
        self.managers[&id].dir.path().into()
    }

    pub fn address(&self, id: u64) -> String {
        self.managers[&id].address.clone()
    }

    pub fn machine(&self, id: u64) -> Arc<Map> {
        Arc::clone(&self.managers[&id].map)
    }

    pub fn dialer(&self, id: u64) -> Arc<dyn Dialer> {
        Arc::new(PlainDialer { me: id, net: Arc::clone(&self.net) })
    }

    pub fn get(&self, id: u64, key: &str) -> Option<String> {
        self.managers[&id].map.entries.lock().unwrap().get(key).cloned()
    }

    pub fn restores(&self, id: u64) -> u64 {
        self.managers[&id].map.restores.load(Ordering::SeqCst)
    }

    pub fn leads(&self, id: u64) -> bool {
        self.managers[&id].raft.as_ref().is_some_and(|raft| raft.leadership().borrow().is_self)
    }

    pub async fn leader(&self) -> u64 {
        until("a manager leads", || self.ids().any(|id| self.leads(id))).await;
        self.ids().find(|id| self.leads(*id)).expect("it led a moment ago")
    }

    /// A running manager that does not lead.
    pub async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        self.running().find(|id| *id != leader).unwrap()
    }

    /// Proposes a command to all managers until the leader accepts it. Returns the leader.
    pub async fn propose_anywhere(&self, command: Vec<u8>, within: Duration) -> u64 {
        let end = Instant::now() + within;
        loop {
            for id in self.running() {
                match self.raft(id).propose(command.clone(), Duration::from_millis(50)).await {
                    Ok(_) => return id,
                    Err(
                        Error::NotLeader { .. }
                        | Error::NoQuorum { .. }
                        | Error::OutcomeUnknown { .. }
                        | Error::Timeout { .. },
                    ) => {}
                    Err(e) => panic!("{e}"),
                }
            }
            assert!(Instant::now() < end, "no manager accepted a write within {within:?}");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// The error of a proposal once a manager knows that its leader is gone. A message of that leader may still be on
    /// its way when its port is found closed, so the manager can name it again for a moment.
    pub async fn refusal_without_leader(&self, id: u64, within: Duration) -> Error {
        let end = Instant::now() + 20 * SECOND;
        loop {
            until("the loss shows", || self.raft(id).leadership().borrow().leader.is_none()).await;
            match self.raft(id).propose(put("no", "v"), within).await.unwrap_err() {
                Error::NotLeader { leader: Some(_) } if Instant::now() < end => {}
                error => return error,
            }
        }
    }

    /// Disconnects a manager from all others. The connections remain open, but transfer no data.
    pub fn disconnect(&self, id: u64) {
        self.net.disconnected.lock().unwrap().insert(id);
    }

    pub fn reconnect(&self, id: u64) {
        self.net.disconnected.lock().unwrap().remove(&id);
    }

    pub async fn kill_all(&mut self) {
        for id in self.ids() {
            self.kill(id).await;
        }
    }

    /// Kills all managers before it starts them again.
    pub async fn restart_all(&mut self) {
        self.kill_all().await;
        for id in self.ids() {
            self.restart(id).await;
        }
    }

    /// Sends commands of many writers to the leader, and prints their rate. Each has to succeed within the deadline.
    pub async fn measure_load(&self, deadline: Duration) {
        let (raft, managers) = (self.raft(self.leader().await), self.managers.len());
        for writers in [16, 256] {
            let (started, mut done) = (Instant::now(), 0);
            while started.elapsed() < SECOND {
                let all = (0..writers).map(|writer| raft.propose(put(&format!("k{writer}"), "value"), deadline));
                done += futures::future::join_all(all).await.into_iter().map(Result::unwrap).count();
            }
            let rate = done as f64 / started.elapsed().as_secs_f64();
            eprintln!("{managers} managers, {writers} writers: {rate:.0} commits/s");
        }
    }

    pub async fn stop(mut self) {
        self.kill_all().await;
    }
}
