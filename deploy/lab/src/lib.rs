//! A cluster of many nodes on one machine: every node is a [`machine`] on a virtual switch, with a `skep daemon` in it.
//!
//! Decides nothing about the cluster: swarms are made with the `skep` command, as a person would. Safe to call again
//! after a crash at any point: `up` completes an interrupted lab and `down` finds all of it by name.
#![forbid(unsafe_code)]

mod capture;
mod containers;
mod daemon;
pub mod demo;
pub mod disk;
mod dns_stub;
pub mod guest;
pub mod layout;
mod link;
mod lock;
mod loss;
pub mod machine;
mod nat;
mod netlink;
mod partition;
pub mod probe;
mod progress;
mod repair;
mod status;
mod switch;
mod teardown;
mod throttle;
mod topology;
mod vm;

pub use capture::{Capture, Packet};
pub use containers::ContainerProcess;
pub use link::Impairment;
pub use repair::MissingPart;
pub use status::{MachineState, NodeStatus, SwarmRole};
pub use teardown::leftovers;
pub use topology::Topology;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use layout::{Layout, OUTSIDE, SWITCH};
use lock::LabLock;
use machine::Init;
use progress::StepPrinter;
use topology::{Host, Network};

/// How long one command may take.
const COMMAND_DEADLINE: Duration = Duration::from_secs(60);
/// Clients of the Engine API that virtual machines do not have.
const DOCKER_CLIENTS: [&str; 2] = ["docker", "docker-compose"];

/// The configuration of a new lab.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Name of the lab.
    pub name: String,
    /// Nodes in it.
    pub nodes: usize,
    /// How many of them are managers.
    pub managers: usize,
    /// How far it is built.
    pub stage: Stage,
    /// Bytes of each node's data disk; `None`: the nodes share the host's.
    pub disk: Option<u64>,
    /// The file system of these disks.
    pub file_system: disk::FileSystem,
    /// Its nodes are virtual machines.
    pub virtual_machines: bool,
    /// How its machines are connected.
    pub topology: Topology,
    /// The nodes of a LAN that are behind 1:1 NAT: a router has their address on that network.
    pub behind_nat: BTreeSet<String>,
}

impl Plan {
    /// A swarm on a LAN, whose nodes are namespaces that share the host's disk.
    pub fn new(name: impl Into<String>, nodes: usize, managers: usize) -> Self {
        Self {
            name: name.into(),
            nodes,
            managers,
            stage: Stage::Swarm,
            disk: None,
            file_system: disk::FileSystem::default(),
            virtual_machines: false,
            topology: Topology::default(),
            behind_nat: BTreeSet::new(),
        }
    }

    fn check(&self) -> Result<()> {
        layout::check_size(self.nodes, self.managers)?;
        for node in &self.behind_nat {
            let is_node = layout::nodes(self.nodes).any(|known| known == *node);
            ensure!(is_node, "{node:?} can't be behind NAT: the nodes of this lab are n1 to n{}", self.nodes);
            ensure!(self.topology == Topology::Lan, "--nat needs the topology lan; leave out one of the two flags");
        }
        if let Some(size) = self.disk.filter(|size| *size < disk::MIN_SIZE) {
            bail!("a data disk of {size} bytes is too small; give it at least {}m", disk::MIN_SIZE >> 20);
        }
        Ok(())
    }
}

/// How far a lab is built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Machines on a switch.
    Machines,
    /// With a daemon in each.
    Daemons,
    /// The daemons form a swarm.
    Swarm,
}

/// The lab's state, stored between commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    nodes: usize,
    managers: usize,
    exe: PathBuf,
    /// How far it shall be built.
    stage: Stage,
    /// The swarm was created. The lab does not undo later changes of its membership.
    swarm_made: bool,
    /// Bytes of each node's data disk.
    #[serde(default)]
    disk: Option<u64>,
    #[serde(default)]
    file_system: disk::FileSystem,
    /// The nodes are virtual machines.
    #[serde(default)]
    virtual_machines: bool,
    /// Binaries that replace `exe`, by node.
    #[serde(default, rename = "programs")]
    binaries: BTreeMap<String, PathBuf>,
    /// The nodes that are behind 1:1 NAT.
    #[serde(default)]
    behind_nat: BTreeSet<String>,
    #[serde(default)]
    topology: Topology,
}

/// A lab that exists.
#[derive(Debug, Clone)]
pub struct Lab {
    layout: Layout,
    record: Record,
    network: Network,
}

impl Lab {
    fn new(layout: Layout, record: Record) -> Self {
        let network = Network::new(record.topology, record.nodes, &record.behind_nat);
        Self { layout, record, network }
    }

