//! The connections and packets of tasks on a node that is declared down.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually};

use crate::routes::skep;

fn namespace(pid: i32) -> Result<Namespace> {
    Ok(Namespace::open(format!("/proc/{pid}/ns/net").as_ref())?)
}

/// The namespace of a node's only container, and its addresses on the network `inner`.
fn container(cluster: &Cluster, node: &str) -> Result<(Namespace, Vec<IpAddr>)> {
    let id = skep(cluster, node, "ps --quiet")?;
    let address = |field| {
        let line = format!("inspect --format {{{{.NetworkSettings.Networks.inner.{field}}}}} {}", id.trim());
        anyhow::Ok(skep(cluster, node, &line)?.trim().parse()?)
    };
    let pid = cluster.lab.container_processes(node).first().context("no container")?.pid;
    Ok((namespace(pid)?, vec![address("IPAddress")?, address("GlobalIPv6Address")?]))
}

/// A connection on which a request was answered.
fn connect(from: &Namespace, to: SocketAddr) -> Result<TcpStream> {
    eventually(&format!("an answer of {to}"), || {
        let mut stream = from.tcp_connect(to, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(Duration::from_secs(50)))?;
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: db\r\n\r\n")?;
        stream.read_exact(&mut [0])?;
        Ok(stream)
    })
}

#[test]
fn connections_to_a_lost_node_are_reset_and_its_packets_are_dropped() -> Result<()> {
    let cluster = Cluster::up("resets", 2, 1)?;
    let lab = &cluster.lab;
    skep(&cluster, "n1", "network create --driver overlay --ipv6 --subnet 10.77.0.0/24 --subnet fd00:77::/64 inner")?;
    for (name, node, more) in [("app", "n1", ""), ("db", "n2", " --publish 8080:80 --mount source=data,target=/data")] {
        let options = format!("--name {name} --network inner --constraint node.hostname=={node}{more}");
        skep(&cluster, "n1", &format!("service create --detach {options} whoami"))?;
        cluster.wait_for_tasks("n1", name, 1)?;
    }
    let ((app, of_app), (db, of_db)) = (container(&cluster, "n1")?, container(&cluster, "n2")?);
    let service = skep(&cluster, "n1", "service inspect db")?;
    let virtual_address = service.split(['"', '/']).find(|word| word.starts_with("10.77.")).context("no address")?;
    let mut streams = Vec::new();
    // Idle connections, and those with an unanswered request.
    for is_busy in [false, true] {
        for address in of_db.iter().copied().chain([virtual_address.parse()?]) {
            streams.push((is_busy, address, connect(&app, (address, 80).into())?));
        }
        let published = cluster.published_address("n1")?;
        streams.push((is_busy, published.ip(), connect(&namespace(lab.init(OUTSIDE)?.pid)?, published)?));
    }
    let receiver = app.udp_socket((of_app[0], 9).into())?;
    let sender = db.udp_socket((of_db[0], 9).into())?;
    let deliver = |text: &[u8]| {
        eventually("a datagram", || {
            sender.send_to(text, (of_app[0], 9))?;
            let mut received = [0];
            receiver.recv(&mut received)?;
            Ok(received)
        })
    };
    deliver(b"a")?;

    lab.pause_daemon("n2", true)?;
    lab.partition(&["n1".to_owned(), "n2".to_owned()])?;
    for (_, _, stream) in streams.iter_mut().filter(|(is_busy, ..)| *is_busy) {
        stream.write_all(b"GET")?;
    }
    for (is_busy, address, mut stream) in streams {
        let end = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        ensure!(end == Err(ErrorKind::ConnectionReset), "{address}, busy: {is_busy}: {end:?}");
    }

    // As a paused machine that resumes: its tasks run before its daemon has reached a manager.
    lab.heal()?;
    let (machine, manager) = (namespace(lab.init("n2")?.pid)?, SocketAddr::new(lab.address("n1")?.parse()?, 2377));
    eventually("a path between the machines", || Ok(machine.tcp_connect(manager, REQUEST_TIMEOUT)?))?;
    while receiver.recv(&mut [0]).is_ok() {}
    sender.send_to(b"b", (of_app[0], 9))?;
    lab.pause_daemon("n2", false)?;
    ensure!(deliver(b"c")? == *b"c", "a packet of a node that is down was delivered");
    drop((app, db, machine, sender, receiver));
    cluster.down()
}
