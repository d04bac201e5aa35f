//! What `skep lab status` shows about each node.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use serde::Serialize;

use crate::Lab;

/// How long a daemon may take to tell its role.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// One line of `lab status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeStatus {
    /// `n1` …
    pub name: String,
    /// Address on the lab's network.
    pub address: String,
    /// The node's role in its swarm.
    pub role: SwarmRole,
    /// The state of its machine and daemon.
    pub state: MachineState,
    /// Engine API.
    pub socket: PathBuf,
}

/// The role of a node in its swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SwarmRole {
    /// A manager.
    Manager,
    /// A worker.
    Worker,
    /// The node is in no swarm, or it is not up.
    #[serde(rename = "-")]
    None,
    /// The daemon did not answer in time, as when the managers have no quorum.
    #[serde(rename = "?")]
    Unknown,
}

/// The state of a node's machine and daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineState {
    /// The daemon runs and is connected.
    Up,
    /// The machine is not connected to the switch.
    #[serde(rename = "no network")]
    NoNetwork,
    /// The machine runs without its daemon.
    #[serde(rename = "daemon down")]
    DaemonDown,
    /// The machine does not run.
    Off,
}

impl fmt::Display for SwarmRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for MachineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Lab {
    /// Every node as it is now.
    pub fn status(&self) -> Result<Vec<NodeStatus>> {
        std::thread::scope(|scope| {
            // Asks in parallel, because daemons may be slow.
            let asked: Vec<_> = self.nodes().into_iter().map(|node| scope.spawn(|| self.node_status(node))).collect();
            asked
                .into_iter()
                .map(|node| node.join().unwrap_or_else(|_| bail!("the thread that queries a node's status panicked")))
                .collect()
        })
    }

    fn node_status(&self, name: String) -> Result<NodeStatus> {
        let state = match (self.init(&name).is_ok(), self.cable(&name), self.daemon_pid(&name)) {
            (false, _, _) => MachineState::Off,
            (true, _, None) => MachineState::DaemonDown,
            (true, false, Some(_)) => MachineState::NoNetwork,
            (true, true, Some(_)) => MachineState::Up,
        };
        Ok(NodeStatus {
            address: self.address(&name)?,
            role: if state == MachineState::Up { self.role(&name) } else { SwarmRole::None },
            state,
            socket: self.socket(&name),
            name,
        })
    }

    /// The node's role in its swarm.
    fn role(&self, node: &str) -> SwarmRole {
        let args = ["info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}"];
        let answer = self.skep_within(STATUS_TIMEOUT, node, &args);
        let answer = answer.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
        match answer.as_deref() {
            Ok("active true") => SwarmRole::Manager,
            Ok("active false") => SwarmRole::Worker,
            Ok("") | Err(_) => SwarmRole::Unknown,
            Ok(_) => SwarmRole::None,
        }
    }
}