    /// Creates a lab, or adds the missing parts to an existing lab of the same size. After a failure, the created parts
    /// and their logs stay. `say` receives a line for each repair, and for each step if the machine is slow. `exe`: the
    /// `skep` binary that the nodes run.
    pub fn up(plan: &Plan, exe: &Path, say: &mut dyn FnMut(&str)) -> Result<Self> {
        plan.check()?;
        let layout = Layout::new(&plan.name)?;
        let exe = exe.canonicalize().with_context(|| format!("{} does not exist", exe.display()))?;
        let _lock = LabLock::wait(&layout, say)?;
        match Self::open(&plan.name) {
            Ok(lab) => return lab.finish(plan, exe, say),
            Err(_) if teardown::remains(&layout).is_empty() => {}
            Err(error) => {
                let why = if layout.file().exists() { format!("{error:#}") } else { "its record is gone".to_owned() };
                say(&format!("remains of an earlier lab {} can't be used and are taken down: {why}", plan.name));
                teardown::remove(&layout, say)?;
            }
        }
        let (nodes, managers) = (plan.nodes, plan.managers);
        let record = Record {
            nodes,
            managers,
            exe,
            stage: plan.stage,
            swarm_made: false,
            disk: plan.disk,
            file_system: plan.file_system,
            virtual_machines: plan.virtual_machines,
            binaries: BTreeMap::new(),
            behind_nat: plan.behind_nat.clone(),
            topology: plan.topology,
        };
        let mut lab = Self::new(layout, record);
        fs::create_dir_all(lab.layout.run_dir())?;
        lab.remember()?;
        if let Err(error) = lab.prepare(say) {
            // No machine was made yet.
            teardown::remove(&lab.layout, say)?;
            return Err(error);
        }
        lab.complete(say).with_context(|| lab.incomplete())?;
        Ok(lab)
    }

    /// The advice after `up` has failed.
    fn incomplete(&self) -> String {
        let (name, log) = (self.layout.name(), self.layout.log("n1"));
        format!(
            "lab {name} is incomplete; what was made is kept, with the logs ({} and so on). To continue: skep lab up --name \
             {name}; to remove it: skep lab down --name {name}",
            log.display()
        )
    }

    /// Creates the boot files of virtual machines.
    fn prepare(&self, say: &mut dyn FnMut(&str)) -> Result<()> {
        if !self.record.virtual_machines {
            return Ok(());
        }
        vm::prepare(&self.layout, &self.record.exe, self.host(OUTSIDE)?.address, say)
    }

    /// Completes an existing lab, up to the stage of this or an earlier request.
    fn finish(mut self, plan: &Plan, exe: PathBuf, say: &mut dyn FnMut(&str)) -> Result<Self> {
        let (name, nodes, managers) = (&plan.name, self.record.nodes, self.record.managers);
        if (nodes, managers) != (plan.nodes, plan.managers) {
            bail!(
                "lab {name} already exists with {nodes} nodes, {managers} of them managers; take it down first: \
                 skep lab down --name {name}"
            );
        }
        if plan.disk.is_some() && plan.disk != self.record.disk {
            bail!(
                "lab {name} already exists with other disk settings; take it down first: skep lab down --name {name}"
            );
        }
        if plan.virtual_machines && !self.record.virtual_machines {
            bail!(
                "lab {name} already exists without virtual machines; take it down first: skep lab down --name {name}"
            );
        }
        if !plan.behind_nat.is_empty() && plan.behind_nat != self.record.behind_nat {
            bail!(
                "lab {name} already exists with other nodes behind NAT; \
                take it down first: skep lab down --name {name}"
            );
        }
        if plan.topology != self.record.topology {
            let topology = self.record.topology;
            bail!(
                "lab {name} already exists with the topology {topology}; \
                take it down first: skep lab down --name {name}"
            );
        }
        self.record.stage = self.record.stage.max(plan.stage);
        self.record.exe = exe;
        self.remember()?;
        let lacks: Vec<String> = self.lacks().iter().map(MissingPart::to_string).collect();
        if lacks.is_empty() {
            say(&format!("lab {name} is up already, nothing is changed"));
            return Ok(self);
        }
        say(&format!("lab {name} is incomplete: {}; repairing it", lacks.join(", ")));
        self.complete(say).with_context(|| self.incomplete())?;
        say(&format!("lab {name} is complete again"));
        Ok(self)
    }

