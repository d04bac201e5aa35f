//! DNS queries from the network namespaces of containers. A query is never repeated, so a test notices each lost one.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use skep_lab::Lab;
use skep_net_kernel::ns::Namespace;

use crate::{DEADLINE, eventually};

const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
/// The pause between two queries of one stream, which leaves CPU time for the cluster.
const INTERVAL: Duration = Duration::from_millis(5);

/// The network namespaces of a node's running containers whose names contain `name`.
pub fn namespaces(lab: &Lab, node: &str, name: &str) -> Result<Vec<Namespace>> {
    let ids = lab.skep_ok(node, &["ps", "--quiet", "--no-trunc", "--filter", &format!("name={name}")])?;
    let processes = lab.container_processes(node);
    let open = |id: &str| {
        let process = processes.iter().find(|process| process.container == id);
        let pid = process.with_context(|| format!("container {id} has no process"))?.pid;
        Ok(Namespace::open(Path::new(&format!("/proc/{pid}/ns/net")))?)
    };
    ids.lines().map(open).collect()
}

/// The sorted IPv4 addresses of a name. Empty if it has none or does not exist.
pub fn lookup(from: &Namespace, name: &str, tcp: bool) -> Result<Vec<String>> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{name}."))?, RecordType::A));
    let query = query.to_vec()?;
    let mut answer = vec![0; 4096];
    if tcp {
        let mut stream = from.tcp_connect(RESOLVER, DEADLINE)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes()[..], &query[..]].concat())?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        answer.resize(u16::from_be_bytes(length).into(), 0);
        stream.read_exact(&mut answer)?;
    } else {
        let socket = from.udp_socket((Ipv4Addr::UNSPECIFIED, 0).into())?;
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.connect(RESOLVER)?;
        socket.send(&query)?;
        let length = socket.recv(&mut answer)?;
        answer.truncate(length);
    }
    let mut found: Vec<_> = Message::from_vec(&answer)?.answers.iter().map(|record| record.data.to_string()).collect();
    found.sort();
    Ok(found)
}

/// Continuous queries in the background. Each must return an address.
#[derive(Default)]
pub struct Lookups {
    stop: Arc<AtomicBool>,
    /// The number of answers of each stream, and its thread, which ends at the first failure.
    streams: Vec<(Arc<AtomicUsize>, JoinHandle<Result<()>>)>,
}

impl Lookups {
    /// Queries over UDP and TCP for the name of a service, from each of its tasks.
    pub fn of_service(lab: &Lab, service: &str) -> Result<Self> {
        let mut lookups = Self::default();
        for node in lab.nodes() {
            for task in namespaces(lab, &node, service)? {
                lookups.add(&task, service, false);
                lookups.add(&task, service, true);
            }
        }
        ensure!(!lookups.streams.is_empty(), "service {service} has no containers");
        Ok(lookups)
    }

    /// Starts one more stream of queries.
    pub fn add(&mut self, from: &Namespace, name: &str, tcp: bool) {
        let answered = Arc::new(AtomicUsize::new(0));
        let (from, name, stop, count) = (from.clone(), name.to_owned(), self.stop.clone(), answered.clone());
        let thread = std::thread::spawn(move || -> Result<()> {
            while !stop.load(Ordering::Relaxed) {
                let found = lookup(&from, &name, tcp).with_context(|| format!("a query for {name} was lost"))?;
                ensure!(!found.is_empty(), "{name} had no address");
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(INTERVAL);
            }
            Ok(())
        });
        self.streams.push((answered, thread));
    }

    /// Waits until each stream has this many more answers, or has failed.
    pub fn more(&self, answers: usize) -> Result<()> {
        for (answered, thread) in &self.streams {
            let goal = answered.load(Ordering::Relaxed) + answers;
            eventually("answers of the resolver", || {
                ensure!(thread.is_finished() || answered.load(Ordering::Relaxed) >= goal, "too few");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Stops the queries. Fails if one of them has failed.
    pub fn stop(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.streams.drain(..).try_for_each(|(_, thread)| thread.join().ok().context("a thread panicked")?)
    }
}

impl Drop for Lookups {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
