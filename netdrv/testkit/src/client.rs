//! Clients of the test servers. They run in a given namespace.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_net_kernel::ns::Namespace;

use crate::{Answer, Node, sctp};

/// Maximum length of an answer in bytes.
const MAX_ANSWER: u64 = 64 * 1024;

/// Sends an HTTP request on a new connection. `timeout` applies to the connection, the request and each read.
pub async fn http_get(from: &Namespace, to: SocketAddr, timeout: Duration) -> Result<Answer> {
    let from = from.clone();
    let connect = move || Ok(from.tcp_connect(to, timeout)?);
    get(connect, to, timeout).await
}

/// Sends a request over SCTP.
pub async fn sctp_get(from: &Namespace, to: SocketAddr, timeout: Duration) -> Result<Answer> {
    let from = from.clone();
    let connect = move || from.run(|| sctp::connect(to, timeout))?;
    get(connect, to, timeout).await
}

async fn get(
    connect: impl FnOnce() -> Result<TcpStream> + Send + 'static,
    to: SocketAddr,
    timeout: Duration,
) -> Result<Answer> {
    let ask = move || -> Result<Answer> {
        let mut stream = connect()?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        // A single write, because SCTP sends each write as a message.
        stream.write_all(format!("GET / HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n").as_bytes())?;
        let mut text = String::new();
        stream.take(MAX_ANSWER).read_to_string(&mut text)?;
        let (head, body) = text.split_once("\r\n\r\n").context("the answer has no complete HTTP header")?;
        ensure!(head.starts_with("HTTP/1.1 200 "), "answered {:?}", head.lines().next());
        body.parse()
    };
    tokio::task::spawn_blocking(ask).await?.with_context(|| format!("HTTP request to {to}"))
}

/// Sends a datagram from a new port and waits for the answer. Ignores answers from other addresses than `to`.
pub async fn udp_ask(from: &Namespace, to: SocketAddr, timeout: Duration) -> Result<Answer> {
    let from = from.clone();
    let ask = move || -> Result<Answer> {
        let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
        let socket = from.udp_socket(SocketAddr::new(any, 0))?;
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.connect(to)?;
        socket.send(b"who")?;
        let mut buffer = [0; 1024];
        let length = socket.recv(&mut buffer)?;
        std::str::from_utf8(buffer.get(..length).unwrap_or_default())?.parse()
    };
    tokio::task::spawn_blocking(ask).await?.with_context(|| format!("datagram to {to}"))
}

/// Sends `count` HTTP requests, one after the other, and returns the distinct answers. Fails if one request fails.
pub async fn answers(from: &Node, to: SocketAddr, count: usize) -> Result<BTreeSet<Answer>> {
    let mut seen = BTreeSet::new();
    for number in 1..=count {
        let answer = http_get(&from.namespace, to, crate::ANSWER_TIMEOUT).await;
        seen.insert(answer.with_context(|| format!("request {number} from {}", from.name))?);
    }
    Ok(seen)
}
