//! Starts the processes of the agents, and sends them orders.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;

use crate::agent::{self, Order, Traffic};

/// Each agent has three descriptors at most, and a process may be limited to 20,000.
const AGENTS_PER_PROCESS: u32 = 5000;

/// The processes end when this is dropped.
pub(crate) struct Fleet<'a> {
    lab: &'a Lab,
    processes: Vec<(Child, ChildStdin, BufReader<ChildStdout>)>,
}

impl<'a> Fleet<'a> {
    /// Routes the addresses of agents to the outside machine.
    pub(crate) fn new(lab: &'a Lab) -> Result<Self> {
        ip(lab, OUTSIDE, &format!("route add local {} dev lo", agent::SUBNET))?;
        for node in lab.nodes() {
            ip(lab, &node, &format!("route add {} via {}", agent::SUBNET, lab.address(OUTSIDE)?))?;
        }
        Ok(Self { lab, processes: Vec::new() })
    }

    /// Lets agents join. Their processes answer orders when all have their certificates.
    pub(crate) fn start(&mut self, nodes: u32) -> Result<()> {
        let token = self.lab.skep_ok("n1", &["swarm", "join-token", "--quiet", "worker"])?;
        let address = |node: &String| Ok(format!("{}:2377", self.lab.address(node)?));
        let managers = self.lab.nodes()[..crate::MANAGERS].iter().map(address).collect::<Result<Vec<_>>>()?;
        for first in (0..nodes).step_by(AGENTS_PER_PROCESS as usize) {
            let count = AGENTS_PER_PROCESS.min(nodes - first);
            let mut command = self.lab.exec(OUTSIDE, &std::env::current_exe()?.to_string_lossy())?;
            command.args(["agents", &first.to_string(), &count.to_string(), token.trim()]).args(&managers);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let (input, output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
            self.processes.push((child, input, BufReader::new(output)));
        }
        Ok(())
    }

    pub(crate) fn send(&mut self, order: &Order) -> Result<Traffic> {
        for (_, input, _) in &mut self.processes {
            writeln!(input, "{}", serde_json::to_string(order)?)?;
        }
        let mut sum = Traffic::default();
        for (_, _, output) in &mut self.processes {
            let mut line = String::new();
            output.read_line(&mut line)?;
            sum += serde_json::from_str(&line).context("a process of agents has ended")?;
        }
        Ok(sum)
    }

    /// The first agents stop, and their addresses answer nothing any more.
    pub(crate) fn lose(&mut self, nodes: u32) -> Result<Traffic> {
        let mut routes = self.lab.exec(OUTSIDE, "ip")?.args(["-batch", "-"]).stdin(Stdio::piped()).spawn()?;
        let mut input = routes.stdin.take().context("no pipe")?;
        (0..nodes)
            .try_for_each(|number| writeln!(input, "route add blackhole {} table local", agent::address(number)))?;
        drop(input);
        ensure!(routes.wait()?.success(), "the routes of lost nodes were not added");
        self.send(&Order::Lose(nodes))
    }
}

impl Drop for Fleet<'_> {
    fn drop(&mut self) {
        for (child, ..) in &mut self.processes {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn ip(lab: &Lab, machine: &str, words: &str) -> Result<()> {
    let output = lab.exec(machine, "ip")?.args(words.split(' ')).output()?;
    ensure!(output.status.success(), "ip {words}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
