//! Sends one HTTP request to a task, and reads the status. The task is not trusted, so nothing else is parsed.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use skep_common::labels::{HttpProbe, ProbeRequest};
use skep_lifecycle::Answer;
use skep_netdrv::Namespace;
use skep_proto::v1::HttpListeners;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;

use super::Agent;

/// Permits one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The connection preface of HTTP/2, with an empty SETTINGS frame (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The most bytes of a response that are read. Servers log an error if the client leaves before the end.
const MAX_RESPONSE: u64 = 1 << 20;
/// How long the rest of a response is read.
const REST_TIMEOUT: Duration = Duration::from_millis(100);

/// Where and how routers connect to a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpEndpoint {
    /// The address for the names of `skep.http`.
    pub address: SocketAddr,
    /// The ports of further names.
    pub other_ports: Vec<u16>,
    /// Whether the task serves HTTPS.
    pub has_tls: bool,
}

impl HttpEndpoint {
    /// Adds what a task or an endpoint has besides its first port.
    pub fn new(address: SocketAddr, listeners: Option<&HttpListeners>) -> Self {
        let other_ports =
            listeners.iter().flat_map(|listeners| &listeners.other_ports).filter_map(|port| (*port).try_into().ok());
        Self { address, other_ports: other_ports.collect(), has_tls: listeners.is_some_and(|listeners| listeners.tls) }
    }

    /// The address with each port.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let others = self.other_ports.iter().map(|port| SocketAddr::new(self.address.ip(), *port));
        [self.address].into_iter().chain(others).collect()
    }
}

/// Asks a task at each of its ports from a network namespace, and returns the answers by port, as in
/// [`skep_lifecycle::Answers`]. An answer is `None` if its port accepts no connection.
pub(super) async fn ask(
    agent: &dyn Agent,
    namespace: PathBuf,
    task: HttpEndpoint,
    probe: &HttpProbe,
    limit: Duration,
) -> Vec<(Option<u16>, Option<Answer>)> {
    // A task of an earlier version may lack a port.
    let requests: Vec<_> = probe
        .requests
        .iter()
        .filter(|request| request.port.is_none_or(|port| task.other_ports.contains(&port)))
        .collect();
    let answers =
        join_all(requests.iter().map(|request| ask_port(agent, &namespace, &task, request, probe.tls, limit))).await;
    requests.iter().map(|request| request.port).zip(answers).collect()
}

async fn ask_port(
    agent: &dyn Agent,
    namespace: &Path,
    task: &HttpEndpoint,
    ProbeRequest { port, host, path }: &ProbeRequest,
    clients_use_tls: bool,
    limit: Duration,
) -> Option<Answer> {
    let address = SocketAddr::new(task.address.ip(), port.unwrap_or(task.address.port()));
    let connect = async || {
        let namespace = namespace.to_owned();
        let open = move || Namespace::open(&namespace)?.tcp_connect(address, CONNECT_TIMEOUT);
        let stream = tokio::task::spawn_blocking(open).await.ok()?.ok()?;
        stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).ok()
    };
    // Without the scheme, an application would redirect to HTTPS before it does any work.
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: skep-probe\r\nAccept: */*\r\nX-Forwarded-Proto: {}\r\n\
         Connection: close\r\n\r\n",
        if clients_use_tls { "https" } else { "http" }
    );
    let send = async |stream: TcpStream, is_http2: bool| {
        let request = if is_http2 { HTTP2_PREFACE } else { request.as_bytes() };
        if !task.has_tls {
            return exchange(stream, request).await;
        }
        let connector = agent.tls_connector(is_http2).ok_or(io::ErrorKind::Unsupported)?;
        let name = ServerName::try_from(host.clone()).unwrap_or_else(|_| task.address.ip().into());
        exchange(connector.connect(name, stream).await?, request).await
    };
    match timeout(limit, send(connect().await?, false)).await {
        Ok(Ok(start)) => Some(answer(&start)),
        Err(_) => Some(Answer::Silence),
        // A server for gRPC may close the connection without a response. One for HTTP/1 would refuse the preface.
        Ok(Err(_)) => match timeout(limit, send(connect().await?, true)).await {
            Ok(Ok([0, _, _, 4, ..])) => Some(Answer::Good),
            _ => Some(Answer::Silence),
        },
    }
}

/// Returns the start of the response: a status line up to its code, or the header of a frame.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> io::Result<[u8; 12]> {
    let mut start = [0; 12];
    stream.write_all(request).await?;
    stream.flush().await?;
    stream.read_exact(&mut start[..9]).await?;
    if start.starts_with(b"HTTP/") {
        stream.read_exact(&mut start[9..]).await?;
        let _ = timeout(REST_TIMEOUT, tokio::io::copy(&mut stream.take(MAX_RESPONSE), &mut tokio::io::sink())).await;
    }
    Ok(start)
}

fn answer(start: &[u8; 12]) -> Answer {
    let code = str::from_utf8(&start[9..]).ok().and_then(|code| code.parse().ok());
    code.filter(|code| start.starts_with(b"HTTP/") && *code >= 500).map_or(Answer::Good, Answer::Error)
}

/// Where a process listens instead of at `wanted`. Reads files: not for async threads.
pub(super) fn other_listener(pid: i32, wanted: &[SocketAddr]) -> Option<SocketAddr> {
    misplaced(crate::network::listeners::of_process(pid), wanted)
}

/// A listener on a wanted port that has only another address, or else one on another port.
fn misplaced(listeners: Vec<SocketAddr>, wanted: &[SocketAddr]) -> Option<SocketAddr> {
    let has_wanted_port = |listener: &SocketAddr| wanted.iter().any(|wanted| wanted.port() == listener.port());
    let is_reachable = |listener: &&SocketAddr| listener.ip().is_unspecified() || wanted.contains(listener);
    let open_ports: Vec<u16> = listeners.iter().filter(is_reachable).map(SocketAddr::port).collect();
    let is_misplaced = |listener: &SocketAddr| match has_wanted_port(listener) {
        true => !open_ports.contains(&listener.port()),
        false => !listener.ip().is_loopback(),
    };
    // A server that also listens on loopback has chosen the other address on purpose, so that one explains more.
    let rank = |listener: &SocketAddr| (!has_wanted_port(listener), listener.ip().is_loopback(), listener.port());
    listeners.into_iter().filter(is_misplaced).min_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_another_address_or_port_is_found() {
        let wanted = [SocketAddr::from(([10, 0, 0, 5], 80))];
        for (listeners, expected) in [
            ("0.0.0.0:80 127.0.0.1:80", None),
            ("10.0.0.5:80 10.0.1.8:80", None),
            ("127.0.0.1:80 0.0.0.0:9000", Some("127.0.0.1:80")),
            ("127.0.0.1:80 10.0.1.8:80", Some("10.0.1.8:80")),
            ("127.0.0.11:25353 0.0.0.0:8080", Some("0.0.0.0:8080")),
        ] {
            let found = misplaced(listeners.split(' ').flat_map(str::parse).collect(), &wanted);
            assert_eq!(found.map(|found| found.to_string()).as_deref(), expected, "{listeners}");
        }
    }

    #[test]
    fn only_a_status_from_500_is_an_error() {
        for (start, expected) in [
            (b"HTTP/1.1 401", Answer::Good),
            (b"HTTP/1.0 502", Answer::Error(502)),
            (b"\0\0\x06\x04\0\0\0\0\x00500", Answer::Good),
        ] {
            assert_eq!(answer(start), expected);
        }
    }
}
