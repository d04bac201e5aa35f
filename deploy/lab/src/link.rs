//! Slow and lossy connections between nodes, by the kernel's network emulator (netem).

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::topology::interface_name;
use crate::{COMMAND_DEADLINE, Lab, output};

/// Maximum node number for an impaired link. Each node needs a class of the queueing discipline.
const MAX_NODE: usize = 15;

/// Delay and loss of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Impairment {
    /// The added delay.
    pub delay: Duration,
    /// Packet loss in percent.
    pub loss: f64,
}

impl Lab {
    /// Adds delay or packet loss between two nodes; `None` removes it.
    ///
    /// # Errors
    /// The nodes' kernel has no network emulator, or a node is off.
    pub fn link(&self, one: &str, other: &str, impairment: Option<Impairment>) -> Result<()> {
        self.known_node(one)?;
        self.known_node(other)?;
        ensure!(one != other, "a node has no connection to itself: name two nodes");
        for (from, to) in [(one, other), (other, one)] {
            let class = self.nodes().iter().position(|node| node == to).unwrap_or_default() + 1;
            ensure!(
                class <= MAX_NODE,
                "can't change the link to {to}: only links to the first {MAX_NODE} nodes can be changed"
            );
            let interface = interface_name(self.host(from)?.swarm_interface());
            for (words, may_fail) in commands(&interface, &self.swarm_address(to)?, class, impairment) {
                let mut tc = self.exec(from, "tc")?;
                tc.args(words.split(' ')).stdin(Stdio::null());
                let done = output(tc, COMMAND_DEADLINE)?;
                if !done.status.success() && !may_fail {
                    let why = String::from_utf8_lossy(&done.stderr).trim().replace('\n', " ");
                    bail!("tc on {from}: {why}; if its kernel has no netem, make the lab with --vm");
                }
            }
        }
        Ok(())
    }
}

/// The `tc` commands for packets to an address, each with whether it may fail.
fn commands(interface: &str, address: &str, class: usize, impairment: Option<Impairment>) -> Vec<(String, bool)> {
    let forget = (format!("filter del dev {interface} parent 1: prio {class}"), true);
    let Some(Impairment { delay, loss }) = impairment else {
        return vec![forget, (format!("qdisc del dev {interface} parent 1:{:x}", class + 1), true)];
    };
    // Packets that match no filter use the first class, without impairment.
    let everything = ["0"; 16].join(" ");
    vec![
        (format!("qdisc replace dev {interface} root handle 1: prio bands 16 priomap {everything}"), false),
        (
            format!(
                "qdisc replace dev {interface} parent 1:{:x} netem delay {}us loss {loss}%",
                class + 1,
                delay.as_micros()
            ),
            false,
        ),
        forget,
        (
            format!(
                "filter add dev {interface} parent 1: protocol ip prio {class} u32 match ip dst {address}/32 flowid 1:{:x}",
                class + 1
            ),
            false,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_to_one_node_get_their_own_class() {
        let wanted = Impairment { delay: Duration::from_millis(20), loss: 0.5 };
        let said: Vec<String> =
            commands("eth0", "10.0.0.9", 9, Some(wanted)).into_iter().map(|(words, _)| words).collect();
        assert_eq!(said[1], "qdisc replace dev eth0 parent 1:a netem delay 20000us loss 0.5%");
        assert!(said[3].ends_with("prio 9 u32 match ip dst 10.0.0.9/32 flowid 1:a"), "{}", said[3]);
        let undone = commands("eth0", "10.0.0.9", 9, None);
        assert!(undone.iter().all(|(_, may_fail)| *may_fail));
        assert_eq!(undone[1].0, "qdisc del dev eth0 parent 1:a");
    }
}
