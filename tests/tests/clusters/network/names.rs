//! The DNS resolver of a node: which owner of a name it chooses, and that it outlives the daemon, like the port proxy.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record};
use skep_lab::Lab;
use skep_lab::layout::{Layout, OUTSIDE};
use skep_net_kernel::ns::Namespace;
use skep_tests::lookups::{Lookups, lookup, namespaces};
use skep_tests::{Cluster, DEADLINE, REQUEST_TIMEOUT, artifact, eventually};

fn skep(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(cluster.skep("n1", &line.split(' ').collect::<Vec<_>>())?.trim().to_owned())
}

fn inside(cluster: &Cluster, container: &str) -> Result<Namespace> {
    eventually(container, || namespaces(&cluster.lab, "n1", container)?.pop().context("it does not run"))
}

fn resolves(from: &Namespace, name: &str, expected: &[String]) -> Result<()> {
    eventually(name, || {
        let found = lookup(from, name, false)?;
        ensure!(found == expected, "{found:?}, expected {expected:?}");
        Ok(())
    })
}

/// The directories in the node's `/proc` of all resolvers, including those that were not reaped.
fn resolvers(lab: &Lab) -> Result<Vec<PathBuf>> {
    named(lab, "skep-resolver")
}

fn named(lab: &Lab, name: &str) -> Result<Vec<PathBuf>> {
    let processes = std::fs::read_dir(format!("/proc/{}/root/proc", lab.init("n1")?.pid))?;
    let is_named = |path: &PathBuf| std::fs::read_to_string(path.join("comm")).is_ok_and(|own| own.trim() == name);
    Ok(processes.flatten().map(|entry| entry.path()).filter(is_named).collect())
}

/// Waits until the node has one resolver, which is not `former`.
fn resolver(lab: &Lab, former: Option<&PathBuf>) -> Result<PathBuf> {
    eventually("one resolver", || match &resolvers(lab)?[..] {
        [only] if Some(only) != former => Ok(only.clone()),
        all => bail!("{all:?}"),
    })
}

/// A DNS server that knows every name. It is slow, so the resolver nearly always has a pending query.
fn serve_upstream(socket: &UdpSocket) -> Result<()> {
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(DEADLINE))?;
    let mut buffer = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut buffer)?;
        let query = Message::from_vec(&buffer[..length])?;
        let mut answer = Message::error_msg(query.metadata.id, query.metadata.op_code, ResponseCode::NoError);
        answer.add_queries(query.queries.clone());
        answer.add_answer(Record::from_rdata(query.queries[0].name().clone(), 0, RData::A(A([192, 0, 2, 7].into()))));
        std::thread::sleep(Duration::from_millis(50));
        socket.send_to(&answer.to_vec()?, client)?;
    }
}

