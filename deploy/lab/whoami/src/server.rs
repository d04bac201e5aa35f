//! The HTTP server: one thread per connection, at most [`CONNECTIONS_MAX`], and a graceful shutdown.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::io::{self, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use crate::host::Identity;
use crate::http::{self, HttpRequest};
use crate::udp::{self, canonical};

const CONNECTIONS_MAX: usize = 1024;
/// Maximum time between two requests on a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for writing a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long running requests may continue after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for connecting to an own listener, to wake its thread.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);
const STREAM_INTERVAL: Duration = Duration::from_millis(100);
const MAX_DELAY_MS: u64 = 600_000;
const STACK_BYTES: usize = 128 << 10;
/// Maximum attempts to find a port that is free for both TCP and UDP.
const BIND_ATTEMPTS: usize = 20;

pub(crate) struct Config {
    /// `None`: all addresses, IPv4 and IPv6.
    pub(crate) address: Option<IpAddr>,
    /// 0: any free port.
    pub(crate) port: u16,
    pub(crate) identity: Identity,
}

/// Serves until a byte arrives on `signals`.
pub(crate) fn serve(config: Config, mut signals: UnixStream) -> io::Result<ExitCode> {
    let sockets = bind(config.address, config.port)?;
    let identity = Arc::new(config.identity);
    let shared = Arc::new(Shared::default());
    let mut listening = Vec::new();
    for Sockets { tcp, udp } in sockets {
        let local = tcp.local_addr()?;
        writeln!(io::stdout(), "listening on {local} (tcp, udp), name {}", identity.name)?;
        listening.push(local);
        let (of_tcp, of_udp) = (Arc::clone(&identity), Arc::clone(&identity));
        let listener_guard = ListenerGuard::new(&shared);
        spawn("accept", move || {
            accept(&tcp, &listener_guard.0, &of_tcp);
            // Close the listener before `listener_guard` reports that it has ended.
            drop(tcp);
        })?;
        // Runs until the process exits. UDP clients must expect lost datagrams anyway.
        spawn("udp", move || {
            if let Err(error) = udp::echo(&udp, &of_udp) {
                let _ = writeln!(io::stderr(), "whoami: udp: {error}");
            }
        })?;
    }
    // If the signal stream fails, also stop: the server could not be stopped any more.
    let _ = signals.read(&mut [0]);
    shared.stop(&listening);
    let left = shared.drain(SHUTDOWN_TIMEOUT);
    let _ = writeln!(io::stdout(), "stopped, {left} connections cut off");
    Ok(ExitCode::SUCCESS)
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<thread::JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(body)
}

struct Sockets {
    tcp: TcpListener,
    udp: UdpSocket,
}

fn bind_pair(address: IpAddr, port: u16) -> io::Result<Sockets> {
    let mut last = None;
    for _ in 0..BIND_ATTEMPTS {
        let tcp = TcpListener::bind((address, port))?;
        match UdpSocket::bind((address, tcp.local_addr()?.port())) {
            Ok(udp) => return Ok(Sockets { tcp, udp }),
            Err(error) if port != 0 => return Err(error),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::ErrorKind::AddrInUse.into()))
}

/// Opens one dual-stack socket if the kernel supports it, else one per address family.
fn bind(address: Option<IpAddr>, port: u16) -> io::Result<Vec<Sockets>> {
    if let Some(address) = address {
        return Ok(vec![bind_pair(address, port)?]);
    }
    let mut sockets: Vec<Sockets> = bind_pair(Ipv6Addr::UNSPECIFIED.into(), port).into_iter().collect();
    let port = match sockets.first() {
        Some(first) => first.tcp.local_addr()?.port(),
        None => port,
    };
    match bind_pair(Ipv4Addr::UNSPECIFIED.into(), port) {
        Ok(v4) => sockets.push(v4),
        // The first socket is dual-stack.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && !sockets.is_empty() => {}
        Err(error) => return Err(error),
    }
    Ok(sockets)
}

/// State that the threads share.
#[derive(Default)]
struct Shared {
    state: Mutex<ServerState>,
    changed: Condvar,
}

