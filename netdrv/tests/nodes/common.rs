//! A cluster of drivers on the testkit's topology: two networks, the service `web`, and its tasks as real servers in
//! sandboxes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_net_kernel::nft;
use skep_net_kernel::ns::{self, Namespace};
use skep_net_testkit::{Answer, Node, Server, Topology, eventually, has_sctp};
use skep_netdrv::plan::{Callers, Ipv6, Ipv6Net, Ipv6Range};
use skep_netdrv::{
    Attachment, Balancing, Config, Desired, Driver, Endpoint, HostPort, Ipv4Net, Network, Overlay, Peer, Protocol,
    PublishedPort, Sandbox, SandboxState, Service, ServiceNetwork, Status, Underlay, Upstream,
};
use tempfile::TempDir;
use tokio::sync::watch;

/// The virtual address of `web` on the network `app`.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 250);
/// The published TCP port (for port 80) and UDP port (for port 5353).
pub const PORT: u16 = 8080;
pub const UDP_PORT: u16 = 5300;

/// A task of `web`.
#[derive(Clone)]
pub struct Task {
    pub id: String,
    /// Index of its host.
    pub host: usize,
    /// Last byte of its addresses.
    pub number: u8,
    pub ready: bool,
    /// Whether it is on the ingress network.
    pub ingress: bool,
}

pub struct TestNode {
    pub node: Node,
    pub driver: Option<Driver>,
    pub desired: watch::Sender<Arc<Desired>>,
    pub config: Config,
}

pub struct Cluster {
    pub machines: Vec<TestNode>,
    pub tasks: Vec<Task>,
    /// Ports that the first task on each host publishes.
    pub host_ports: Vec<HostPort>,
    pub upstream: Vec<SocketAddr>,
    /// Subnet of the gateway bridges.
    pub gateway: Ipv4Net,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// Data-path addresses of the hosts; empty: those of the topology.
    pub underlay: Vec<IpAddr>,
    /// A second subnet of the network `app`, for the tasks of the second host.
    pub second: Option<Ipv4Net>,
    /// Which callers each task allows.
    pub callers: BTreeMap<String, Callers>,
    /// Whether its networks have IPv6, and whether they have no IPv4 then.
    pub ipv6: Option<bool>,
    pub servers: BTreeMap<String, Vec<Server>>,
    pub generation: u64,
    pub topology: Topology,
    /// Removed when the cluster is dropped.
    _dir: TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for machine in &self.machines {
            for sub in ["netns", "balancers"] {
                let dir = machine.config.run_dir.join(sub);
                for name in ns::list(&dir).unwrap_or_default() {
                    let _ = ns::delete(&dir.join(name));
                }
            }
        }
    }
}

/// The kind of balancing: IPVS in the virtual machine, whose kernel supports it.
pub fn balancing() -> Balancing {
    let by_ipvs = std::env::var("SKEP_TEST_BALANCER").is_ok_and(|wanted| wanted == "ipvs");
    if by_ipvs { Balancing::Ipvs } else { Balancing::Nftables }
}

/// Whether tests that need namespaces can run. Prints a message if not.
pub fn privileged() -> bool {
    let root = rustix::process::geteuid().is_root();
    if !root {
        println!("UNTESTED: network driver in namespaces (needs root)");
    }
    root
}

/// Waits until the status of a driver is as wanted.
pub async fn reports(driver: &Driver, what: &str, wanted: impl Fn(&Status) -> bool) -> Result<()> {
    eventually(what, || async {
        let status = driver.status().borrow().clone();
        ensure!(wanted(&status), "{status:?}");
        Ok(())
    })
    .await
}

pub fn delete_tables(namespace: &Namespace) -> Result<()> {
    let mut socket = nft::Socket::open(namespace)?;
    let mut batch = nft::Batch::new();
    for table in socket.tables()? {
        batch.delete_table(&table.table);
    }
    Ok(batch.commit(&mut socket)?)
}

pub fn app(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 1, n)
}

impl Cluster {
    /// Creates hosts with a driver each, and these tasks `(name, host)`, which are ready.
    pub async fn new(hosts: u8, tasks: &[(&str, usize)]) -> Result<Self> {
        Self::verified_every(hosts, tasks, Duration::from_secs(2)).await
    }

