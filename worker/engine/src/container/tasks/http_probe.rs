//! Sends one HTTP request to a task, and reads the status. Only a response counts: a server that merely accepts a
//! connection or a protocol has shown nothing about the application behind it.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use http::header::{ACCEPT, CONTENT_TYPE, TE, USER_AGENT};
use http::{Method, Request, Response, StatusCode, request};
use skep_common::labels::{HttpProbe, ProbeRequest};
use skep_lifecycle::Answer;
use skep_netdrv::Namespace;
use skep_proto::v1::HttpListeners;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::either::Either;

use super::Agent;

/// Permits one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const PROBE_AGENT: &str = "skep-probe";
/// The most bytes of the headers of an HTTP/2 response. The task is not trusted.
const MAX_HEADERS: u32 = 256 << 10;
/// A method without side effects. A gRPC server that lacks it says so, which is a response too.
const GRPC_HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const GRPC: &str = "application/grpc";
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
        join_all(requests.iter().map(|request| ask_port(agent, &namespace, &task, request, probe, limit))).await;
    requests.iter().map(|request| request.port).zip(answers).collect()
}

async fn ask_port(
    agent: &dyn Agent,
    namespace: &Path,
    task: &HttpEndpoint,
    ProbeRequest { port, host, path }: &ProbeRequest,
    probe: &HttpProbe,
    limit: Duration,
) -> Option<Answer> {
    let address = SocketAddr::new(task.address.ip(), port.unwrap_or(task.address.port()));
    let connect = async || {
        let namespace = namespace.to_owned();
        let open = move || Namespace::open(&namespace)?.tcp_connect(address, CONNECT_TIMEOUT);
        let stream = tokio::task::spawn_blocking(open).await.ok()?.ok()?;
        stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).ok()
    };
    let handshake = async |stream: TcpStream, is_http2: bool| {
        let name = ServerName::try_from(host.clone()).unwrap_or_else(|_| task.address.ip().into());
        agent.tls_connector(is_http2)?.connect(name, stream).await.ok()
    };
    let secure = async |stream: TcpStream, is_http2: bool| match task.has_tls {
        true => handshake(stream, is_http2).await.map(Either::Right),
        false => Some(Either::Left(stream)),
    };
    let needs_tls = async || {
        let accepted = async { handshake(connect().await?, false).await };
        !task.has_tls && timeout(limit, accepted).await.is_ok_and(|stream| stream.is_some())
    };
    let get = Get { host, path, has_tls: task.has_tls, clients_use_tls: probe.tls };

    let stream = connect().await?;
    let page = async {
        let stream = secure(stream, probe.h2c).await?;
        if probe.h2c { get.with_http2(stream).await } else { get.with_http1(stream).await.ok() }
    };
    match timeout(limit, page).await {
        // nginx, Apache and Go answer so if a request lacks TLS.
        Ok(Some(Answer::Error(400))) if needs_tls().await => return Some(Answer::OnlyTls),
        Ok(Some(answer)) => return Some(answer),
        Err(_) => return Some(Answer::Silence),
        // A gRPC server may refuse HTTP/1, or reset a GET exactly as Go does if a handler panics.
        Ok(None) => {}
    }
    let stream = connect().await?;
    let answer = timeout(limit, async { get.call_grpc(secure(stream, true).await?).await }).await;
    Some(match answer {
        // In HTTP/2, other gRPC servers answer a GET with 415, and this one is no worse.
        Ok(Some(Answer::Good(_))) if !probe.h2c => Answer::OnlyGrpc,
        Ok(Some(answer)) => answer,
        Ok(None) if needs_tls().await => Answer::OnlyTls,
        Ok(None) | Err(_) => Answer::Silence,
    })
}

/// The request of a probe.
#[derive(Clone, Copy)]
struct Get<'a> {
    host: &'a str,
    path: &'a str,
    has_tls: bool,
    /// Without this in a header, an application would redirect to HTTPS before it does any work.
    clients_use_tls: bool,
}

