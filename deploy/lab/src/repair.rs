//! Finds the missing parts of a lab, and creates them. The steps are idempotent, so the same code builds a new lab,
//! completes an interrupted set-up, and repairs a lab whose switch or nodes have died.
//!
//! [`lacking`] is the pure decision. It never replaces a working part, and does not change the membership of a complete
//! swarm.

use std::fmt;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use skep_common::file::replace;

use crate::layout::{SWITCH, is_node};
use crate::machine::Init;
use crate::progress::{STEP, StepPrinter};
use crate::{Lab, Stage, nat, netlink, switch};

/// How often a node tries to enter the swarm, and the pause before it tries again.
const ATTEMPTS: usize = 20;
const RETRY: Duration = Duration::from_secs(1);

/// A missing part of a lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MissingPart {
    /// The switch is off.
    Switch,
    /// A machine is off.
    Machine(String),
    /// A machine runs, but is not connected to the switch.
    Cable(String),
    /// A node is on and its daemon does not run.
    Daemon(String),
    /// The creation of the swarm is incomplete.
    Swarm,
}

impl fmt::Display for MissingPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switch => f.write_str("the switch is off"),
            Self::Machine(name) => write!(f, "{name} is off"),
            Self::Cable(name) => write!(f, "{name} is not on the network"),
            Self::Daemon(name) => write!(f, "the daemon of {name} is down"),
            Self::Swarm => f.write_str("the swarm is not complete"),
        }
    }
}

/// The observed state of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObservedMachine {
    /// Its name.
    pub(crate) name: String,
    /// It runs.
    pub(crate) on: bool,
    /// Its cable leads to the switch that runs now.
    pub(crate) cable: bool,
    /// Whether its daemon runs; `None` if it should have no daemon.
    pub(crate) daemon: Option<bool>,
}

/// The missing parts, in the order of their repair.
pub(crate) fn lacking(switch: bool, machines: &[ObservedMachine], swarm: bool) -> Vec<MissingPart> {
    let mut lacks = Vec::new();
    if !switch {
        lacks.push(MissingPart::Switch);
    }
    for seen in machines {
        let name = || seen.name.clone();
        match (seen.on, seen.cable) {
            (false, _) => lacks.push(MissingPart::Machine(name())),
            (true, false) => lacks.push(MissingPart::Cable(name())),
            (true, true) => {}
        }
        if seen.on && seen.daemon == Some(false) {
            lacks.push(MissingPart::Daemon(name()));
        }
    }
    if !swarm {
        lacks.push(MissingPart::Swarm);
    }
    lacks
}

/// The two machines of a veth pair. The kernel removes the pair when either machine stops.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cable {
    switch: Init,
    machine: Init,
}

impl Lab {
    /// Lists the missing parts of this lab.
    pub fn lacks(&self) -> Vec<MissingPart> {
        let record = &self.record;
        let daemons = record.stage >= Stage::Daemons;
        let seen: Vec<ObservedMachine> = self
            .machines()
            .into_iter()
            .map(|name| ObservedMachine {
                on: self.init(&name).is_ok(),
                cable: self.cable(&name),
                daemon: (daemons && is_node(&name)).then(|| self.daemon_pid(&name).is_some()),
                name,
            })
            .collect();
        lacking(self.init(SWITCH).is_ok(), &seen, record.stage < Stage::Swarm || record.swarm_made)
    }

    /// The names of all machines except the switch, in the order in which they boot.
    fn machines(&self) -> Vec<String> {
        self.network.hosts.iter().map(|host| host.name.clone()).collect()
    }

    /// Gives the lab all that it lacks.
    pub(crate) fn complete(&mut self, say: &mut dyn FnMut(&str)) -> Result<()> {
        let mut progress = StepPrinter::new(say);
        if self.init(SWITCH).is_err() {
            self.boot(SWITCH)?;
        }
        switch::make(&self.init(SWITCH)?, &self.network)?;
        for machine in self.machines() {
            if self.init(&machine).is_err() {
                self.boot(&machine)?;
            }
            if !self.cable(&machine) {
                self.plug_in(&machine)?;
            }
            if self.record.stage >= Stage::Daemons && is_node(&machine) && self.daemon_pid(&machine).is_none() {
                self.start_daemon(&machine)?;
            }
        }
        if self.record.stage >= Stage::Daemons {
            for node in self.nodes() {
                self.wait_for_daemon(&node, &mut progress)?;
            }
        }
        if self.record.stage >= Stage::Swarm && !self.record.swarm_made {
            self.make_swarm(&mut progress)?;
            self.record.swarm_made = true;
            self.remember()?;
        }
        Ok(())
    }

    /// Saves the lab's record.
    pub(crate) fn remember(&self) -> Result<()> {
        Ok(replace(&self.layout.file(), &serde_json::to_vec_pretty(&self.record)?)?)
    }

    pub(crate) fn boot(&self, name: &str) -> Result<()> {
        let file = self.layout.init_file(name);
        fs::create_dir_all(self.layout.run_dir().join(name))?;
        let machine = Init::boot(&self.record.exe, &file, name)?;
        // A virtual machine has a disk anyway.
        if !is_node(name) || self.record.virtual_machines {
            return Ok(());
        }
        self.attach_disk(name, &machine).inspect_err(|_| {
            // Without its disk the node must not start: it would write to the host's disk.
            let _ = machine.kill();
        })
    }