    /// The lab with this name, as `up` left it.
    pub fn open(name: &str) -> Result<Self> {
        let layout = Layout::new(name)?;
        let file = layout.file();
        let content = match fs::read(&file) {
            Ok(content) => content,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let others = others();
                let there =
                    if others.is_empty() { String::new() } else { format!(" (there is {})", others.join(", ")) };
                bail!("there is no lab {name:?}{there}; make one with: skep lab up --name {name}");
            }
            Err(error) => return Err(error).with_context(|| format!("lab {name}: {} can't be read", file.display())),
        };
        let record = serde_json::from_slice(&content).with_context(|| format!("{} is damaged", file.display()))?;
        Ok(Self::new(layout, record))
    }

    /// Takes the lab with this name down and leaves nothing: no process, namespace, link, mount, cgroup or file.
    pub fn down(name: &str) -> Result<()> {
        Self::down_reporting(name, &mut |_| {})
    }

    /// Like [`Lab::down`]; `say` gets a line before each step that may take long.
    pub fn down_reporting(name: &str, say: &mut dyn FnMut(&str)) -> Result<()> {
        let layout = Layout::new(name)?;
        let _lock = LabLock::wait(&layout, say)?;
        teardown::remove(&layout, say)
    }

    /// The first process of a machine that runs.
    pub fn init(&self, name: &str) -> Result<Init> {
        let file = self.layout.init_file(name);
        Init::read(&file).or_else(|| Init::unrecorded(&file)).with_context(|| {
            let lab = self.layout.name();
            format!("machine {name} of lab {lab} is off; start it with: skep lab restart --name {lab} {name}")
        })
    }

    /// How many nodes it has, and how many of them it began with as managers.
    pub fn size(&self) -> (usize, usize) {
        (self.record.nodes, self.record.managers)
    }

    /// Names of the nodes.
    pub fn nodes(&self) -> Vec<String> {
        layout::nodes(self.record.nodes).collect()
    }

    /// The Engine API of a node.
    pub fn socket(&self, node: &str) -> PathBuf {
        self.layout.socket(node)
    }

    /// The settings of a node's daemon, which it reads when it starts.
    pub fn settings(&self, node: &str) -> PathBuf {
        self.layout.run_dir().join(node).join("skep.toml")
    }

    /// Where a node's daemon keeps its data.
    pub fn data_dir(&self, node: &str) -> PathBuf {
        self.layout.node_data_dir(node)
    }

    /// The log of a node's daemon.
    pub fn log(&self, node: &str) -> PathBuf {
        self.layout.log(node)
    }

    /// How its machines are connected.
    pub fn topology(&self) -> Topology {
        self.record.topology
    }

    /// Its network segments, routers and machines as a tree, in several lines.
    pub fn diagram(&self) -> String {
        self.network.to_string()
    }

    /// The address at which `outside` reaches a machine. For a node behind masquerading NAT: its private address.
    pub fn address(&self, machine: &str) -> Result<String> {
        Ok(self.host(machine)?.address.to_string())
    }

    /// The address at which the other nodes reach a node.
    pub fn swarm_address(&self, node: &str) -> Result<String> {
        Ok(self.host(node)?.swarm_address().to_string())
    }

    fn host(&self, machine: &str) -> Result<&Host> {
        Ok(self.network.host(machine).ok_or_else(|| layout::Error::Machine(machine.to_owned(), self.record.nodes))?)
    }

    /// Fails if the lab has no machine with this name.
    pub fn known(&self, machine: &str) -> Result<()> {
        self.host(machine).map(drop)
    }

    /// Fails if the lab has no node with this name.
    pub fn known_node(&self, node: &str) -> Result<()> {
        self.known(node)?;
        ensure!(layout::is_node(node), "machine {node} is not a swarm node and runs no daemon");
        Ok(())
    }

    // ---- what people do to a lab --------------------------------------------------------------------------------

    /// Runs `skep` against a node's daemon, from the host.
    pub fn skep(&self, node: &str, args: &[&str]) -> Result<Output> {
        self.skep_within(COMMAND_DEADLINE, node, args)
    }

    fn skep_within(&self, deadline: Duration, node: &str, args: &[&str]) -> Result<Output> {
        let mut command = Command::new(&self.record.exe);
        command.args(args).env("SKEP_HOST", format!("unix://{}", self.socket(node).display()));
        output(command, deadline)
    }

    /// Whether the nodes are virtual machines.
    pub fn has_virtual_machines(&self) -> bool {
        self.record.virtual_machines
    }

    /// Like [`Lab::skep`]; an exit code other than 0 is an error with the command's error output.
    pub fn skep_ok(&self, node: &str, args: &[&str]) -> Result<String> {
        self.skep_ok_within(COMMAND_DEADLINE, node, args)
    }

    fn skep_ok_within(&self, deadline: Duration, node: &str, args: &[&str]) -> Result<String> {
        let output = self.skep_within(deadline, node, args)?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(text);
        }
        bail!("on {node}: skep {}: {}{text}", args.join(" "), String::from_utf8_lossy(&output.stderr))
    }

    /// A command that will run on a machine, told where the node's daemon is. It finds this binary as `skep`. Next to
    /// a virtual machine, Docker's clients run in the node's namespaces on the host, and read the host's files as in
    /// other labs.
    pub fn exec(&self, machine: &str, program: &str) -> Result<Command> {
        self.known(machine)?;
        let on_host = !layout::is_node(machine) || (DOCKER_CLIENTS.contains(&program) && vm::find(program).is_some());
        if self.record.virtual_machines && !on_host {
            return self.guest(machine, &["run", self.program_in_guest(program)]);
        }
        let mut command = self.init(machine)?.command(&self.record.exe, program);
        let known = std::env::var_os("PATH").unwrap_or_default();
        let own = self.record.exe.parent().map(Path::to_owned);
        if let Ok(path) = std::env::join_paths(own.into_iter().chain(std::env::split_paths(&known))) {
            command.env("PATH", path);
        }
        if layout::is_node(machine) {
            let host = format!("unix://{}", self.socket(machine).display());
            command.env("SKEP_HOST", &host).env("DOCKER_HOST", &host);
        }
        Ok(command)
    }

    /// Kills a machine: everything on it ends at once. A stopped one stays stopped.
    pub fn kill(&self, machine: &str) -> Result<()> {
        self.known(machine)?;
        teardown::thaw(&self.layout.node_cgroup(machine));
        let _lock = self.lock_disk(machine)?;
        self.init(machine).map_or(Ok(()), |init| disk::thaw(&self.layout, &init).and(init.kill()))
    }

    /// Kills a node's daemon, if it runs, and nothing else, with SIGKILL.
    pub fn kill_daemon(&self, node: &str) -> Result<()> {
        self.known_node(node)?;
        if self.record.virtual_machines && self.init(node).is_ok() {
            let mut stop = self.guest(node, &["daemon", "stop"])?;
            stop.stdout(Stdio::null());
            output(stop, COMMAND_DEADLINE)?;
        }
        self.daemon(node).map_or(Ok(()), |daemon| daemon.kill())
    }

    /// Boots a stopped machine. On a running machine, kills the daemon with SIGKILL and starts it again.
    pub fn restart(&self, machine: &str) -> Result<()> {
        self.known(machine)?;
        let _lock = LabLock::wait(&self.layout, &mut |_| {})?;
        self.init(SWITCH)
            .with_context(|| format!("the lab is down; run: skep lab up --name {}", self.layout.name()))?;
        if self.init(machine).is_err() {
            // The run directory stands for a tmpfs, which is empty after a power failure.
            match fs::remove_dir_all(self.layout.node_run_dir(machine)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
            self.boot(machine)?;
            self.plug_in(machine)?;
        } else if layout::is_node(machine) && self.daemon_pid(machine).is_some() {
            self.kill_daemon(machine)?;
        }
        if !layout::is_node(machine) {
            return Ok(());
        }
        self.start_daemon(machine)?;
        self.wait_for_daemon(machine, &mut StepPrinter::new(&mut |_| {}))
    }
}

