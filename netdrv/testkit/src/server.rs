//! Servers that answer with their name and the client's address.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use skep_net_kernel::ns::Namespace;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::{JoinHandle, JoinSet};

use crate::sctp;

/// Maximum length of a request in bytes.
const MAX_REQUEST: usize = 4096;
/// Maximum duration of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests.
const MAX_REQUESTS: usize = 256;

/// The answer of a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Answer {
    /// Name of the server.
    pub server: String,
    /// Source address of the request, as the server sees it.
    pub client: IpAddr,
}

impl Answer {
    /// The answer of `server` to a request from `client`.
    pub fn new(server: impl Into<String>, client: impl Into<IpAddr>) -> Self {
        Self { server: server.into(), client: client.into() }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.server, self.client)
    }
}

impl FromStr for Answer {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (server, client) =
            text.trim().split_once(' ').ok_or_else(|| anyhow!("not an answer of a test server: {text:?}"))?;
        Ok(Self::new(server, client.parse::<IpAddr>().with_context(|| format!("not an address: {client:?}"))?))
    }
}

/// A running server. Dropping it stops the server.
#[derive(Debug)]
pub struct Server {
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    /// Serves HTTP on all addresses of `namespace`.
    pub fn http(namespace: &Namespace, port: u16, name: &str) -> Result<Self> {
        let listener = on_all_addresses(|any| namespace.tcp_listener(SocketAddr::new(any, port)))?;
        let listener = TcpListener::from_std(listener)?;
        let name = name.to_owned();
        Ok(Self { task: tokio::spawn(async move { serve_http(listener, &name).await }) })
    }

    /// Serves HTTP over SCTP on all addresses of `namespace`.
    pub fn sctp(namespace: &Namespace, port: u16, name: &str) -> Result<Self> {
        let listener = on_all_addresses(|any| namespace.run(|| sctp::listen(SocketAddr::new(any, port)))?)?;
        let listener = TcpListener::from_std(listener)?;
        let name = name.to_owned();
        Ok(Self { task: tokio::spawn(async move { serve_http(listener, &name).await }) })
    }

    /// Serves UDP on all addresses of `namespace`. Like in most programs, the socket is not bound to an address, so the
    /// kernel selects the source address of answers.
    pub fn udp(namespace: &Namespace, port: u16, name: &str) -> Result<Self> {
        let socket = on_all_addresses(|any| namespace.udp_socket(SocketAddr::new(any, port)))?;
        let socket = UdpSocket::from_std(socket)?;
        let name = name.to_owned();
        Ok(Self { task: tokio::spawn(async move { serve_udp(&socket, &name).await }) })
    }
}

/// Opens a socket for IPv6 and IPv4, or for IPv4 only if the kernel has no IPv6.
fn on_all_addresses<T, E>(open: impl Fn(IpAddr) -> Result<T, E>) -> Result<T, E> {
    open(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| open(Ipv4Addr::UNSPECIFIED.into()))
}

async fn serve_http(listener: TcpListener, name: &str) {
    // Dropping the server drops this set, which cancels the requests.
    let mut requests = JoinSet::new();
    loop {
        while requests.len() >= MAX_REQUESTS {
            requests.join_next().await;
        }
        let Ok((stream, peer)) = listener.accept().await else {
            return;
        };
        let answer = Answer::new(name, peer.ip().to_canonical());
        requests.spawn(tokio::time::timeout(REQUEST_TIMEOUT, answer_http(stream, answer)));
        while requests.try_join_next().is_some() {}
    }
}

async fn answer_http(mut stream: TcpStream, answer: Answer) -> Result<()> {
    let mut request = Vec::new();
    let mut chunk = [0; 512];
    while !request.windows(4).any(|window| window == b"\r\n\r\n") && request.len() < MAX_REQUEST {
        match stream.read(&mut chunk).await? {
            0 => break,
            n => request.extend_from_slice(chunk.get(..n).unwrap_or_default()),
        }
    }
    let body = answer.to_string();
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).await?;
    stream.shutdown().await?;
    Ok(())
}

async fn serve_udp(socket: &UdpSocket, name: &str) {
    let mut buffer = [0; MAX_REQUEST];
    loop {
        // An error is caused by an ICMP message for an earlier datagram, and is ignored.
        if let Ok((_, peer)) = socket.recv_from(&mut buffer).await {
            let _ = socket.send_to(Answer::new(name, peer.ip().to_canonical()).to_string().as_bytes(), peer).await;
        }
    }
}
