//! What really happens, whatever the managers believe. Managers run on none of these machines.

mod clients;
mod container;
mod disk;
mod machine;
mod moves;
mod process;
mod routers;
mod session;
mod standby;
mod steps;

use std::collections::BTreeMap;

use skep_proto::time::UnixTime;
use skep_proto::v1::Service;

use clients::Clients;
pub(crate) use disk::Content;
pub(crate) use machine::NodeMachine;
pub(crate) use process::{End, SlotId, TaskProcess, Workload, reserved_memory};
use routers::Routers;
pub use steps::ImageFault;

use crate::managers::Managers;

#[derive(Default)]
pub(crate) struct World {
    /// By name, which is also the id of the node.
    pub(crate) machines: BTreeMap<String, NodeMachine>,
    /// All processes that have ever run, in the order of their starts. The position is the process id.
    pub(crate) processes: Vec<TaskProcess>,
    pub(crate) clients: Clients,
    pub(crate) routers: Routers,
}

impl World {
    /// Does everything that is due.
    pub(crate) fn advance(&mut self, managers: &mut Managers, now: UnixTime) {
        self.routers.follow(&managers.log, &self.processes, now);
        for machine in self.machines.values_mut() {
            session::receive(machine, managers, now);
            standby::fence(machine, &mut self.processes, now);
            if machine.is_connected() {
                standby::apply_orders(machine, &self.processes, now);
            }
            machine.advance(&mut self.processes, &self.routers, now);
        }
        standby::advance(&mut self.machines, now);
        moves::advance(&mut self.machines, &self.processes, now);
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

    pub(crate) fn kill(&mut self, service: &str, slot: u64, now: UnixTime) {
        let is_victim = |process: &&mut TaskProcess| {
            process.runs() && process.workload.service == service && process.task().slot == slot
        };
        if let Some(process) = self.processes.iter_mut().find(is_victim) {
            process.end = Some((now, End::Killed));
        }
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &TaskProcess> {
        self.processes.iter().filter(|process| process.runs())
    }

    pub(crate) fn processes_of(&self, service: &Service) -> impl Iterator<Item = &TaskProcess> {
        self.processes.iter().filter(|process| process.task().service_id == service.id)
    }

    /// Whether all machines have been connected since this moment, and nothing has happened to them.
    pub(crate) fn is_fault_free_since(&self, moment: UnixTime) -> bool {
        self.machines.values().all(|machine| machine.is_connected() && machine.last_event < moment)
    }
}
