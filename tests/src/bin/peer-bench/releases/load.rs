//! The clients of one name. They send requests at a fixed rate, also while earlier ones have no answer.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde::Serialize;

/// Requests per second.
pub(super) const RATE: u32 = 50;
/// After this time without an answer, a request has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// A host name at a proxy. Use it in the network namespace of the clients.
pub(super) struct Site {
    pub(super) proxy: SocketAddr,
    pub(super) host: String,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Requests {
    pub(super) sent: u32,
    /// Their number by method and cause.
    pub(super) failed: BTreeMap<String, u32>,
}

impl Site {
    /// Returns the body of the page. Each status but 200 is an error.
    pub(super) fn request(&self, method: &str) -> Result<String> {
        let mut stream = TcpStream::connect_timeout(&self.proxy, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let (host, body) = (&self.host, if method == "POST" { "a=1" } else { "" });
        let head = format!("{method} /page HTTP/1.1\r\nHost: {host}\r\nConnection: close");
        stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).context("no complete answer")?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        let status = head.split(' ').nth(1).unwrap_or_default();
        ensure!(status == "200", "status {status}");
        Ok(body.to_owned())
    }

    /// Sends requests while `work` runs, and waits for their answers. Every tenth is a POST.
    pub(super) fn visit_during<T>(&self, work: impl FnOnce() -> T) -> (T, Requests) {
        let (requests, done) = (Mutex::new(Requests::default()), AtomicBool::new(false));
        let visit = |number: u32| {
            let method = if number.is_multiple_of(10) { "POST" } else { "GET" };
            let answer = self.request(method);
            let mut requests = requests.lock();
            requests.sent += 1;
            if let Err(error) = answer {
                *requests.failed.entry(format!("{method}: {error:#}")).or_default() += 1;
            }
        };
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                let (begun, visit) = (Instant::now(), &visit);
                for number in (1..).take_while(|_| !done.load(Ordering::Relaxed)) {
                    scope.spawn(move || visit(number));
                    thread::sleep((Duration::from_secs(number.into()) / RATE).saturating_sub(begun.elapsed()));
                }
            });
            let result = work();
            done.store(true, Ordering::Relaxed);
            result
        });
        (result, requests.into_inner())
    }
}
