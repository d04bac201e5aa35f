//! A router, tasks and clients for tests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use skep_net_testkit::DEADLINE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::limits::Limits;
use crate::serve::HttpServer;
use crate::{HostPath, RouterConfig, Site};

pub(super) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
pub(super) const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

pub(super) struct Rig {
    pub(super) server: HttpServer,
    pub(super) http: SocketAddr,
    pub(super) https: SocketAddr,
}

/// Limits of which no timeout passes during a test. All idle connections release their buffers.
pub(super) fn limits() -> Limits {
    let never = Duration::from_secs(600);
    Limits { head: never, client_stall: never, connect: never, buffered: 0, ..Limits::new(1) }
}

impl Rig {
    pub(super) fn new(config: RouterConfig) -> Result<Self> {
        Self::with(limits(), config)
    }

    pub(super) fn with(limits: Limits, config: RouterConfig) -> Result<Self> {
        let mut server = HttpServer::start(limits)?;
        server.configure(config, &[]);
        let [http, https] = [false, true].map(|has_tls| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            let address = listener.local_addr()?;
            server.accept(listener, has_tls).map(|()| address)
        });
        Ok(Self { server, http: http?, https: https? })
    }

    pub(super) async fn send(&self, bytes: impl AsRef<[u8]>) -> Result<Wire> {
        Wire::open(1, self.http, bytes).await
    }

    pub(super) async fn ask(&self, request: impl AsRef<[u8]>) -> Result<String> {
        self.send(request).await?.message().await
    }
}

/// A service without TLS at `host/prefix`. The id of each task is its address.
pub(super) fn site(route: &str, tasks: &[SocketAddr]) -> Site {
    let (host, prefix) = route.split_at(route.find('/').unwrap_or(route.len()));
    let routes = vec![HostPath { host: host.into(), prefix: prefix.into() }];
    Site {
        routes,
        tasks: tasks.iter().map(|task| (task.to_string(), *task)).collect(),
        plain_http: true,
        ..Site::default()
    }
}

/// The services are named by their positions.
pub(super) fn config(sites: impl IntoIterator<Item = Site>) -> RouterConfig {
    let sites = sites.into_iter().enumerate().map(|(index, site)| (index.to_string(), site)).collect();
    RouterConfig { sites, ..RouterConfig::default() }
}

/// The head of a request for `host/path`.
pub(super) fn head(method: &str, address: &str, headers: &str) -> String {
    let (host, path) = address.split_once('/').unwrap_or((address, ""));
    format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n")
}

pub(super) fn get(address: &str, headers: &str) -> String {
    head("GET", address, headers)
}

/// Checks that `text` contains each part of `expected` between bars, or with `!` that it does not.
#[track_caller]
pub(super) fn has(text: &str, expected: &str) {
    for part in expected.split('|') {
        assert!(
            part.strip_prefix('!').map_or(text.contains(part), |part| !text.contains(part)),
            "{part:?} of {expected:?} in:\n{text}"
        );
    }
}

/// One end of a connection.
pub(super) struct Wire(pub(super) BufReader<TcpStream>);

impl Wire {
    /// Connects from the address 127.0.0.`from`, and sends `bytes`.
    pub(super) async fn open(from: u8, to: SocketAddr, bytes: impl AsRef<[u8]>) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, from], 0).into())?;
        let mut wire = Self(BufReader::new(socket.connect(to).await?));
        wire.send(bytes).await?;
        Ok(wire)
    }

    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> Result<()> {
        Ok(self.0.write_all(bytes.as_ref()).await?)
    }

    pub(super) async fn bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        timeout(DEADLINE, self.0.read_exact(&mut bytes)).await??;
        Ok(bytes)
    }

    /// Reads lines until they end with `end`.
    pub(super) async fn until(&mut self, end: &str) -> Result<String> {
        let mut text = String::new();
        while !text.ends_with(end) {
            ensure!(timeout(DEADLINE, self.0.read_line(&mut text)).await?? > 0, "closed after {text:?}");
        }
        Ok(text)
    }

    /// Reads a request or a response with its body.
    pub(super) async fn message(&mut self) -> Result<String> {
        let head = self.until("\r\n\r\n").await?;
        let body = match head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
            Some(length) => String::from_utf8(self.bytes(length.parse()?).await?)?,
            None if head.contains("chunked") => self.until("0\r\n\r\n").await?,
            None => String::new(),
        };
        Ok(head + &body)
    }

    /// Reads until the other end closes or resets the connection.
    pub(super) async fn rest(&mut self) -> Result<String> {
        let mut bytes = Vec::new();
        let _ = timeout(DEADLINE, self.0.read_to_end(&mut bytes)).await.context("the connection stays open")?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// A task whose connections the test serves.
pub(super) struct ManualTask {
    listener: TcpListener,
    pub(super) address: SocketAddr,
}

impl ManualTask {
    pub(super) async fn new() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        Ok(Self { address: listener.local_addr()?, listener })
    }

    pub(super) async fn accept(&self) -> Result<Wire> {
        Ok(Wire(BufReader::new(timeout(DEADLINE, self.listener.accept()).await??.0)))
    }

    /// Accepts a connection, reads the head of a request, and sends `response`.
    pub(super) async fn answer(&self, response: impl AsRef<[u8]>) -> Result<Wire> {
        loop {
            // The router checks with empty connections that a slow task can be reached.
            let mut wire = self.accept().await?;
            if wire.until("\r\n\r\n").await.is_ok() {
                return wire.send(response).await.map(|()| wire);
            }
        }
    }
}

/// Starts a task that answers each request with its own name and the request. Also returns the requests.
pub(super) async fn mirror(name: &'static str) -> Result<(SocketAddr, Arc<Mutex<Vec<String>>>)> {
    let (task, seen) = (ManualTask::new().await?, Arc::<Mutex<Vec<String>>>::default());
    let result = (task.address, seen.clone());
    tokio::spawn(async move {
        while let Ok(mut wire) = task.accept().await {
            let seen = seen.clone();
            tokio::spawn(async move {
                while let Ok(request) = wire.message().await {
                    let body = format!("{name}: {request}");
                    seen.lock().push(request);
                    let _ = wire.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())).await;
                }
            });
        }
    });
    Ok(result)
}