#[derive(Default)]
struct ServerState {
    stopping: bool,
    /// Local addresses of connections that this process opened to wake its listeners. They are last in the accept
    /// queue, so all earlier connections are still served.
    wakes: HashSet<SocketAddr>,
    /// Whether waking a listener has failed. It then stops at the next connection.
    wake_failed: bool,
    listeners: usize,
    next: u64,
    connections: HashMap<u64, Connection>,
}

struct Connection {
    stream: TcpStream,
    /// Whether a request is running or expected; false between two requests. A new connection is busy, because its
    /// client has sent a request or will do so immediately. A shutdown must answer this request.
    busy: bool,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, ServerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stopping(&self) -> bool {
        self.state().stopping
    }

    fn stop(&self, listening: &[SocketAddr]) {
        let mut state = self.state();
        state.stopping = true;
        for connection in state.connections.values().filter(|connection| !connection.busy) {
            let _ = connection.stream.shutdown(Shutdown::Both);
        }
        for local in listening {
            let target = SocketAddr::new(crate::loopback_if_unspecified(local.ip()), local.port());
            // The lock is held, so a listener sees the address in `wakes` before it checks the connection.
            let wake = TcpStream::connect_timeout(&target, WAKE_TIMEOUT).and_then(|stream| stream.local_addr());
            match wake {
                Ok(wake) => drop(state.wakes.insert(canonical(wake))),
                Err(_) => state.wake_failed = true,
            }
        }
        self.changed.notify_all();
    }

    /// Whether a listener must stop, after it has accepted a connection from `peer`.
    fn must_stop(&self, peer: SocketAddr) -> bool {
        let state = self.state();
        state.wake_failed || state.wakes.contains(&canonical(peer))
    }

    /// Waits until all listeners and connections are closed. Returns the number of connections that are open after
    /// `limit`.
    fn drain(&self, limit: Duration) -> usize {
        let is_busy = |state: &mut ServerState| state.listeners > 0 || !state.connections.is_empty();
        let waited = self.changed.wait_timeout_while(self.state(), limit, is_busy);
        waited.unwrap_or_else(PoisonError::into_inner).0.connections.len()
    }

    /// Registers a connection; `None` if there are too many.
    fn register(self: &Arc<Self>, stream: &TcpStream) -> Option<ConnectionGuard> {
        let stream = stream.try_clone().ok()?;
        let mut state = self.state();
        if state.connections.len() >= CONNECTIONS_MAX {
            return None;
        }
        state.next += 1;
        let id = state.next;
        state.connections.insert(id, Connection { stream, busy: true });
        Some(ConnectionGuard { shared: Arc::clone(self), id })
    }

    /// Sleeps until the time has passed or the server stops.
    fn pause(&self, time: Duration) {
        let state = self.state();
        let _ = self.changed.wait_timeout_while(state, time, |state| !state.stopping);
    }
}

/// Counts a running listener until it is dropped.
struct ListenerGuard(Arc<Shared>);

impl ListenerGuard {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.state().listeners += 1;
        Self(Arc::clone(shared))
    }
}

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        self.0.state().listeners -= 1;
        self.0.changed.notify_all();
    }
}

/// The registration of a connection. Dropping it unregisters the connection, even if its thread panics.
struct ConnectionGuard {
    shared: Arc<Shared>,
    id: u64,
}