    /// The same with another interval of scheduled resyncs.
    pub async fn verified_every(hosts: u8, tasks: &[(&str, usize)], verify: Duration) -> Result<Self> {
        let topology = Topology::new(hosts).await?;
        let dir = TempDir::new()?;
        let mut machines = Vec::new();
        for (i, node) in topology.hosts.iter().enumerate() {
            let mut config = Config::new(dir.path().join(format!("h{i}")));
            config.node_ns = Some(node.namespace.clone());
            config.verify = verify;
            config.balancing = balancing();
            config.measure = Duration::from_secs(1);
            let desired = watch::channel(Arc::new(Desired::default())).0;
            let driver = Driver::start(config.clone(), desired.subscribe())?;
            machines.push(TestNode { node: node.clone(), driver: Some(driver), desired, config });
        }
        let tasks = (11_u8..).zip(tasks).map(|(number, (id, host))| Task {
            id: (*id).to_owned(),
            host: *host,
            number,
            ready: true,
            ingress: true,
        });
        let mut cluster = Self {
            machines,
            tasks: tasks.collect(),
            host_ports: Vec::new(),
            upstream: Vec::new(),
            gateway: Desired::default().gateway,
            vxlan_port: 4789,
            second: None,
            callers: BTreeMap::new(),
            ipv6: None,
            underlay: Vec::new(),
            servers: BTreeMap::new(),
            generation: 0,
            topology,
            _dir: dir,
        };
        for task in cluster.tasks.clone() {
            cluster.serve(&task).await?;
        }
        cluster.apply().await?;
        Ok(cluster)
    }

    /// Adds a task, and waits until it is in force.
    pub async fn add(&mut self, id: &str, host: usize) -> Result<()> {
        let number = 11 + u8::try_from(self.tasks.len())?;
        let task = Task { id: id.to_owned(), host, number, ready: true, ingress: true };
        self.serve(&task).await?;
        self.tasks.push(task);
        self.apply().await
    }

    /// Stops the driver of a host, and starts a new one without cached state.
    pub async fn restart(&mut self, host: usize) -> Result<()> {
        let machine = &mut self.machines[host];
        if let Some(driver) = machine.driver.take() {
            driver.stop().await;
        }
        machine.desired.send_replace(Arc::new(Desired::default()));
        machine.driver = Some(Driver::start(machine.config.clone(), machine.desired.subscribe())?);
        Ok(())
    }

    pub async fn serve(&mut self, task: &Task) -> Result<()> {
        let path = self.driver(task.host).open_sandbox(&task.id).await?;
        let inside = Namespace::open(&path)?;
        let mut servers = vec![Server::http(&inside, 80, &task.id)?, Server::udp(&inside, 5353, &task.id)?];
        if has_sctp() {
            servers.push(Server::sctp(&inside, 80, &task.id)?);
        }
        self.servers.insert(task.id.clone(), servers);
        Ok(())
    }

    pub fn driver(&self, host: usize) -> &Driver {
        self.machines[host].driver.as_ref().unwrap()
    }

    pub fn inside(&self, id: &str) -> Result<Namespace> {
        let task = self.tasks.iter().find(|task| task.id == id).context("no such task")?;
        Ok(Namespace::open(&self.machines[task.host].config.run_dir.join("netns").join(id))?)
    }

    pub fn balancer(&self, host: usize, network: &str) -> Result<Namespace> {
        Ok(Namespace::open(&self.machines[host].config.run_dir.join("balancers").join(network))?)
    }

    pub fn status(&self, host: usize) -> Arc<Status> {
        self.driver(host).status().borrow().clone()
    }

    /// Sends the next generation to all hosts, and waits until it is in force.
    pub async fn apply(&mut self) -> Result<()> {
        self.generation += 1;
        for host in 0..self.machines.len() {
            self.machines[host].desired.send_replace(Arc::new(self.desired(host)));
        }
        self.settled().await
    }

    /// Sends a state to one host. Returns the first status with its generation.
    pub async fn send(&self, host: usize, desired: Desired) -> Result<Arc<Status>> {
        let (mut status, generation) = (self.driver(host).status(), desired.generation);
        self.machines[host].desired.send_replace(Arc::new(desired));
        let applied = status.wait_for(|status| status.applied == generation);
        let observed = tokio::time::timeout(Duration::from_secs(10), applied).await??.clone();
        Ok(observed)
    }

