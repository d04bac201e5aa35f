//! `skep lab`: clusters of many nodes on one machine. The crate `skep-lab` implements them.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use itertools::Itertools as _;
use skep_lab::{
    Impairment, Lab, MachineState, NodeStatus, Plan, Stage, SwarmRole, Topology, demo, guest, layout, leftovers,
    machine,
};

use crate::flags::parse;
use crate::ui::output;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// The subcommands of `skep lab`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Args {
    /// Create a lab, which is a test cluster on this machine. If the lab exists, start its stopped nodes
    Up {
        #[command(flatten)]
        lab: Name,
        /// Number of nodes [default: 3, or the current number in an existing lab]
        #[arg(long)]
        nodes: Option<usize>,
        /// Number of managers [default: up to 3, 1 with --vm, or the current number in an existing lab]
        #[arg(long)]
        managers: Option<usize>,
        /// Only start the daemons, without creating a swarm
        #[arg(long)]
        no_swarm: bool,
        /// Give each node its own data disk of this size (e.g. 1g). Needed for `lab fill` and `lab hang`
        #[arg(long, value_name = "SIZE")]
        disk: Option<String>,
        /// Make the nodes virtual machines, each with its own kernel, memory and disk
        #[arg(long)]
        vm: bool,
        /// Network layout: lan, cloud (a public and a private network) or sites (two providers, and homes behind NAT)
        /// [default: lan, or the current layout of an existing lab]
        #[arg(long)]
        topology: Option<Topology>,
        /// Put these nodes behind 1:1 NAT, as on a cloud: n1,n3 or all
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        nat: Vec<String>,
    },
    /// Show the nodes of a lab and their network
    Status {
        #[command(flatten)]
        lab: Name,
        /// Output format: table or json
        #[arg(long, default_value = "table")]
        format: String,
    },
    /// Run a command on a machine of a lab
    Exec {
        #[command(flatten)]
        lab: Name,
        /// A node (n1, n2, …), or "outside" for a machine that is not in the cluster
        node: String,
        /// Command and arguments
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Simulate a power failure of one or more nodes
    Kill {
        #[command(flatten)]
        lab: Name,
        /// Names of the nodes (e.g. n2)
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Only kill the daemons, and leave the machines running
        #[arg(long)]
        daemon: bool,
        /// Also discard data that was not synced to disk. Needs a lab that was created with --disk
        #[arg(long, conflicts_with = "daemon")]
        lose_cache: bool,
    },
    /// Start stopped nodes. For a running node, kill and restart its daemon
    Restart {
        #[command(flatten)]
        lab: Name,
        /// Names of the nodes (e.g. n2)
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Simulate a network partition between groups of machines
    Partition {
        #[command(flatten)]
        lab: Name,
        /// Groups of comma-separated machines (e.g. n1,n2 n3). A single group is cut off from all other machines. With
        /// several groups, unlisted machines belong to the first
        #[arg(required = true)]
        groups: Vec<String>,
        /// Only drop the packets that the first group sends to the second group, or to all other machines
        #[arg(long)]
        one_way: bool,
        /// Only drop overlay network packets from and to the listed nodes
        #[arg(long, conflicts_with = "one_way")]
        overlay: bool,
    },
    /// Simulate a full data disk. Needs a lab that was created with --disk
    Fill {
        #[command(flatten)]
        lab: Name,
        /// Names of the nodes (e.g. n2)
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Free the space again
        #[arg(long)]
        undo: bool,
    },
    /// Simulate a hanging data disk, on which every write blocks. Needs a lab that was created with --disk
    Hang {
        #[command(flatten)]
        lab: Name,
        /// Names of the nodes (e.g. n2)
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Make the disks work again
        #[arg(long)]
        undo: bool,
    },
    /// Add latency or packet loss between two nodes
    Link {
        #[command(flatten)]
        lab: Name,
        /// A node
        one: String,
        /// Another node
        other: String,
        /// Latency to add in each direction
        #[arg(long, default_value = "0ms")]
        delay: String,
        /// Percentage of packets to drop in each direction
        #[arg(long, default_value = "0")]
        loss: String,
        /// Remove the latency and packet loss
        #[arg(long, conflicts_with_all = ["delay", "loss"])]
        undo: bool,
    },
    /// Simulate an overloaded machine by limiting the CPU time of its daemon
    Throttle {
        #[command(flatten)]
        lab: Name,
        /// Names of the nodes (e.g. n2)
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Percentage of one CPU that each daemon gets, until it restarts
        #[arg(long, default_value = "1")]
        cpu: String,
        /// Remove the limit
        #[arg(long, conflicts_with = "cpu")]
        undo: bool,
    },
    /// Remove all network partitions
    Heal {
        #[command(flatten)]
        lab: Name,
    },
    /// Remove a lab and all of its data
    Down {
        #[command(flatten)]
        lab: Name,
    },
    /// Demonstrate Skep on a temporary lab, in about a minute
    Demo {
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Archive of the whoami image [default: whoami.tar beside this binary]
        #[arg(long, value_name = "FILE")]
        image: Option<PathBuf>,
        /// Instead of the demonstration, keep a lab running with a stack and sample traffic, and serve its dashboard
        #[arg(long)]
        keep: bool,
    },
}

/// Selects a lab.
#[derive(Debug, clap::Args)]
pub(crate) struct Name {
    /// Name of the lab
    #[arg(long = "name", env = "SKEP_LAB", default_value = "lab")]
    name: String,
}

impl Name {
    /// Changes machines of the lab. All names are checked first, so that a typing error changes nothing.
    fn each(
        &self,
        nodes: &[String],
        check: fn(&Lab, &str) -> Result<()>,
        change: impl Fn(&Lab, &str) -> Result<()>,
    ) -> Result<()> {
        let lab = Lab::open(&self.name)?;
        nodes.iter().try_for_each(|node| check(&lab, node))?;
        nodes.iter().try_for_each(|node| change(&lab, node))
    }
}

/// Runs the command.
pub(crate) fn run(args: Args) -> Result<ExitCode> {
    match args {
        Args::Up { lab, nodes, managers, no_swarm, disk, vm, topology, nat } => {
            let existing = Lab::open(&lab.name).ok();
            let topology = topology.or(existing.as_ref().map(Lab::topology)).unwrap_or_default();
            let there = existing.as_ref().map(Lab::size);
            let nodes = nodes.or(there.map(|(nodes, _)| nodes)).unwrap_or(3);
            let of_there = there.filter(|(there, _)| *there == nodes).map(|(_, managers)| managers);
            // Emulated virtual machines are too slow for the short timeouts between managers.
            let managers = managers.or(of_there).unwrap_or(if vm { 1 } else { nodes.min(3) });
            let stage = if no_swarm { Stage::Daemons } else { Stage::Swarm };
            let disk = disk.map(|size| parse::bytes(&size)).transpose()?.map(i64::cast_unsigned);
            let behind_nat = if nat == ["all"] { layout::nodes(nodes).collect() } else { nat.into_iter().collect() };
            up(&Plan {
                stage,
                disk,
                virtual_machines: vm,
                topology,
                behind_nat,
                ..Plan::new(lab.name, nodes, managers)
            })?;
        }
        Args::Status { lab, format } => status(&lab.name, &format)?,
        Args::Exec { lab, node, command } => return exec(&lab.name, &node, &command),
        Args::Kill { lab, nodes, lose_cache: true, .. } => lab.each(&nodes, Lab::known_node, Lab::cut_power)?,
        Args::Kill { lab, nodes, daemon: true, .. } => lab.each(&nodes, Lab::known_node, Lab::kill_daemon)?,
        Args::Kill { lab, nodes, .. } => lab.each(&nodes, Lab::known, Lab::kill)?,
        Args::Restart { lab, nodes } => lab.each(&nodes, Lab::known, Lab::restart)?,
        Args::Partition { lab, groups, overlay: true, .. } => block_overlay(&lab.name, &groups)?,
        Args::Partition { lab, groups, one_way: true, .. } => partition_one_way(&lab.name, &groups)?,
        Args::Partition { lab, groups, one_way: false, .. } => {
            output::line(describe_partition(&lab.name, &Lab::open(&lab.name)?.partition(&groups)?))?;
        }
        Args::Link { lab, one, other, delay, loss, undo } => {
            let loss = loss.trim_end_matches('%').parse().ok().filter(|loss| (0.0..=100.0).contains(loss));
            let loss: f64 = loss.context("--loss is a percentage from 0 to 100, such as 0.5")?;
            let delay = parse::duration(&delay)?;
            let impairment = (!undo).then_some(Impairment { delay, loss });
            Lab::open(&lab.name)?.link(&one, &other, impairment)?;
        }
        Args::Throttle { lab, nodes, cpu, undo } => {
            let percent: f64 = cpu.trim_end_matches('%').parse().context("--cpu is a percentage, such as 0.5")?;
            lab.each(&nodes, Lab::known_node, |lab, node| lab.throttle(node, (!undo).then_some(percent / 100.0)))?;
        }
        Args::Heal { lab } => output::line(describe_partition(&lab.name, &[Lab::open(&lab.name)?.heal()?]))?,
        Args::Fill { lab, nodes, undo: true } => lab.each(&nodes, Lab::known_node, Lab::free_disk)?,
        Args::Fill { lab, nodes, undo: false } => lab.each(&nodes, Lab::known_node, Lab::fill_disk)?,
        Args::Hang { lab, nodes, undo: true } => lab.each(&nodes, Lab::known_node, Lab::resume_disk)?,
        Args::Hang { lab, nodes, undo: false } => lab.each(&nodes, Lab::known_node, Lab::hang_disk)?,
        Args::Down { lab } => {
            if leftovers(&lab.name).is_empty() {
                output::note(format!("there is no lab {}, nor anything left of one", lab.name));
            }
            Lab::down_reporting(&lab.name, &mut |line| output::note(line))?;
        }
        Args::Demo { nodes, image, keep } => {
            let exe = std::env::current_exe()?;
            let image = image.unwrap_or_else(|| exe.with_file_name("whoami.tar"));
            // If the reader has closed standard output, the demonstration continues, and removes its lab.
            let mut say = |text: &str| drop(output::line(text));
            if keep {
                let host =
                    format!("unix://{}", demo::start(&exe, &image, "demo", nodes, &mut say)?.socket("n1").display());
                let binary = exe.display();
                say(&format!(
                    "\nThe lab stays until: {binary} lab down --name demo\nAnother login: {binary} -H {host} ui"
                ));
                say("Its dashboard, until Ctrl-C:");
                return Err(std::process::Command::new(&exe).args(["--host", &host, "ui", "--no-open"]).exec().into());
            }
            demo::run(&exe, &image, "demo", nodes, &mut say)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn partition_one_way(name: &str, groups: &[String]) -> Result<()> {
    let (from, to) = match groups {
        [from] => (from.as_str(), ""),
        [from, to] => (from.as_str(), to.as_str()),
        _ => bail!("a one-way partition has one or two groups, such as: partition --one-way n1 n2,n3"),
    };
    let [from, to] = Lab::open(name)?.partition_one_way(from, to)?;
    output::line(format!("dropped: {}  ->  {}\nundo with: skep lab heal --name {name}", names(&from), names(&to)))
}

fn block_overlay(name: &str, groups: &[String]) -> Result<()> {
    let nodes: Vec<String> = groups.iter().flat_map(|group| group.split(',')).map(str::to_owned).collect();
    Lab::open(name)?.block_overlay(&nodes)?;
    output::line(format!("dropped: overlay networks of {}\nundo with: skep lab heal --name {name}", nodes.join(", ")))
}

/// Creates or completes a lab, and prints how to use it.
fn up(plan: &Plan) -> Result<()> {
    let lab = Lab::up(plan, &std::env::current_exe()?, &mut |line| output::note(line))?;
    show(&lab)?;
    let in_swarm = matches!(plan.stage, Stage::Swarm);
    // Nodes that have left the swarm on purpose are not joined again.
    let is_out = |node: &NodeStatus| in_swarm && node.state == MachineState::Up && node.role == SwarmRole::None;
    let out = lab.status()?.into_iter().filter(is_out).map(|node| node.name).join(", ");
    if !out.is_empty() {
        output::note(format!(
            "\nnot in the swarm yet: {out}; if they have left it, `skep swarm join` lets them join again"
        ));
    }
    let first = if in_swarm { "node ls" } else { "swarm init" };
    output::note(format!("\nA node's daemon: skep lab exec --name {} n1 -- skep {first}", plan.name));
    output::note(format!("What it logs:    {}", lab.log("n1").display()));
    Ok(())
}

fn status(name: &str, format: &str) -> Result<()> {
    let lab = Lab::open(name)?;
    match format {
        "json" => output::line(serde_json::to_string_pretty(&serde_json::to_value(lab.status()?)?)?),
        "table" => {
            show(&lab)?;
            output::note(format!("\n{}", lab.diagram()));
            let lacks = lab.lacks().iter().join(", ");
            if !lacks.is_empty() {
                output::note(format!("\nincomplete: {lacks}; to repair it: skep lab up --name {name}"));
            }
            Ok(())
        }
        other => bail!("unknown format {other:?}: use table or json"),
    }
}

fn names(machines: &BTreeSet<String>) -> String {
    machines.iter().join(", ")
}

/// Describes which nodes can reach each other after a partition.
fn describe_partition(lab: &str, sides: &[BTreeSet<String>]) -> String {
    match sides {
        [all] => format!("connected: {}", names(all)),
        parted => {
            let groups: Vec<String> = parted.iter().filter(|side| !side.is_empty()).map(names).collect();
            format!("cut off from each other: {}\nundo with: skep lab heal --name {lab}", groups.join("  |  "))
        }
    }
}

fn exec(name: &str, node: &str, command: &[String]) -> Result<ExitCode> {
    let (program, args) = command.split_first().context("give a command")?;
    // On a lab's node, `skep` is this binary, even if it isn't in PATH.
    let program =
        if program == "skep" { std::env::current_exe()?.to_string_lossy().into_owned() } else { program.clone() };
    let status = Lab::open(name)?.exec(node, &program)?.args(args).status()?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

fn show(lab: &Lab) -> Result<()> {
    let nodes = lab.status()?;
    if output::terminal_width().is_some() {
        let mut table = Table::new(&nodes);
        table.column("Name", "NAME", |node| &node.name).essential();
        table.column("Address", "ADDRESS", |node| &node.address);
        table.column("Role", "ROLE", |node| node.role);
        table.column("State", "STATE", |node| node.state).essential().tone(state_tone);
        table.column("Socket", "SOCKET", |node| node.socket.to_string_lossy()).low_priority();
        return table.print_as(None);
    }
    // Scripts rely on these fixed widths.
    output::line(format!("{:<6} {:<16} {:<9} {:<12} SOCKET", "NAME", "ADDRESS", "ROLE", "STATE"))?;
    nodes.iter().try_for_each(|NodeStatus { name, address, role, state, socket }| {
        output::line(format!("{name:<6} {address:<16} {role:<9} {state:<12} {}", socket.display()))
    })
}

fn state_tone(state: &str) -> Tone {
    if state == MachineState::Up.to_string() { Tone::Good } else { Tone::Bad }
}

/// Runs a helper process of a lab; `None` if the arguments are for no helper. Called while the process has one thread.
pub(crate) fn helper(args: &[String]) -> Option<Result<u8>> {
    let (verb, rest) = args.split_first()?;
    match verb.as_str() {
        machine::INIT => Some(machine::init_main(rest).map(|()| 0)),
        guest::GUEST => Some(guest::guest_main(rest)),
        machine::ENTER => Some(machine::enter_main(rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_reported() {
        let side = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let parted = describe_partition("x", &[side(&["n1"]), side(&["n2", "n3", "outside"])]);
        assert_eq!(parted, "cut off from each other: n1  |  n2, n3, outside\nundo with: skep lab heal --name x");
        assert_eq!(describe_partition("x", &[side(&["n1", "n2"])]), "connected: n1, n2");
    }
}
