//! What really happens, whatever the managers believe. Managers run on none of these machines.

mod balancer;
mod call;
mod clients;
mod clock;
mod container;
mod disk;
mod floating;
mod machine;
mod moves;
mod process;
mod repository;
mod routers;
mod session;
mod standby;
mod steps;
mod tunnel;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Volume};

use clients::Clients;
pub(crate) use disk::{Content, VolumeCopy};
use floating::Takeover;
use machine::Daemon;
pub(crate) use machine::{MAX_NORMAL_LATENCY, NodeMachine};
pub(crate) use process::{End, SlotId, TaskProcess, Workload, reserved_memory};
pub(crate) use repository::Repository;
pub(crate) use routers::DRAIN_TIMEOUT;
use routers::Routers;
pub use steps::ImageFault;
use tunnel::Underlay;
pub(crate) use tunnel::carrier;

use crate::managers::{Managers, Refusal};
use crate::script::{MachineEvent, Timing, WorldChange};

#[derive(Default)]
pub(crate) struct World {
    /// By name, which is also the id of the node.
    pub(crate) machines: BTreeMap<String, NodeMachine>,
    /// All processes that have ever run, in the order of their starts. The position is the process id.
    pub(crate) processes: Vec<TaskProcess>,
    pub(crate) clients: Clients,
    pub(crate) routers: Routers,
    pub(crate) underlay: Underlay,
    pub(crate) repository: Repository,
    /// Each time that a machine has got the floating IP.
    pub(crate) takeovers: Vec<Takeover>,
    last_advance: UnixTime,
}

impl World {
    /// Does everything that is due.
    pub(crate) fn advance(&mut self, managers: &mut Managers, now: UnixTime) {
        let since = std::mem::replace(&mut self.last_advance, now);
        floating::catch_up(&mut self.machines, &mut self.takeovers, since, now);
        self.underlay.catch_up(&mut self.machines, since, now);
        self.routers.follow(&managers.log, &self.processes, now);
        for machine in self.machines.values_mut() {
            session::receive(machine, managers, self.routers.request_time_at(&machine.name), now);
            standby::fence(machine, &mut self.processes, now);
            if machine.is_confirmed && machine.daemon == Daemon::Running {
                standby::apply_orders(machine, &self.processes, now);
            }
            machine.advance(&mut self.processes, &self.routers, now);
        }
        standby::advance(&mut self.machines, now);
        moves::advance(&mut self.machines, &self.processes, &self.repository, now);
        for machine in self.machines.values_mut() {
            session::report(machine, &mut self.processes, &self.routers, managers, now);
        }
        self.clients.measure(&self.machines, &self.processes, managers, now);
    }

    /// The moments at which something happens by itself. Some may have passed.
    pub(crate) fn timers(&self) -> impl Iterator<Item = UnixTime> {
        self.machines
            .values()
            .flat_map(|machine| machine.timers(&self.processes))
            .chain([self.clients.period_end, self.routers.next_tick])
    }

    pub(crate) fn change(&mut self, change: &WorldChange, now: UnixTime) -> Result<(), Refusal> {
        match change {
            WorldChange::RequestTime(time) => self.routers.request_time = *time,
            WorldChange::Path(state, from, to) => self.underlay.set(from, to, *state, now),
            WorldChange::Machine(name, timing) => {
                let machine = self.machines.get_mut(name).ok_or("no such machine")?;
                match *timing {
                    Timing::Latency(time) => machine.latency = time,
                    Timing::PeerLatency(time) => machine.peer_latency = time,
                    Timing::Backlog(time) => machine.backlog_until = now + time,
                    Timing::Drift(percent) => machine.clock.set_drift(percent, now),
                    Timing::ClockOffset(offset_ns) => machine.clock.set_offset(offset_ns),
                }
            }
        }
        Ok(())
    }

    /// Ends the faults of all machines and networks. Clocks stay wrong.
    pub(crate) fn repair(&mut self, now: UnixTime) {
        self.underlay.repair(now);
        for machine in self.machines.values_mut() {
            machine.apply(MachineEvent::Repair, &mut self.processes, now);
            (machine.latency, machine.peer_latency) = (Duration::ZERO, Duration::ZERO);
            machine.backlog_until = machine.backlog_until.min(now);
        }
    }

    /// Has the node of a volume add a snapshot to the repository.
    pub(crate) fn back_up(&mut self, volume: &Volume, now: UnixTime) -> Result<(), Refusal> {
        let machine = self.machines.get_mut(&volume.node_id).filter(|machine| machine.is_connected());
        let machine = machine.ok_or("its node is away")?;
        self.repository.add(&volume.id, machine.disk.back_up(volume.name(), &machine.assignment.volumes, now)?);
        Ok(())
    }

    pub(crate) fn kill(&mut self, service: &str, slot: u64, now: UnixTime) {
        let is_victim = |process: &&mut TaskProcess| {
            process.runs() && process.workload.service == service && process.task().slot == slot
        };
        if let Some(process) = self.processes.iter_mut().find(is_victim) {
            process.end = Some((now, End::Killed));
        }
    }

    /// Whether packets pass between the tunnels of two machines, in both directions.
    pub(crate) fn can_exchange(&self, a: &NodeMachine, b: &NodeMachine, now: UnixTime) -> bool {
        self.underlay.delivers(a, b, &self.machines, now) && self.underlay.delivers(b, a, &self.machines, now)
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &TaskProcess> {
        self.processes.iter().filter(|process| process.runs())
    }

    pub(crate) fn processes_of(&self, service: &Service) -> impl Iterator<Item = &TaskProcess> {
        self.processes.iter().filter(|process| process.task().service_id == service.id)
    }
}
