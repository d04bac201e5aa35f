//! Thousands of connections to the managers' port that send nothing.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, bail};
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, eventually};

use super::managers;

/// Keeps idle connections to the managers' port open. Reopens closed ones.
struct Idle {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Idle {
    /// Connects from the network namespace of a node. Connections of the node's tasks have the same source address.
    fn open(cluster: &Cluster, from: &str, count: usize) -> Result<Self> {
        let managers = cluster.lab.nodes().into_iter().map(|node| cluster.lab.address(&node));
        let managers: Vec<SocketAddr> =
            managers.map(|address| Ok(format!("{}:2377", address?).parse()?)).collect::<Result<_>>()?;
        let namespace = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", cluster.lab.init(from)?.pid)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let hold = || {
                let mut opened = 0;
                let mut held: Vec<Option<TcpStream>> = (0..count).map(|_| None).collect();
                while !told.load(Ordering::Relaxed) {
                    for (slot, manager) in held.iter_mut().zip(managers.iter().cycle()) {
                        let is_open = |stream: &TcpStream| {
                            stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
                        };
                        if !slot.as_ref().is_some_and(is_open) {
                            *slot = TcpStream::connect_timeout(manager, Duration::from_millis(100)).ok();
                            slot.iter().for_each(|stream| drop(stream.set_nonblocking(true)));
                            opened += usize::from(slot.is_some());
                        }
                    }
                    std::thread::sleep(Duration::from_millis(200));
                }
                opened
            };
            namespace.run(hold).unwrap_or_default()
        });
        Ok(Self { stop, thread })
    }

    /// Closes the connections. Returns how many were opened in total.
    fn close(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_default()
    }
}

#[test]
fn managers_recover_despite_thousands_of_idle_connections() -> Result<()> {
    let cluster = Cluster::up("idle", 3, 3)?;
    let idle = Idle::open(&cluster, "n3", 4000)?;
    for round in 0..3 {
        let leader = eventually("a leader", || cluster.leader("n1").or_else(|_| cluster.leader("n2")))?;
        cluster.lab.kill_daemon(&leader)?;
        let other = if leader == "n1" { "n2" } else { "n1" };
        let name = format!("s{round}");
        eventually("a change without the leader", || {
            cluster.skep(other, &["service", "create", "--detach", "--replicas", "0", "--name", &name, "whoami"])
        })?;
        cluster.lab.restart(&leader)?;
        eventually("three managers", || {
            let now = managers(&cluster, other)?;
            if now == ["n1", "n2", "n3"] { Ok(()) } else { bail!("{now:?}") }
        })?;
    }
    let opened = idle.close();
    assert!(opened >= 4000, "only {opened} connections");
    cluster.down()
}
