//! Forwards DNS queries to upstream servers, from the node's own namespace.
//!
//! Every query uses a new socket, and so a new port, and a random id. An attacker who wants to forge an answer must
//! guess both. The deadline is below five seconds, after which clients repeat their query.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

/// Deadline for a query to all servers together.
const DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for one server, if there are others after it.
const SERVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// The largest UDP answer in bytes.
const MAX_DATAGRAM: usize = 4096;

/// Returns the first successful answer, or the last error answer of a server; `None`: no server answered in time.
/// The answer has the id of `question`.
pub(crate) async fn ask(question: &[u8], servers: &[SocketAddr], udp: bool) -> Option<Vec<u8>> {
    let until = Instant::now() + DEADLINE;
    let mut second_best = None;
    for (i, server) in servers.iter().enumerate() {
        let time_limit = if i + 1 == servers.len() { DEADLINE } else { SERVER_TIMEOUT };
        let asked =
            async { if udp { by_datagram(question, *server).await } else { by_stream(question, *server).await } };
        let Ok(Ok(Some((answer, code)))) = timeout_at(until, timeout(time_limit, asked)).await else { continue };
        if matches!(code, ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp) {
            second_best = Some(answer);
        } else {
            return Some(answer);
        }
    }
    second_best
}

async fn by_datagram(question: &[u8], server: SocketAddr) -> Option<(Vec<u8>, ResponseCode)> {
    let any = if server.is_ipv4() {
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))
    } else {
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))
    };
    let socket = UdpSocket::bind(any).await.ok()?;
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

async fn by_stream(question: &[u8], server: SocketAddr) -> Option<(Vec<u8>, ResponseCode)> {
    let mut stream = TcpStream::connect(server).await.ok()?;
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