    /// Waits until the first host has counted more repairs than `before`.
    pub async fn repairs_after(&self, before: u64, what: &str) -> Result<()> {
        reports(self.driver(0), what, |now| now.repaired > before).await
    }

    /// Waits until every host has applied the current generation and all sandboxes are ready.
    pub async fn settled(&self) -> Result<()> {
        for host in 0..self.machines.len() {
            eventually("generation in force", || async {
                let status = self.status(host);
                ensure!(status.applied == self.generation, "h{host}: {status:?}");
                for task in self.tasks.iter().filter(|task| task.host == host) {
                    let state = status.sandboxes.get(&task.id);
                    ensure!(matches!(state, Some(SandboxState::Ready { .. })), "h{host}: {}: {status:?}", task.id);
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    pub fn gateway_address(&self, id: &str) -> Result<Ipv4Addr> {
        let host = self.tasks.iter().find(|task| task.id == id).context("no such task")?.host;
        match self.status(host).sandboxes.get(id) {
            Some(SandboxState::Ready { gateway_address: Some(address), .. }) => Ok(*address),
            other => bail!("{id}: {other:?}"),
        }
    }

    fn network(&self, host: usize, id: &str, third: u8) -> Network {
        let at = |index: usize| Ipv4Addr::new(10, 0, third, 2 + u8::try_from(index).unwrap());
        let subnet = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, third, 0), 24);
        let first = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, third, 1), 24);
        // The balancers of the two hosts are in different subnets, too.
        let second = self.second.filter(|_| third == 1);
        let at = |index: usize| match second.filter(|_| index == 1) {
            Some(range) => (u32::from(range.network()) + 3).into(),
            None => at(index),
        };
        let (subnet, more) = match second {
            Some(range) if host == 1 => (range.trunc(), vec![first]),
            other => (subnet, other.into_iter().collect()),
        };
        let prefix = Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, third.into(), 0, 0, 0, 0, 0, 0), 64);
        let range = Ipv6Range::new(prefix, subnet).unwrap();
        let peer = |index| Peer {
            underlay: self.underlay(index),
            balancer: at(index),
            tunnel_key: None,
            path_mtu: None,
            lost: false,
        };
        Network::Overlay(Overlay {
            more,
            ipv6: self.ipv6.map(|only| Ipv6::new(range, only)),
            ingress: third == 0,
            peers: (0..self.machines.len())
                .filter(|index| *index != host)
                .map(|index| (format!("n{index}"), peer(index)))
                .collect(),
            ..Overlay::new(&format!("id-{id}"), id, 4096 + u32::from(third), subnet, at(host))
        })
    }

    /// The desired state of a host.
    pub fn desired(&self, host: usize) -> Desired {
        let addresses = |task: &Task| {
            let ingress = task.ingress.then(|| ("id-ing".to_owned(), Ipv4Addr::new(10, 0, 0, task.number)));
            BTreeMap::from_iter(ingress.into_iter().chain([("id-app".to_owned(), self.at_app(task))]))
        };
        let endpoints = self.tasks.iter().map(|task| Endpoint {
            task_id: task.id.clone(),
            name: format!("web.{}", task.id),
            hostname: String::new(),
            node_id: format!("n{}", task.host),
            underlay: self.underlay(task.host),
            ready: task.ready,
            addresses: addresses(task),
        });
        let service = Service {
            id: "s".into(),
            name: "web".into(),
            networks: BTreeMap::from([(
                "id-app".into(),
                ServiceNetwork { vip: Some(VIP), aliases: vec!["www".into()] },
            )]),
            ports: vec![
                PublishedPort { address: None, protocol: Protocol::Tcp, published: PORT, target: 80 },
                PublishedPort { address: None, protocol: Protocol::Udp, published: UDP_PORT, target: 5353 },
                PublishedPort { address: None, protocol: Protocol::Sctp, published: PORT, target: 80 },
            ],
            endpoints: endpoints.collect(),
        };
        let sandbox = |task: &Task| Sandbox {
            hostname: task.id.clone(),
            networks: addresses(task)
                .into_iter()
                .zip(0..)
                .map(|((network, address), link)| (network, Attachment { address, mac: None, link, aliases: vec![] }))
                .collect(),
            host_ports: if self
                .tasks
                .iter()
                .find(|other| other.host == task.host)
                .is_some_and(|other| other.id == task.id)
            {
                self.host_ports.clone()
            } else {
                Vec::new()
            },
            gateway: true,
            upstream: Upstream::Servers(self.upstream.clone()),
            ..Sandbox::default()
        };
        Desired {
            generation: self.generation,
            swarm: Some("s".into()),
            underlay: Underlay { address: self.underlay(host), port: self.vxlan_port, mtu: 0 },
            gateway: self.gateway,
            networks: [self.network(host, "ing", 0), self.network(host, "app", 1)]
                .map(|network| (network.id().to_owned(), network.into()))
                .into(),
            services: BTreeMap::from([("s".into(), service.into())]),
            attachments: self
                .tasks
                .iter()
                .filter(|task| task.host == host)
                .map(|task| (task.id.clone(), sandbox(task).into()))
                .collect(),
            callers: self.callers.clone(),
            router: None,
            ..Desired::default()
        }
    }

    /// The address of a task on the network `app`.
    pub fn at_app(&self, task: &Task) -> Ipv4Addr {
        let second = self.second.filter(|_| task.host == 1);
        second.map_or(app(task.number), |range| (u32::from(range.network()) + u32::from(task.number)).into())
    }

    fn underlay(&self, host: usize) -> IpAddr {
        self.underlay.get(host).copied().unwrap_or(self.machines[host].node.address.into())
    }

    pub fn address(&self, host: usize) -> Ipv4Addr {
        self.machines[host].node.address
    }

    /// Removes everything, and checks that nothing is left in the nodes' namespaces.
    pub async fn leaves_nothing(&mut self) -> Result<()> {
        self.servers.clear();
        for machine in &mut self.machines {
            machine.driver.take().unwrap().stop().await;
            Driver::teardown(&machine.config).await?;
            Driver::teardown(&machine.config).await?;
            let links = machine.node.link.links().await?;
            let names: Vec<_> = links.iter().map(|link| link.name.as_str()).collect();
            ensure!(names.iter().all(|name| ["lo", "eth0"].contains(name)), "{names:?}");
            let tables = nft::Socket::open(&machine.node.namespace)?.tables()?;
            ensure!(tables.is_empty(), "{tables:?}");
            for dir in ["netns", "balancers"] {
                ensure!(!machine.config.run_dir.join(dir).exists(), "{dir} is left");
            }
        }
        Ok(())
    }
}