impl Get<'_> {
    /// Fails if the server closes the connection, or replies in another protocol.
    async fn with_http1(self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<Answer> {
        let (Self { host, path, .. }, scheme) = (self, scheme(self.clients_use_tls));
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {PROBE_AGENT}\r\nAccept: */*\r\n\
             X-Forwarded-Proto: {scheme}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        // In two parts, because the reply of another protocol may be shorter than a status line.
        let (mut protocol, mut version_and_code) = ([0; b"HTTP/".len()], [0; b"1.1 200".len()]);
        stream.read_exact(&mut protocol).await?;
        if protocol != *b"HTTP/" {
            return Err(io::ErrorKind::InvalidData.into());
        }
        stream.read_exact(&mut version_and_code).await?;
        let [.., hundreds, tens, ones] = version_and_code;
        let status = StatusCode::from_bytes(&[hundreds, tens, ones]).map_err(io::Error::other)?;
        let _ = timeout(REST_TIMEOUT, tokio::io::copy(&mut stream.take(MAX_RESPONSE), &mut tokio::io::sink())).await;
        Ok(answer(status))
    }

    /// `None`: there was no response.
    async fn with_http2(self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<Answer> {
        let response = send_http2(stream, self.http2_request(self.path).header(ACCEPT, "*/*")).await?;
        Some(answer(response.status()))
    }

    /// Sends a call of gRPC instead. `None`: the response is not one of gRPC, or there was none.
    async fn call_grpc(self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<Answer> {
        let call = self.http2_request(GRPC_HEALTH_CHECK).method(Method::POST);
        let response = send_http2(stream, call.header(CONTENT_TYPE, GRPC).header(TE, "trailers")).await?;
        let is_grpc = response.headers().get(CONTENT_TYPE)?.as_bytes().starts_with(GRPC.as_bytes());
        is_grpc.then(|| answer(response.status()))
    }

    fn http2_request(self, path: &str) -> request::Builder {
        Request::builder()
            .uri(format!("{}://{}{path}", scheme(self.has_tls), self.host))
            .header(USER_AGENT, PROBE_AGENT)
            .header("x-forwarded-proto", scheme(self.clients_use_tls))
    }
}

/// Sends a request without a body, and waits for the headers of the response.
async fn send_http2(stream: impl AsyncRead + AsyncWrite + Unpin, request: request::Builder) -> Option<Response<()>> {
    let handshake = h2::client::Builder::new().max_header_list_size(MAX_HEADERS).handshake::<_, &[u8]>(stream);
    let (sender, connection) = handshake.await.ok()?;
    let exchange = async move {
        let (response, _) = sender.ready().await.ok()?.send_request(request.body(()).ok()?, true).ok()?;
        Some(response.await.ok()?.map(drop))
    };
    // The connection ends when the sender and the body of the response are dropped.
    tokio::join!(exchange, connection).0
}

fn scheme(has_tls: bool) -> &'static str {
    if has_tls { "https" } else { "http" }
}

fn answer(status: StatusCode) -> Answer {
    Answer::of_status(status.as_u16())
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
    #![allow(clippy::unwrap_used)]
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

    const GET: Get<'_> = Get { host: "shop.test", path: "/", has_tls: false, clients_use_tls: true };

    #[tokio::test]
    async fn only_a_status_line_is_an_answer_in_http1() {
        let replies: [(&[u8], _); 5] = [
            (b"HTTP/1.1 401 Unauthorized", Some(Answer::Good(401))),
            (b"HTTP/1.0 502", Some(Answer::Error(502))),
            (b"\0\0\0\x04\0\0\0\0\0", None),
            (b"-ERR unknown command", None),
            (b"", None),
        ];
        for (reply, expected) in replies {
            let stream = tokio::io::join(reply, tokio::io::sink());
            assert_eq!(GET.with_http1(stream).await.ok(), expected, "{}", reply.escape_ascii());
        }
    }

    /// A status and a content type. `None`: the server resets the stream.
    type Reply = Option<(u16, &'static str)>;

    async fn serve_http2(stream: tokio::io::DuplexStream, reply: Reply) {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut responder))) = connection.accept().await {
            match reply {
                Some((status, content_type)) => {
                    let response = Response::builder().status(status).header(CONTENT_TYPE, content_type);
                    responder.send_response(response.body(()).unwrap(), true).unwrap();
                }
                None => responder.send_reset(h2::Reason::INTERNAL_ERROR),
            }
        }
    }

    #[tokio::test]
    async fn an_http2_server_has_to_answer_the_request() {
        let page = |status| Some((status, "text/html"));
        for (reply, expected) in
            [(page(200), Some(Answer::Good(200))), (page(500), Some(Answer::Error(500))), (None, None)]
        {
            let (client, server) = tokio::io::duplex(1 << 16);
            assert_eq!(tokio::join!(GET.with_http2(client), serve_http2(server, reply)).0, expected, "{reply:?}");
        }
    }

    #[tokio::test]
    async fn only_a_grpc_server_passes_without_a_page() {
        for (reply, expected) in
            [(Some((200, GRPC)), Some(Answer::Good(200))), (Some((404, "text/html")), None), (None, None)]
        {
            let (client, server) = tokio::io::duplex(1 << 16);
            assert_eq!(tokio::join!(GET.call_grpc(client), serve_http2(server, reply)).0, expected, "{reply:?}");
        }
    }
}
