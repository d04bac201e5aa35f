//! A machine with its daemon, and the faults of both.

use std::collections::BTreeMap;

use skep_lifecycle::{Command, Exclusive};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeAssignment, PortAnswer};

use super::TaskProcess;
use super::container::{Host, TaskRunner};
use super::disk::Disk;
use super::moves::Transfer;
use super::routers::Routers;
use super::session::Session;
use super::standby::StandbyMemory;
use crate::script::MachineEvent;

#[derive(Default)]
pub(crate) struct NodeMachine {
    pub(crate) name: String,
    pub(crate) disk: Disk,
    /// When the last [`MachineEvent`] happened.
    pub(crate) last_event: UnixTime,
    pub(super) is_daemon_stopped: bool,
    pub(crate) is_unreachable: bool,
    /// Whether it reaches its standbys and their primaries, if that differs from the rest.
    peers: Option<bool>,
    pub(super) standby: StandbyMemory,
    snapshot: Option<Disk>,
    pub(super) reservations: BTreeMap<OwnedTaskId, Exclusive>,
    /// By the id of the task.
    pub(super) containers: BTreeMap<String, TaskRunner>,
    pub(super) assignment: NodeAssignment,
    /// By the id of the move.
    pub(super) transfers: BTreeMap<String, Transfer>,
    pub(super) session: Option<Session>,
}

impl NodeMachine {
    pub(crate) fn new(name: String) -> Self {
        let disk = Disk { serial_number: name.bytes().map(u64::from).sum(), ..Disk::default() };
        Self { name, disk, ..Self::default() }
    }

    pub(crate) fn is_connected(&self) -> bool {
        !self.is_daemon_stopped && !self.is_unreachable
    }

    pub(crate) fn reaches_peers(&self) -> bool {
        !self.is_daemon_stopped && self.peers.unwrap_or(!self.is_unreachable)
    }

    /// What a manager finds if it probes the machine while it is not connected.
    pub(super) fn port_answer(&self) -> PortAnswer {
        if self.is_unreachable { PortAnswer::None } else { PortAnswer::Refused }
    }

    pub(crate) fn apply(&mut self, event: MachineEvent, processes: &mut [TaskProcess], now: UnixTime) {
        match event {
            MachineEvent::PowerOff => {
                self.lose_power(processes, now);
                (self.is_daemon_stopped, self.is_unreachable) = (true, true);
            }
            MachineEvent::StopDaemon => {
                self.is_daemon_stopped = true;
                self.transfers.clear();
                self.standby = StandbyMemory::default();
            }
            MachineEvent::Partition => (self.is_unreachable, self.peers) = (true, None),
            MachineEvent::LoseManagers => (self.is_unreachable, self.peers) = (true, Some(true)),
            MachineEvent::LosePeers => self.peers = Some(false),
            MachineEvent::FillDisk => self.disk.is_full = true,
            MachineEvent::Repair if self.is_connected() && self.reaches_peers() && !self.disk.is_full => return,
            MachineEvent::Repair => {
                self.peers = None;
                (self.is_daemon_stopped, self.is_unreachable, self.disk.is_full) = (false, false, false);
            }
            MachineEvent::Reboot => self.lose_power(processes, now),
            MachineEvent::LoseVolumes => {
                self.lose_power(processes, now);
                self.disk.volumes.clear();
                self.disk.frozen.clear();
            }
            MachineEvent::ShrinkDisk => self.disk.free_bytes = Some(1 << 20),
            MachineEvent::Snapshot => self.snapshot = Some(self.disk.clone()),
            MachineEvent::Reset => {
                let Some(snapshot) = self.snapshot.clone() else { return };
                self.disk = snapshot;
                self.lose_power(processes, now);
            }
        }
        self.last_event = now;
    }

    fn lose_power(&mut self, processes: &mut [TaskProcess], now: UnixTime) {
        self.containers.values_mut().for_each(|container| container.lose_power(processes, now));
        self.reservations.clear();
        self.disk.volumes.values_mut().flat_map(|volume| &mut volume.lease).for_each(|lease| lease.1 = now);
        self.transfers.clear();
        self.standby = StandbyMemory::default();
        self.session = None;
    }

    /// Ends the processes whose time is over, and lets the daemon work until all containers wait.
    pub(super) fn advance(&mut self, processes: &mut Vec<TaskProcess>, routers: &Routers, now: UnixTime) {
        for pid in self.pids() {
            let process = &mut processes[pid];
            process.end = process.end.or(process.natural_end().filter(|(at, _)| *at <= now));
        }
        if self.is_daemon_stopped {
            return;
        }
        let claims = &self.assignment.volumes;
        self.disk.advance_data_versions(claims, None, now);
        let mut host =
            Host { disk: &mut self.disk, claims, reservations: &mut self.reservations, processes, routers, now };
        self.containers
            .values_mut()
            .for_each(|container| container.lifecycle.goal.without_manager = self.is_unreachable);
        while self.containers.values_mut().any(|container| container.step(&mut host)) {}
        self.containers.retain(|_, container| container.lifecycle.next() != Command::Forget);
    }

    pub(super) fn pids(&self) -> impl Iterator<Item = usize> {
        self.containers.values().filter_map(|container| container.pid)
    }

    pub(super) fn timers(&self, processes: &[TaskProcess]) -> impl Iterator<Item = UnixTime> {
        let ends = self.pids().filter_map(|pid| Some(processes[pid].natural_end()?.0));
        let commands = self.containers.values().filter_map(|container| Some(container.timer?.1));
        let passes = self.transfers.values().filter_map(|transfer| transfer.pass_end);
        let leases = self.disk.volumes.values().filter_map(|volume| Some(volume.lease?.1));
        ends.chain(leases)
            .chain(self.standby.next_request)
            .chain(commands)
            .chain(passes)
            .chain(self.disk.images.values().copied())
    }
}