#[test]
fn names_are_resolved_without_a_daemon_and_while_the_resolver_is_replaced() -> Result<()> {
    let mut cluster = Cluster::up("resolver", 1, 1)?;
    let outside = Namespace::open(Path::new(&format!("/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid)))?;
    let upstream = outside.udp_socket((Ipv4Addr::UNSPECIFIED, 53).into())?;
    std::thread::spawn(move || serve_upstream(&upstream));
    cluster.web(1)?;
    skep(&cluster, "network create --driver bridge local")?;
    let run = format!("run --detach --network local --dns {} --name", cluster.lab.address(OUTSIDE)?);
    skep(&cluster, &format!("{run} first whoami"))?;
    let container = inside(&cluster, "first")?;
    let mut lookups = Lookups::of_service(&cluster.lab, "web")?;
    lookups.add(&container, "first", false);
    lookups.add(&container, "example.org", false);

    cluster.lab.kill_daemon("n1")?;
    lookups.more(5)?;
    let before = resolvers(&cluster.lab)?;
    cluster.lab.restart("n1")?;
    skep(&cluster, &format!("{run} second whoami"))?;
    lookups.add(&container, "second", false);
    ensure!(resolvers(&cluster.lab)? == before, "a daemon of the same binary replaced the resolver");

    let other = tempfile::tempdir()?;
    std::fs::copy(artifact("skep")?, other.path().join("skep"))?;
    cluster.lab.set_binary("n1", &other.path().join("skep"))?;
    cluster.lab.restart_daemon("n1")?;
    let replaced = resolver(&cluster.lab, before.first());
    lookups.more(5)?;
    lookups.stop()?;
    let replaced = replaced?;

    let status = std::fs::read_to_string(replaced.join("status"))?;
    for line in
        ["Uid:\t65534\t65534\t65534", "Gid:\t65534\t65534\t65534", "CapPrm:\t0000000000000000", "NoNewPrivs:\t1"]
    {
        ensure!(status.contains(line), "{line:?} is not in {status}");
    }
    ensure!(!replaced.join("root/etc").exists(), "the resolver sees the node's files");

    // A query waits in its socket for the next resolver.
    let pid = replaced.file_name().context("no process id")?.to_string_lossy().into_owned();
    ensure!(cluster.lab.exec("n1", "sh")?.args(["-c", &format!("kill -9 {pid}")]).status()?.success());
    ensure!(lookup(&container, "second", false)?.len() == 1);
    resolver(&cluster.lab, Some(&replaced))?;

    skep(&cluster, "service rm web")?;
    skep(&cluster, "rm --force first second")?;
    eventually("no resolver without containers", || match &resolvers(&cluster.lab)?[..] {
        [] => Ok(()),
        all => bail!("{all:?}"),
    })?;
    skep(&cluster, &format!("{run} third whoami"))?;
    ensure!(lookup(&inside(&cluster, "third")?, "third", false)?.len() == 1);

    cluster.lab.kill_daemon("n1")?;
    let layout = Layout::new(cluster.name())?;
    let mut halt = cluster.lab.exec("n1", "skep")?;
    halt.arg("halt").arg("--data-dir").arg(layout.node_data_dir("n1")).arg("--run-dir").arg(layout.node_run_dir("n1"));
    ensure!(halt.args(["--cgroup-parent", &layout.node_cgroup("n1")]).status()?.success());
    ensure!(!layout.node_run_dir("n1").join("net/resolver").exists(), "the resolver's directory is left");
    eventually("no resolver after `skep halt`", || match &resolvers(&cluster.lab)?[..] {
        [] => Ok(()),
        all => bail!("{all:?}"),
    })?;
    cluster.down()
}

#[test]
fn ipv6_connections_to_published_ports_outlive_the_daemon_and_its_binary() -> Result<()> {
    let mut cluster = Cluster::up("portproxy", 1, 1)?;
    cluster.load_shell("n1")?;
    skep(&cluster, "run --detach --name echo --publish 7000:7 busybox nc -ll -p 7 -e cat")?;
    let node = Namespace::open(Path::new(&format!("/proc/{}/ns/net", cluster.lab.init("n1")?.pid)))?;
    let echo = |mut stream: &std::net::TcpStream| -> Result<()> {
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(b"x")?;
        Ok(stream.read_exact(&mut [0])?)
    };
    let connect = || {
        let stream = node.tcp_connect((Ipv6Addr::LOCALHOST, 7000).into(), REQUEST_TIMEOUT)?;
        echo(&stream).map(|()| stream)
    };
    let proxies = |lab: &Lab, count: usize| {
        eventually("the processes of the proxy", || match named(lab, "skep-port-proxy")? {
            all if all.len() == count => Ok(()),
            all => bail!("{all:?}, expected {count}"),
        })
    };
    let first = eventually("an answer", connect)?;
    cluster.lab.kill_daemon("n1")?;
    echo(&first)?;
    connect()?;

    let other = tempfile::tempdir()?;
    std::fs::copy(artifact("skep")?, other.path().join("skep"))?;
    cluster.lab.set_binary("n1", &other.path().join("skep"))?;
    cluster.lab.restart("n1")?;
    // The old process ends with its last connection.
    proxies(&cluster.lab, 2)?;
    connect()?;
    echo(&first)?;
    drop(first);
    proxies(&cluster.lab, 1)?;
    // The proxy's own listener does not count as another program on the port.
    skep(&cluster, "restart --time 0 echo")?;
    eventually("an answer of the restarted container", connect)?;
    cluster.down()
}

#[test]
fn the_own_stack_comes_first_and_links_follow_their_container() -> Result<()> {
    let cluster = Cluster::up("names", 1, 1)?;
    skep(&cluster, "network create --driver overlay --attachable proxy")?;
    let files = tempfile::tempdir()?;
    let deploy = |stack: &str, services: &[(&str, &str)]| {
        let lines =
            services.iter().map(|(name, networks)| format!("  {name}: {{image: whoami, networks: {networks}}}\n"));
        let text = format!("networks: {{proxy: {{external: true}}}}\nservices:\n{}", lines.collect::<String>());
        let file = files.path().join("stack.yaml");
        std::fs::write(&file, text)?;
        skep(&cluster, &format!("stack deploy --compose-file {} {stack}", file.display()))
    };
    deploy("blog", &[("db", "[proxy]"), ("cache", "[proxy]")])?;
    deploy("shop", &[("app", "[default, proxy]"), ("db", "[default]"), ("cache", "[proxy]")])?;
    let app = inside(&cluster, "shop_app")?;
    for (name, same_as) in
        [("db", "shop_db"), ("tasks.db", "tasks.shop_db"), ("cache", "shop_cache"), ("db.proxy", "blog_db")]
    {
        let expected = eventually(same_as, || lookup(&app, same_as, false)?.pop().context("no address"))?;
        resolves(&app, name, &[expected])?;
    }

    let docker = |line: String| skep_tests::docker(&cluster.lab, "n1", None, &line.split(' ').collect::<Vec<_>>());
    // Compose projects, as `docker compose` labels them.
    skep(&cluster, "network create --driver bridge local")?;
    skep(&cluster, "network create --driver bridge wiki_default")?;
    let member = "--label com.docker.compose.project=wiki --label com.docker.compose.service";
    skep(&cluster, "run --detach --name foreign --network local --network-alias db whoami")?;
    skep(
        &cluster,
        &format!("run --detach --name wiki-db {member}=db --network wiki_default --network-alias db whoami"),
    )?;
    skep(&cluster, &format!("run --detach --name wiki-app {member}=app --network local whoami"))?;
    docker("network connect wiki_default wiki-app".to_owned())?;
    let app = inside(&cluster, "wiki-app")?;
    resolves(&app, "db", &lookup(&app, "wiki-db", false)?)?;

    // The linked container is created later, and then replaced by one with another address.
    for network in ["local", "proxy"] {
        docker(format!("run --detach --name from-{network} --network {network} --link target:db whoami"))?;
        let from = inside(&cluster, &format!("from-{network}"))?;
        for round in ["one", "two"] {
            docker(format!("run --detach --name target --network {network} whoami"))?;
            let address = docker(format!("inspect -f {{{{.NetworkSettings.Networks.{network}.IPAddress}}}} target"))?;
            resolves(&from, "db", &[address])?;
            if network == "local" {
                docker(format!("rename target {round}"))?;
            } else {
                docker("rm --force target".to_owned())?;
            }
        }
    }
    cluster.down()
}
