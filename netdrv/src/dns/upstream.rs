//! Forwards DNS queries to upstream servers, from the node's own namespace.
//!
//! Every query uses a new socket, and so a new port, and a random id. An attacker who wants to forge an answer must
//! guess both. The deadline is below five seconds, after which clients repeat their query.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use skep_net_kernel::ns::Namespace;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

/// Deadline for a query to all servers together.
const DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for one server, if there are others after it.
const SERVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// The largest UDP answer in bytes.
const MAX_DATAGRAM: usize = 4096;

/// Forwards queries to upstream servers.
#[derive(Debug, Clone)]
pub(crate) struct Upstream {
    node: Namespace,
}

impl Upstream {
    /// Sends queries from the namespace `node`.
    pub(crate) fn new(node: Namespace) -> Self {
        Self { node }
    }

    /// Returns the first successful answer, or the last error answer of a server; `None`: no server answered in time.
    /// The answer has the id of `question`.
    pub(super) async fn ask(&self, question: &[u8], servers: &[SocketAddr], udp: bool) -> Option<Vec<u8>> {
        let until = Instant::now() + DEADLINE;
        let mut second_best = None;
        for (i, server) in servers.iter().enumerate() {
            let time_limit = if i + 1 == servers.len() { DEADLINE } else { SERVER_TIMEOUT };
            let asked = async {
                if udp { self.by_datagram(question, *server).await } else { self.by_stream(question, *server).await }
            };
            let Ok(Ok(Some((answer, code)))) = timeout_at(until, timeout(time_limit, asked)).await else { continue };
            if matches!(code, ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp) {
                second_best = Some(answer);
            } else {
                return Some(answer);
            }
        }
        second_best
    }

    async fn by_datagram(&self, question: &[u8], server: SocketAddr) -> Option<(Vec<u8>, ResponseCode)> {
        let any = if server.is_ipv4() {
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))
        } else {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))
        };
        let node = self.node.clone();
        let socket = tokio::task::spawn_blocking(move || node.udp_socket(any)).await.ok()?.ok()?;
        let socket = UdpSocket::from_std(socket).ok()?;
        socket.connect(server).await.ok()?;
        let sent = with_id(question, random_id());
        socket.send(&sent).await.ok()?;
        let mut buffer = vec![0; MAX_DATAGRAM];
        loop {
            let length = socket.recv(&mut buffer).await.ok()?;
            // Ignores packets that don't answer this query.
            if let Some(found) = matching(&sent, buffer.get(..length).unwrap_or_default()) {
                return Some((with_id(&found.0, id_of(question)), found.1));
            }
        }
    }

    async fn by_stream(&self, question: &[u8], server: SocketAddr) -> Option<(Vec<u8>, ResponseCode)> {
        let node = self.node.clone();
        // A helper thread only creates the socket. This task waits for the server.
        let v6 = server.is_ipv6();
        let socket = tokio::task::spawn_blocking(move || node.tcp_socket(v6)).await.ok()?.ok()?;
        let mut stream = TcpSocket::from_std_stream(socket).connect(server).await.ok()?;
        let sent = with_id(question, random_id());
        let mut framed = u16::try_from(sent.len()).ok()?.to_be_bytes().to_vec();
        framed.extend(&sent);
        stream.write_all(&framed).await.ok()?;
        let length = usize::from(stream.read_u16().await.ok()?);
        let mut answer = vec![0; length];
        stream.read_exact(&mut answer).await.ok()?;
        let (answer, code) = matching(&sent, &answer)?;
        Some((with_id(&answer, id_of(question)), code))
    }
}

/// The answer and its code, if it belongs to `question`.
fn matching(question: &[u8], answer: &[u8]) -> Option<(Vec<u8>, ResponseCode)> {
    if id_of(question) != id_of(answer) {
        return None;
    }
    let (asked, answered) = (Message::from_vec(question).ok()?, Message::from_vec(answer).ok()?);
    let same = asked.queries == answered.queries || answered.queries.is_empty();
    same.then(|| (answer.to_vec(), answered.metadata.response_code))
}

fn id_of(message: &[u8]) -> [u8; 2] {
    message.first_chunk().copied().unwrap_or_default()
}

fn with_id(message: &[u8], id: [u8; 2]) -> Vec<u8> {
    let mut message = message.to_vec();
    if let Some(first) = message.first_chunk_mut() {
        *first = id;
    }
    message
}

/// An unpredictable id: a hash with a random key.
fn random_id() -> [u8; 2] {
    let [a, b, ..] = RandomState::new().build_hasher().finish().to_ne_bytes();
    [a, b]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stdout)]
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hickory_proto::op::Query;
    use hickory_proto::rr::{Name, RecordType};
    use skep_net_kernel::link::{Bridge, Handle, IpNet, Neighbour};

    use super::*;

    /// A server that never answers.
    const NOWHERE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

    /// A namespace that drops packets to [`NOWHERE`].
    async fn black_hole() -> Namespace {
        let node = Namespace::create_unnamed().unwrap();
        let link = Handle::open(&node).unwrap();
        link.add_bridge(&Bridge { name: "hole", up: true, ..Bridge::default() }).await.unwrap();
        let device = link.index("hole").await.unwrap();
        link.add_address(device, IpNet::new_assert(Ipv4Addr::new(192, 0, 2, 1).into(), 24)).await.unwrap();
        let mac = skep_net_kernel::link::Mac::of(NOWHERE);
        link.replace_neighbour(&Neighbour { device, address: NOWHERE.into(), mac }).await.unwrap();
        node
    }

    /// Waiting for a silent server must not occupy helper threads.
    #[test]
    fn silent_servers_occupy_no_helper_threads() {
        if !rustix::process::geteuid().is_root() {
            println!("UNTESTED: upstream servers (needs root)");
            return;
        }
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).max_blocking_threads(4).enable_all().build().unwrap();
        let found = runtime.block_on(async {
            let upstream = Upstream::new(black_hole().await);
            let mut question = Message::query();
            question.add_query(Query::query(Name::from_ascii("example.org.").unwrap(), RecordType::A));
            let question = question.to_vec().unwrap();
            let mut asking = tokio::task::JoinSet::new();
            let begun = Arc::new(AtomicUsize::new(0));
            for _ in 0..32 {
                let (upstream, question, begun) = (upstream.clone(), question.clone(), begun.clone());
                let servers = [SocketAddr::from((NOWHERE, 53)); 2];
                asking.spawn(async move {
                    begun.fetch_add(1, Ordering::Relaxed);
                    upstream.ask(&question, &servers, false).await
                });
            }
            let all = timeout(Duration::from_secs(10), async {
                while begun.load(Ordering::Relaxed) < 32 {
                    tokio::task::yield_now().await;
                }
            });
            all.await.unwrap();
            let helper = timeout(Duration::from_secs(1), tokio::task::spawn_blocking(|| ())).await;
            let waiting = asking.try_join_next().is_none();
            asking.abort_all();
            (helper.is_ok(), waiting)
        });
        assert_eq!(found, (true, true), "(a helper thread was free, the server was silent)");
    }
}