/// Names of the labs that are here.
fn others() -> Vec<String> {
    let found = fs::read_dir("/run/skep-lab").into_iter().flatten().flatten();
    let names = found.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| Layout::new(name).is_ok_and(|lab| lab.file().exists())).collect();
    names.sort();
    names
}

/// Waits for a condition.
fn until<T>(deadline: Duration, what: &str, mut condition: impl FnMut() -> Option<T>) -> Result<T> {
    let found = poll(deadline, Duration::from_millis(5), || condition().ok_or(())).ok();
    found.with_context(|| format!("timed out after {} s waiting for {what}", deadline.as_secs()))
}

/// Repeats `attempt` until it succeeds, and sleeps for `interval` in between.
///
/// # Errors
/// The error of the first attempt that fails after `limit`.
pub fn poll<T, E>(limit: Duration, interval: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let end = Instant::now() + limit;
    loop {
        match attempt() {
            Err(_) if Instant::now() <= end => std::thread::sleep(interval),
            result => return result,
        }
    }
}

/// Runs a command to its end, or kills it at the deadline.
fn output(mut command: Command, deadline: Duration) -> Result<Output> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = i32::try_from(child.id()).ok().and_then(rustix::process::Pid::from_raw);
    let (done, waited) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        if waited.recv_timeout(deadline).is_err_and(|e| e == std::sync::mpsc::RecvTimeoutError::Timeout)
            && let Some(pid) = pid
        {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    });
    let output = child.wait_with_output();
    drop(done);
    let _ = watchdog.join();
    Ok(output?)
}
