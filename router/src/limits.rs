//! The limits and timeouts of a router. No timeout limits the total time of a request that makes progress.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// The largest head of a request or response in bytes: enough for Kerberos tickets and large cookies.
pub(crate) const MAX_HEAD: u32 = 64 << 10;
/// The most headers of an HTTP/1 message. Space for them is reserved whenever a head is parsed.
pub(crate) const MAX_HEADERS: usize = 500;
/// Bodies up to this size are read first, so that their request can be sent again. Most forms and API calls are
/// smaller.
pub(crate) const MAX_KEPT: u64 = 16 << 10;
/// The largest buffer for one direction of a connection. It holds the largest head.
pub(crate) const MAX_BUFFER: usize = 128 << 10;
/// Concurrent requests on an HTTP/2 connection: the least that RFC 9113 recommends.
pub(crate) const MAX_STREAMS: u32 = 100;
/// How many more requests than it completes an HTTP/2 client may cancel. Each costs a connection to a task. A browser
/// cancels at most [`MAX_STREAMS`] when it leaves a page.
pub(crate) const MAX_CANCELLED: usize = 500;

/// The limits that depend on the machine, and the timeouts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Threads that serve connections.
    pub(crate) threads: usize,
    /// The most connections of clients.
    pub(crate) clients: usize,
    /// The most requests at a time. WebSockets count only as connections.
    pub(crate) requests: usize,
    /// With more connections than this, they release buffers as early as possible. That costs each request a little
    /// time.
    pub(crate) buffered: usize,
    /// For the TLS handshake, and for the head of a request.
    pub(crate) head: Duration,
    /// For a connection without requests: longer than the 60 s of common load balancers, so that they close first.
    pub(crate) idle: Duration,
    /// For a client that sends or receives nothing of a body.
    pub(crate) client_stall: Duration,
    /// For a task that sends or receives nothing: longer than usual long polls.
    pub(crate) task_stall: Duration,
    /// For a connection to a task, if another task can be tried. It permits one lost packet.
    pub(crate) connect: Duration,
}

impl Limits {
    pub(crate) fn new(cores: usize) -> Self {
        let threads = cores.clamp(1, 64);
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        // A client needs two descriptors. 50,000 need 0.5 to 2 GB of memory.
        let clients = (files.unwrap_or(usize::MAX).saturating_sub(64 + 8 * threads) / 2).min(50_000);
        let machine = rustix::system::sysinfo();
        let memory = machine.totalram as usize * machine.mem_unit as usize;
        Self {
            threads,
            clients,
            // A client that reads quickly and then stops can fill four buffers with each request.
            requests: clients.min(memory / (4 * MAX_BUFFER)),
            buffered: 512,
            head: Duration::from_secs(10),
            idle: Duration::from_secs(180),
            client_stall: Duration::from_secs(60),
            task_stall: Duration::from_secs(600),
            connect: Duration::from_millis(1200),
        }
    }
}