    pub(crate) fn plug_in(&self, name: &str) -> Result<()> {
        let host = self.host(name)?;
        let cable = Cable { switch: self.init(SWITCH)?, machine: self.init(name)? };
        switch::plug_in(&cable.switch, &cable.machine, host)?;
        if self.record.virtual_machines && is_node(name) {
            self.start_guest(host)?;
        } else {
            switch::on(&cable.machine, async |handle| netlink::configure(handle, &host.interfaces).await)?;
        }
        if let Some(kind) = host.nat {
            nat::translate(&cable.machine, kind, host.address)?;
        }
        Ok(replace(&self.layout.cable_file(name), &serde_json::to_vec(&cable)?)?)
    }

    /// Whether a machine's cable leads to the switch that runs now.
    pub(crate) fn cable(&self, name: &str) -> bool {
        let file = fs::read(self.layout.cable_file(name)).ok();
        let cable: Option<Cable> = file.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let (Ok(switch), Ok(machine)) = (self.init(SWITCH), self.init(name)) else { return false };
        cable == Some(Cable { switch, machine })
    }

    /// Creates the swarm, or continues an interrupted creation.
    fn make_swarm(&self, progress: &mut StepPrinter<'_>) -> Result<()> {
        let (managers, all) = (self.record.managers, self.nodes());
        let Some((first, others)) = all.split_first() else { return Ok(()) };
        let address = self.swarm_address(first)?;
        // As with Docker, the first node must be told which of several addresses to use. A virtual machine has one
        // more, on its link to the lab. The other nodes detect theirs.
        let has_several_addresses = self.host(first)?.interfaces.len() > 1 || self.record.virtual_machines;
        let flags = if has_several_addresses { &["--advertise-addr", &address][..] } else { &[] };
        self.enter_swarm(first, &[&["swarm", "init"], flags].concat(), progress)?;
        let token = |role: &str| -> Result<String> {
            Ok(self.skep_ok_within(STEP, first, &["swarm", "join-token", "--quiet", role])?.trim().to_owned())
        };
        let (manager, worker) =
            progress.call("the tokens of the swarm", || Ok((token("manager")?, token("worker")?)))?;
        for (i, node) in others.iter().enumerate() {
            let token = if i + 1 < managers { &manager } else { &worker };
            let to = format!("{address}:2377");
            self.enter_swarm(node, &["swarm", "join", "--token", token, &to], progress)?;
        }
        Ok(())
    }

    /// Runs the command that creates or joins a swarm, unless the node is a member already. First waits for an earlier
    /// request that the daemon may still be processing. Retries, because calls between nodes can time out on a busy
    /// machine.
    fn enter_swarm(&self, node: &str, command: &[&str], progress: &mut StepPrinter<'_>) -> Result<()> {
        let (end, what) = (Instant::now() + STEP, format!("{node} to enter the swarm"));
        let mut failed = None;
        for _ in 0..ATTEMPTS {
            if self.settled(node, progress)? {
                progress.done(&format!("{node} is in the swarm"));
                return Ok(());
            }
            if failed.is_some() {
                std::thread::sleep(RETRY);
            }
            if Instant::now() > end {
                break;
            }
            failed = progress.call(&what, || self.skep_ok_within(STEP, node, command)).err();
        }
        if self.settled(node, progress)? {
            return Ok(());
        }
        Err(failed.unwrap_or_else(|| anyhow!("{node} did not enter the swarm")))
    }

    /// Whether a node is in a swarm. Waits while its state is pending.
    fn settled(&self, node: &str, progress: &mut StepPrinter<'_>) -> Result<bool> {
        let state = progress.wait(STEP, &format!("{node} to enter the swarm"), || {
            let state = self.skep_ok(node, &["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok()?;
            let state = state.trim().to_owned();
            (state != "pending").then_some(state)
        })?;
        match state.as_str() {
            "active" => Ok(true),
            "inactive" => Ok(false),
            other => bail!("{node} reports the swarm state {other:?}; see {}", self.log(node).display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(name: &str, on: bool, cable: bool, daemon: Option<bool>) -> ObservedMachine {
        ObservedMachine { name: name.to_owned(), on, cable, daemon }
    }

    #[test]
    fn missing_parts_are_found_after_any_interruption() {
        let said = |switch, machines: &[ObservedMachine], swarm| {
            lacking(switch, machines, swarm).iter().map(MissingPart::to_string).collect::<Vec<_>>().join("; ")
        };
        let whole = [seen("outside", true, true, None), seen("n1", true, true, Some(true))];
        assert_eq!(said(true, &whole, true), "");
        assert_eq!(said(true, &whole, false), "the swarm is not complete");
        let cut = [seen("outside", true, false, None), seen("n1", true, false, Some(true))];
        let expected = "the switch is off; outside is not on the network; n1 is not on the network";
        assert_eq!(said(false, &cut, true), expected);
        for (node, expected) in [
            (seen("n1", false, false, Some(false)), "n1 is off"),
            (seen("n1", true, false, Some(false)), "n1 is not on the network; the daemon of n1 is down"),
            (seen("n1", true, true, Some(false)), "the daemon of n1 is down"),
            (seen("n1", true, true, None), ""),
        ] {
            assert_eq!(said(true, &[node], true), expected);
        }
    }
}
