//! TCP connections between the tasks of two nodes. The test has both ends, in the tasks' network namespaces.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use skep_net_kernel::ns::Namespace;
use skep_tests::lookups::namespaces;
use skep_tests::{Cluster, DEADLINE, REQUEST_TIMEOUT, eventually};

use super::task_address;

/// Needs packets of the full size, and fits into the buffer of a socket.
const MESSAGE_BYTES: usize = 4000;
/// The pause between two echoes, which leaves CPU time for the cluster.
const INTERVAL: Duration = Duration::from_millis(20);
/// After this many echoes, a connection counts as working again.
const ECHOES: usize = 10;

/// The network namespace of a node's task of a service.
pub(super) fn task_network(cluster: &Cluster, node: &str, service: &str) -> Result<Namespace> {
    namespaces(&cluster.lab, node, service)?.pop().with_context(|| format!("no task of {service} runs on {node}"))
}

/// Both ends of a new connection between the tasks `open` of two nodes, the client's first.
pub(super) fn connect(cluster: &Cluster, [from, to]: [&str; 2]) -> Result<[TcpStream; 2]> {
    let listener = task_network(cluster, to, "open")?.tcp_listener((task_address(cluster, to, "open")?, 0).into())?;
    let (network, address) = (task_network(cluster, from, "open")?, listener.local_addr()?);
    let client =
        eventually(
            &format!("a connection from {from} to {to}"),
            || Ok(network.tcp_connect(address, REQUEST_TIMEOUT)?),
        )?;
    let (server, _) = eventually("the other end", || Ok(listener.accept()?))?;
    for end in [&client, &server] {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(DEADLINE))?;
        end.set_write_timeout(Some(DEADLINE))?;
    }
    Ok([client, server])
}

/// Connections that carry echoes in the background until they are dropped. None is ever opened again.
pub(super) struct Connections {
    all: Vec<Connection>,
    stop: Arc<AtomicBool>,
}

struct Connection {
    name: String,
    progress: Arc<Mutex<Progress>>,
    thread: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Progress {
    echoes: usize,
    /// The longest echo. It includes TCP's backoff, so it can be up to twice as long as an outage.
    longest: Duration,
    error: Option<String>,
}

impl Connections {
    pub(super) fn open(cluster: &Cluster, pairs: &[[&str; 2]]) -> Result<Self> {
        let mut this = Self { all: Vec::new(), stop: Arc::default() };
        for pair in pairs {
            let (ends, progress) = (connect(cluster, *pair)?, Arc::<Mutex<Progress>>::default());
            let (stop, reported) = (Arc::clone(&this.stop), Arc::clone(&progress));
            let thread = std::thread::spawn(move || {
                let error = echo(&ends, &stop, &reported).err();
                reported.lock().error = error.map(|error| error.to_string());
            });
            this.all.push(Connection { name: pair.join(" to "), progress, thread });
        }
        Ok(this)
    }

    /// Waits until all carry data again, and prints their longest pauses since the last call.
    pub(super) fn resume(&self, cause: &str) -> Result<()> {
        let goals: Vec<usize> = self.all.iter().map(|connection| connection.progress.lock().echoes + ECHOES).collect();
        for (Connection { name, progress, thread }, goal) in self.all.iter().zip(goals) {
            eventually(&format!("data from {name} after {cause}"), || {
                ensure!(thread.is_finished() || progress.lock().echoes >= goal, "the connection hangs");
                Ok(())
            })?;
            let mut progress = progress.lock();
            ensure!(!thread.is_finished(), "the connection from {name} broke after {cause}: {:?}", progress.error);
            println!("{cause}: the connection from {name} paused for {:.2?}", std::mem::take(&mut progress.longest));
        }
        Ok(())
    }
}

impl Drop for Connections {
    /// Does not wait for the threads: one whose path is broken ends only with its timeout.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn echo([client, server]: &[TcpStream; 2], stop: &AtomicBool, progress: &Mutex<Progress>) -> std::io::Result<()> {
    let mut message = [0; MESSAGE_BYTES];
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        for (mut sender, mut receiver) in [(client, server), (server, client)] {
            sender.write_all(&message)?;
            receiver.read_exact(&mut message)?;
        }
        let mut progress = progress.lock();
        progress.echoes += 1;
        progress.longest = progress.longest.max(begun.elapsed());
        drop(progress);
        std::thread::sleep(INTERVAL);
    }
    Ok(())
}
