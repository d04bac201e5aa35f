//! A client stops sending, and waits for a slow answer.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use skep_net_kernel::ns::Namespace;
use skep_net_plan::sysctl::FORWARD_IPV4;
use skep_net_testkit::{ANSWER_TIMEOUT, eventually};
use skep_netdrv::{HostPort, Protocol};

use crate::common::*;

const TIMEOUT: &str = "net/netfilter/nf_conntrack_tcp_timeout_close_wait";

/// Clients and servers of half-closed connections through a virtual address, the mesh and a host port.
async fn half_closed() -> Result<(Cluster, Vec<[TcpStream; 2]>)> {
    let mut c = Cluster::new(2, &[("t1", 0), ("t2", 1)]).await?;
    c.tasks[1].ready = false;
    c.host_ports = vec![HostPort { protocol: Protocol::Tcp, published: 9000, target: 80 }];
    c.apply().await?;
    c.servers.clear();
    let (inside, caller, outside) = (c.inside("t1")?, c.inside("t2")?, &c.topology.client.namespace);
    let listen = || async { Ok(inside.tcp_listener(([0, 0, 0, 0], 80).into())?) };
    let listener = eventually("the port is free", listen).await?;
    let mut connections = Vec::new();
    for (from, to) in [(&caller, (VIP, 80)), (outside, (c.address(1), PORT)), (outside, (c.address(0), 9000))] {
        let client = from.run(|| TcpStream::connect_timeout(&SocketAddr::from(to), ANSWER_TIMEOUT))??;
        client.shutdown(Shutdown::Write)?;
        connections.push([client, eventually("a client", || async { Ok(listener.accept()?.0) }).await?]);
    }
    Ok((c, connections))
}

fn answer(connections: Vec<[TcpStream; 2]>) -> Result<()> {
    for [mut client, mut server] in connections {
        server.write_all(b"late")?;
        client.set_read_timeout(Some(ANSWER_TIMEOUT))?;
        let read = client.read_exact(&mut [0; 4]);
        ensure!(read.is_ok(), "{client:?}: {read:?}");
    }
    Ok(())
}

/// The seconds until the kernel forgets each half-closed connection.
fn remaining(namespace: &Namespace) -> Result<Vec<u32>> {
    let table = namespace.run(|| std::fs::read_to_string("/proc/thread-self/net/nf_conntrack"))??;
    let entries = table.lines().filter_map(|line| line.split_once(" CLOSE_WAIT ")?.0.rsplit(' ').next());
    Ok(entries.map(str::parse).collect::<Result<_, _>>()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_namespace_remembers_half_closed_connections_unless_its_owner_objects() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let (mut c, connections) = half_closed().await?;
    let node = c.machines[0].node.namespace.clone();
    let balancers = [c.balancer(1, "id-app")?, c.balancer(1, "id-ing")?];
    let others = [c.inside("t1")?, c.inside("t2")?, node.clone(), c.machines[1].node.namespace.clone()];
    if std::path::Path::new("/proc/net/nf_conntrack").exists() {
        for namespace in balancers.iter().chain(&others) {
            eventually("a long timeout", || async {
                let seconds = remaining(namespace)?;
                ensure!(!seconds.is_empty() && seconds.iter().all(|left| *left > 1800), "{seconds:?}");
                Ok(())
            })
            .await?;
        }
    } else {
        println!("UNTESTED: the timeout of half-closed connections (the kernel does not list connections in /proc)");
    }
    answer(connections)?;

    // The same resync reads both sysctls, and a new driver writes all.
    node.set_sysctls(&[(TIMEOUT, "90"), (FORWARD_IPV4, "0")])?;
    eventually("a repair", || async {
        ensure!(node.sysctl(FORWARD_IPV4)? == "1");
        Ok(())
    })
    .await?;
    c.restart(0).await?;
    c.apply().await?;
    ensure!(node.sysctl(TIMEOUT)? == "90", "the administrator's value is lost");
    Ok(())
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long: make test-full"]
    async fn an_answer_arrives_75_seconds_after_a_half_close() -> anyhow::Result<()> {
        if !super::privileged() {
            return Ok(());
        }
        let (_cluster, connections) = super::half_closed().await?;
        // The silence is the subject of the test.
        tokio::time::sleep(std::time::Duration::from_secs(75)).await;
        super::answer(connections)
    }
}