impl ConnectionGuard {
    /// Marks the connection as busy or idle. Returns false if the server is stopping and no new request may start.
    fn set_busy(&self, busy: bool) -> bool {
        let mut state = self.shared.state();
        let stopping = state.stopping;
        if let Some(connection) = state.connections.get_mut(&self.id) {
            connection.busy = busy;
        }
        !stopping
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.shared.state().connections.remove(&self.id);
        self.shared.changed.notify_all();
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>, identity: &Arc<Identity>) {
    loop {
        let (stream, peer) = match listener.accept() {
            Ok(accepted) => accepted,
            // Probably too many open files. Retry when a connection has closed.
            Err(_) => {
                shared.pause(STREAM_INTERVAL);
                if shared.stopping() {
                    return;
                }
                continue;
            }
        };
        if shared.must_stop(peer) {
            return;
        }
        let Some(guard) = shared.register(&stream) else {
            let _ = stream.set_write_timeout(Some(WRITE_TIMEOUT));
            let _ = http::write_response(&mut &stream, 503, "too many connections\n", false, false);
            continue;
        };
        let identity = Arc::clone(identity);
        let started = spawn("connection", move || {
            // Ignored: the client has disconnected or timed out.
            let _ = serve_connection(&stream, &guard, &identity);
        });
        if started.is_err() {
            shared.pause(STREAM_INTERVAL);
        }
    }
}

/// Serves requests until the client or the server closes the connection.
fn serve_connection(stream: &TcpStream, guard: &ConnectionGuard, identity: &Identity) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let peer = canonical(stream.peer_addr()?);
    let mut reader = BufReader::new(stream);
    loop {
        // Blocks while the connection is idle. A shutdown interrupts it.
        if io::BufRead::fill_buf(&mut reader)?.is_empty() {
            return Ok(());
        }
        let open = guard.set_busy(true);
        let request = match http::read_request(&mut reader)? {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(()),
            Err(http::Refusal(status)) => {
                return http::write_response(&mut &*stream, status, "request refused\n", false, false);
            }
        };
        let keep_alive = answer(&mut &*stream, &request, peer, identity, &guard.shared)?;
        if !guard.set_busy(false) || !open || !keep_alive {
            return Ok(());
        }
    }
}

/// Handles one request. Returns whether the connection stays open.
fn answer(
    stream: &mut impl Write,
    request: &HttpRequest,
    peer: SocketAddr,
    identity: &Identity,
    shared: &Shared,
) -> io::Result<bool> {
    let mut status = 200;
    let body = match request.path() {
        // A bad release.
        _ if std::env::var_os("WHOAMI_FAILS").is_some() => {
            status = 500;
            "WHOAMI_FAILS is set\n".to_owned()
        }
        "/visits" => format!("{}\n", count_visit()?),
        "/" => describe(request, peer, identity),
        "/health" => "ok\n".to_owned(),
        "/stream" if request.method != "HEAD" => {
            return stream_lines(stream, identity, shared).map(|()| false);
        }
        "/slow" => match request.query("ms").unwrap_or("1000").parse::<u64>() {
            Ok(millis) if millis <= MAX_DELAY_MS => {
                // Not `pause`: after SIGTERM, running requests must still finish normally.
                thread::sleep(Duration::from_millis(millis));
                describe(request, peer, identity)
            }
            _ => {
                status = 400;
                format!("ms must be a number up to {MAX_DELAY_MS}\n")
            }
        },
        _ => {
            status = 404;
            "try /, /health, /stream or /slow?ms=N\n".to_owned()
        }
    };
    let keep_alive = request.keep_alive() && !shared.stopping();
    http::write_response(stream, status, &body, request.method == "HEAD", keep_alive)?;
    Ok(keep_alive)
}

/// Adds a byte to a file on disk, and returns its length.
fn count_visit() -> io::Result<u64> {
    let mut file = std::fs::File::options().create(true).append(true).open("/data/visits")?;
    file.write_all(b".").and_then(|()| file.sync_all())?;
    Ok(file.metadata()?.len())
}

fn describe(request: &HttpRequest, peer: SocketAddr, identity: &Identity) -> String {
    let mut body = format!("Name: {}\nHostname: {}\n", identity.name, identity.hostname);
    for address in identity.addresses().iter() {
        let _ = writeln!(body, "IP: {address}");
    }
    let _ = writeln!(body, "RemoteAddr: {peer}");
    let _ = writeln!(body, "{} {} {}", request.method, request.target, request.version);
    for (name, value) in &request.headers {
        let _ = writeln!(body, "{name}: {value}");
    }
    body
}

/// Sends a numbered line every 100 ms until the client disconnects or the server stops.
fn stream_lines(stream: &mut impl Write, identity: &Identity, shared: &Shared) -> io::Result<()> {
    http::start_stream(stream)?;
    let mut line = 0_u64;
    while !shared.stopping() {
        line += 1;
        http::write_chunk(stream, &format!("{line} {}\n", identity.hostname))?;
        shared.pause(STREAM_INTERVAL);
    }
    http::write_chunk(stream, "")
}
