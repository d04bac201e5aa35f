//! Injects the scheduled faults into the lab, undoes them, and records the times.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_tests::request;

use crate::events::Absence;
use crate::outage::InjectedFault;
use crate::schedule::{Fault, ScheduledFault, Target};

/// How long undoing a fault is repeated. A daemon doesn't start while its disk is full, and no node joins without a
/// quorum.
const UNDO_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the daemon is stopped, and how long it runs, in turns.
const STARVATION_CYCLE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_millis(25));
/// If a daemon is down for longer, the managers replace the node's tasks.
const NODE_LOSS_DELAY: Duration = Duration::from_secs(3);
/// How long a manager may take to report the leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Injects faults into a lab.
pub(crate) struct Injector<'a> {
    pub(crate) lab: &'a Lab,
    pub(crate) managers: &'a [String],
    /// The start of the run.
    pub(crate) begun: Instant,
    /// No fault starts later than this.
    pub(crate) length: Duration,
    pub(crate) stop: &'a AtomicBool,
    pub(crate) absences: &'a Mutex<Vec<Absence>>,
}

impl Injector<'_> {
    /// Injects the faults of a lane one after the other. Returns when the last one is undone or the run is stopped.
    pub(crate) fn run(&self, lane: &[ScheduledFault]) -> Result<Vec<InjectedFault>> {
        let mut injected = Vec::new();
        for planned in lane {
            if !self.wait(planned.at.saturating_sub(self.begun.elapsed())) || self.begun.elapsed() > self.length {
                break;
            }
            let from = self.begun.elapsed();
            injected.extend(self.inject(planned).with_context(|| format!("{:?} could not be undone", planned.fault))?);
            // Also if the fault has failed: the node may have left before that.
            if let Fault::Demote(number) | Fault::Remove(number) = planned.fault {
                self.absences.lock().push(Absence { node: format!("n{number}"), from, to: self.begun.elapsed() });
            }
        }
        Ok(injected)
    }

    /// Waits. Returns `false` if the run is stopped.
    pub(crate) fn wait(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        while !self.stop.load(Ordering::Relaxed) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            std::thread::sleep(left.min(Duration::from_millis(20)));
        }
        false
    }

    fn inject(&self, planned: &ScheduledFault) -> Result<Option<InjectedFault>> {
        let begun = self.begun.elapsed();
        let (what, nodes) = match self.resolve(&planned.fault) {
            Ok(resolved) => resolved,
            Err(error) => {
                println!("{:7.2} s  {:?}: not possible now: {error:#}", begun.as_secs_f64(), planned.fault);
                return Ok(None);
            }
        };
        if let Err(error) = self.begin(&planned.fault, &nodes) {
            // Another fault prevents this one: for example, the node is off.
            println!("{:7.2} s  {what}: not possible now: {error:#}", begun.as_secs_f64());
            self.end(&planned.fault, &nodes)?;
            return Ok(None);
        }
        println!("{:7.2} s  {what} for {:.1} s", begun.as_secs_f64(), planned.lasts.as_secs_f64());
        match planned.fault {
            Fault::Starve(_) => self.starve(&nodes[0], planned.lasts)?,
            _ => drop(self.wait(planned.lasts)),
        }
        self.end(&planned.fault, &nodes)?;
        let unreachable = self.unreachable(planned, &nodes);
        let nodes = nodes.into_iter().collect();
        Ok(Some(InjectedFault { what, begun, ended: self.begun.elapsed(), nodes, unreachable }))
    }

    /// Describes a fault, and selects the affected nodes.
    ///
    /// # Errors
    /// The fault is for the leader, and there is none. Any other manager instead would be killed again and again while
    /// it starts.
    pub(crate) fn resolve(&self, fault: &Fault) -> Result<(String, Vec<String>)> {
        let one = |target: &Target| match target {
            Target::Node(number) => Ok(format!("n{number}")),
            Target::Leader => self.leader(),
        };
        let named = |numbers: &[usize]| numbers.iter().map(|number| format!("n{number}")).collect::<Vec<_>>();
        let (what, nodes) = match fault {
            Fault::KillDaemon(target) => ("daemon killed", vec![one(target)?]),
            Fault::KillManagers => ("daemons killed", self.managers.to_vec()),
            Fault::KillNode(target) => ("off", vec![one(target)?]),
            Fault::Isolate(nodes) => ("cut off", named(nodes)),
            Fault::DropOneWay(from, to) => ("can't send to the other", named(&[*from, *to])),
            Fault::DropSent(target) => ("can't send", vec![one(target)?]),
            Fault::BlockOverlay(target) => ("overlay blocked", vec![one(target)?]),
            Fault::HangDisk(target) => ("disk hangs", vec![one(target)?]),
            Fault::FillDisk(target) => ("disk full", vec![one(target)?]),
            Fault::Pause(target) => ("daemon stopped", vec![one(target)?]),
            Fault::Starve(target) => ("daemon runs a tenth of the time", vec![one(target)?]),
            Fault::Throttle(nodes, percent) => {
                let nodes = named(nodes);
                return Ok((format!("{} daemon gets {percent} % of a CPU", nodes.join(",")), nodes));
            }
            Fault::Demote(node) => ("demoted", named(&[*node])),
            Fault::Promote(node) => ("promoted", named(&[*node])),
            Fault::Remove(node) => ("removed", named(&[*node])),
        };
        Ok((format!("{} {what}", nodes.join(",")), nodes))
    }

    pub(crate) fn begin(&self, fault: &Fault, nodes: &[String]) -> Result<()> {
        match fault {
            Fault::KillDaemon(_) | Fault::KillManagers => nodes.iter().try_for_each(|node| self.lab.kill_daemon(node)),
            Fault::KillNode(_) => nodes.iter().try_for_each(|node| self.lab.kill(node)),
            Fault::Isolate(_) => {
                // The first group keeps the bridge to which restarted machines are connected.
                let others: Vec<String> = self.lab.nodes().into_iter().filter(|node| !nodes.contains(node)).collect();
                let groups = [format!("{OUTSIDE},{}", others.join(",")), nodes.join(",")];
                self.lab.partition(&groups).map(drop)
            }
            Fault::DropOneWay(..) => self.lab.partition_one_way(&nodes[0], &nodes[1]).map(drop),
            Fault::DropSent(_) => self.lab.partition_one_way(&nodes[0], "").map(drop),
            Fault::FillDisk(_) => nodes.iter().try_for_each(|node| self.lab.fill_disk(node)),
            Fault::HangDisk(_) => self.lab.hang_disk(&nodes[0]),
            Fault::BlockOverlay(_) => self.lab.block_overlay(nodes),
            Fault::Pause(_) => self.lab.pause_daemon(&nodes[0], true),
            Fault::Starve(_) => Ok(()),
            Fault::Throttle(_, percent) => {
                nodes.iter().try_for_each(|node| self.lab.throttle(node, Some(f64::from(*percent) / 100.0)))
            }
            Fault::Demote(_) => self.set_role(&nodes[0], false),
            Fault::Promote(_) => self.set_role(&nodes[0], true),
            Fault::Remove(_) => self.remove(&nodes[0]),
        }
    }

    pub(crate) fn end(&self, fault: &Fault, nodes: &[String]) -> Result<()> {
        match fault {
            Fault::KillDaemon(_) | Fault::KillManagers | Fault::KillNode(_) => {
                nodes.iter().try_for_each(|node| retry(|| self.lab.restart(node)))
            }
            Fault::Isolate(_) | Fault::DropOneWay(..) | Fault::DropSent(_) | Fault::BlockOverlay(_) => {
                retry(|| self.lab.heal().map(drop))
            }
            Fault::HangDisk(_) => retry(|| self.lab.resume_disk(&nodes[0])),
            Fault::FillDisk(_) => nodes.iter().try_for_each(|node| retry(|| self.lab.free_disk(node))),
            Fault::Pause(_) | Fault::Starve(_) => self.lab.pause_daemon(&nodes[0], false),
            // A daemon that was restarted has no limit any more, and one that is down needs none.
            Fault::Throttle(..) => {
                nodes.iter().for_each(|node| drop(self.lab.throttle(node, None)));
                Ok(())
            }
            Fault::Demote(_) => retry(|| self.set_role(&nodes[0], true)).and_then(|()| self.wait_for_group()),
            Fault::Promote(_) => retry(|| self.set_role(&nodes[0], false)).and_then(|()| self.wait_for_group()),
            Fault::Remove(_) => retry(|| self.rejoin(&nodes[0])).and_then(|()| self.wait_for_group()),
        }
    }

    /// Repeatedly stops a daemon and continues it.
    pub(crate) fn starve(&self, node: &str, lasts: Duration) -> Result<()> {
        let until = Instant::now() + lasts;
        while Instant::now() < until {
            self.lab.pause_daemon(node, true)?;
            let continues = self.wait(STARVATION_CYCLE.0);
            self.lab.pause_daemon(node, false)?;
            if !continues || !self.wait(STARVATION_CYCLE.1) {
                break;
            }
        }
        Ok(())
    }

    /// The nodes that can't serve requests during a fault.
    fn unreachable(&self, planned: &ScheduledFault, nodes: &[String]) -> BTreeSet<String> {
        match planned.fault {
            Fault::KillDaemon(_) if planned.lasts > NODE_LOSS_DELAY => nodes.iter().cloned().collect(),
            Fault::KillDaemon(_) | Fault::KillManagers | Fault::FillDisk(_) | Fault::HangDisk(_) => BTreeSet::new(),
            // The node stays ready, so all nodes go on sending requests to its tasks.
            Fault::BlockOverlay(_) => self.lab.nodes().into_iter().collect(),
            // Slow daemons and changed roles don't affect traffic.
            Fault::Pause(_) | Fault::Starve(_) | Fault::Throttle(..) | Fault::Demote(_) | Fault::Promote(_) => {
                BTreeSet::new()
            }
            Fault::Isolate(_) => {
                let left = self.managers.iter().filter(|manager| !nodes.contains(manager)).count();
                // Without a quorum on the clients' side, its nodes continue to send requests to the isolated tasks.
                if left > self.managers.len() / 2 {
                    nodes.iter().cloned().collect()
                } else {
                    self.lab.nodes().into_iter().collect()
                }
            }
            Fault::KillNode(_) | Fault::DropOneWay(..) | Fault::DropSent(_) | Fault::Remove(_) => {
                nodes.iter().cloned().collect()
            }
        }
    }

    fn leader(&self) -> Result<String> {
        let ask = |node: &String| {
            let stream = UnixStream::connect(self.lab.socket(node)).ok()?;
            let (_, nodes) = request(stream, "GET", "/nodes", None, ANSWER_TIMEOUT).ok()?;
            let leader = nodes.as_array()?.iter().find(|node| node["ManagerStatus"]["Leader"] == true)?;
            Some(leader["Description"]["Hostname"].as_str()?.to_owned())
        };
        self.lab.nodes().iter().find_map(ask).context("no manager knows a leader")
    }
}

/// Repeats an operation until it succeeds or the deadline has passed.
pub(crate) fn retry(mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    let until = Instant::now() + UNDO_TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < until => std::thread::sleep(Duration::from_millis(100)),
            done => return done,
        }
    }
}