/// Sends several requests over TCP or UDP, which must all succeed. Each answer is `SERVER CLIENT`.
pub async fn ask(from: &Namespace, to: impl Into<SocketAddr>, udp: bool, count: usize) -> Result<Vec<String>> {
    ask_by(from, to, if udp { Protocol::Udp } else { Protocol::Tcp }, count).await
}

/// The same with any protocol.
pub async fn ask_by(
    from: &Namespace,
    to: impl Into<SocketAddr>,
    protocol: Protocol,
    count: usize,
) -> Result<Vec<String>> {
    let (to, time_limit) = (to.into(), skep_net_testkit::ANSWER_TIMEOUT);
    let mut answers = std::collections::BTreeSet::new();
    for _ in 0..count {
        let answer: Answer = match protocol {
            Protocol::Udp => skep_net_testkit::udp_ask(from, to, time_limit).await?,
            Protocol::Tcp => skep_net_testkit::http_get(from, to, time_limit).await?,
            Protocol::Sctp => skep_net_testkit::sctp_get(from, to, time_limit).await?,
        };
        answers.insert(answer.to_string());
    }
    Ok(answers.into_iter().collect())
}

pub async fn expect(
    what: &str,
    from: &Namespace,
    to: impl Into<SocketAddr>,
    udp: bool,
    wanted: &[String],
) -> Result<()> {
    let answers = ask(from, to, udp, 6).await.with_context(|| what.to_owned())?;
    ensure!(answers == wanted, "{what}: {answers:?}, wanted {wanted:?}");
    Ok(())
}
