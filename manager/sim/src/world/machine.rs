//! A machine with its daemon, and the faults of both.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_lifecycle::{Command, Exclusive};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeAssignment, PortAnswer};

use super::balancer::Balancer;
use super::clock::Clock;
use super::container::{Host, TaskRunner};
use super::disk::Disk;
use super::floating::FloatingMember;
use super::moves::Transfer;
use super::routers::Routers;
use super::session::Session;
use super::standby::StandbyMemory;
use super::tunnel::NodeTunnel;
use super::{End, TaskProcess};
use crate::script::MachineEvent;

/// A longer latency is a fault. With a shorter one, all promises about times hold.
pub(crate) const MAX_NORMAL_LATENCY: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Daemon {
    #[default]
    Running,
    /// It keeps its memory and its sockets.
    Paused,
    Stopped,
}

#[derive(Default)]
pub(crate) struct NodeMachine {
    pub(crate) name: String,
    pub(crate) disk: Disk,
    pub(crate) clock: Clock,
    pub(crate) balancer: Balancer,
    pub(crate) floating: FloatingMember,
    pub(super) tunnel: NodeTunnel,
    /// When the last [`MachineEvent`] happened, or the machine was last slow or had a failed disk.
    pub(crate) last_event: UnixTime,
    /// The same without what concerns only its connections to other nodes.
    pub(crate) last_own_event: UnixTime,
    /// When the last message arrives whose latency is a fault.
    pub(crate) slow_until: UnixTime,
    /// Until when its standbys complete no pass.
    pub(crate) backlog_until: UnixTime,
    pub(super) daemon: Daemon,
    /// Since when the whole machine is paused. Its clocks catch up when it resumes.
    pub(super) paused_since: Option<UnixTime>,
    /// The time of a message to or from the managers.
    pub(crate) latency: Duration,
    /// What this machine adds to the time of a message to or from another one.
    pub(crate) peer_latency: Duration,
    /// Whether its daemon has got assignments since it started.
    pub(crate) is_confirmed: bool,
    /// It has got no assignments since its boot, so it starts no job. Models `worker/src/boot/select.rs`.
    pub(super) has_just_booted: bool,
    /// Since when it has had a session without a break.
    pub(crate) connected_since: Option<UnixTime>,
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
        self.daemon == Daemon::Running && !self.is_unreachable
    }

    pub(crate) fn reaches_peers(&self) -> bool {
        self.daemon == Daemon::Running && self.has_peer_network()
    }

    /// Whether its kernel exchanges packets with other nodes.
    pub(crate) fn has_peer_network(&self) -> bool {
        self.paused_since.is_none() && self.peers.unwrap_or(!self.is_unreachable)
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.latency.max(self.peer_latency) > MAX_NORMAL_LATENCY
    }

    /// What a manager finds if it probes the machine while it is not connected.
    pub(super) fn port_answer(&self) -> PortAnswer {
        match self.daemon {
            _ if self.is_unreachable => PortAnswer::None,
            Daemon::Running | Daemon::Paused => PortAnswer::Accepted,
            Daemon::Stopped => PortAnswer::Refused,
        }
    }

    pub(crate) fn apply(&mut self, event: MachineEvent, processes: &mut [TaskProcess], now: UnixTime) {
        match event {
            MachineEvent::PowerOff => {
                self.lose_power(processes, now);
                (self.daemon, self.is_unreachable, self.peers) = (Daemon::Stopped, true, None);
            }
            MachineEvent::StopDaemon => {
                self.daemon = Daemon::Stopped;
                self.lose_memory();
            }
            MachineEvent::PauseDaemon | MachineEvent::PauseMachine if self.daemon == Daemon::Stopped => return,
            MachineEvent::PauseDaemon => self.daemon = Daemon::Paused,
            MachineEvent::PauseMachine => {
                (self.daemon, self.is_unreachable) = (Daemon::Paused, true);
                self.paused_since.get_or_insert(now);
            }
            MachineEvent::Partition => (self.is_unreachable, self.peers) = (true, None),
            MachineEvent::LoseManagers => (self.is_unreachable, self.peers) = (true, Some(true)),
            MachineEvent::LosePeers => self.peers = Some(false),
            MachineEvent::FillDisk => self.disk.is_full = true,
            MachineEvent::FailDisk => self.fail_disk(processes, now),
            MachineEvent::Repair if self.is_connected() && self.reaches_peers() && self.disk.is_writable() => return,
            MachineEvent::Repair => {
                if self.daemon == Daemon::Stopped {
                    self.floating.start_daemon(self.clock.steady(now));
                }
                (self.peers, self.paused_since) = (None, None);
                (self.daemon, self.is_unreachable) = (Daemon::Running, false);
                (self.disk.is_full, self.disk.has_failed) = (false, false);
            }
            MachineEvent::Reboot => self.lose_power(processes, now),
            MachineEvent::LoseVolumes => {
                self.lose_power(processes, now);
                self.disk.volumes.clear();
                self.disk.frozen.clear();
            }
            MachineEvent::ShrinkDisk => self.disk.free_bytes = Some(1 << 20),
            MachineEvent::RemoveBtrfs => self.disk.lacks_btrfs = true,
            MachineEvent::Snapshot => {
                self.snapshot = Some(self.disk.clone());
                return;
            }
            MachineEvent::Reset => {
                let Some(snapshot) = self.snapshot.clone() else { return };
                self.disk = snapshot;
                self.lose_power(processes, now);
            }
        }
        self.last_event = now;
        if event != MachineEvent::LosePeers {
            self.last_own_event = self.last_own_event.max(now);
        }
    }

    fn fail_disk(&mut self, processes: &mut [TaskProcess], now: UnixTime) {
        self.disk.has_failed = true;
        for pid in self.pids() {
            if processes[pid].workload.volume.is_some() {
                processes[pid].end.get_or_insert((now, End::Crashed));
            }
        }
    }

    fn lose_power(&mut self, processes: &mut [TaskProcess], now: UnixTime) {
        self.backlog_until = self.backlog_until.min(now);
        self.containers.values_mut().for_each(|container| container.lose_power(processes, now));
        self.reservations.clear();
        self.has_just_booted = true;
        self.disk.volumes.values_mut().flat_map(|volume| &mut volume.lease).for_each(|lease| lease.1 = now);
        (self.balancer, self.tunnel) = (Balancer::default(), NodeTunnel::default());
        self.floating.boot(self.clock.steady(now), now);
        self.lose_memory();
    }

    fn lose_memory(&mut self) {
        self.transfers.clear();
        self.standby = StandbyMemory::default();
        self.floating.lose_memory();
        (self.session, self.connected_since, self.is_confirmed) = (None, None, false);
    }

    /// Ends the processes whose time is over, and lets the daemon work until all containers wait.
    pub(super) fn advance(&mut self, processes: &mut Vec<TaskProcess>, routers: &Routers, now: UnixTime) {
        for pid in self.pids() {
            let process = &mut processes[pid];
            process.end = process.end.or(process.natural_end().filter(|(at, _)| *at <= now));
        }
        if self.is_slow() {
            self.slow_until = self.slow_until.max(now + self.latency.max(self.peer_latency));
        }
        self.last_event = self.last_event.max(self.slow_until.max(self.backlog_until).min(now));
        if self.disk.has_failed {
            (self.last_event, self.last_own_event) = (now, self.last_own_event.max(now));
        }
        if self.latency > MAX_NORMAL_LATENCY {
            self.last_own_event = now + self.latency;
        }
        if self.daemon != Daemon::Running {
            return;
        }
        let claims = &self.assignment.volumes;
        self.disk.advance_data_versions(claims, None, now);
        let mut host =
            Host { disk: &mut self.disk, claims, reservations: &mut self.reservations, processes, routers, now };
        self.containers
            .values_mut()
            .for_each(|container| container.lifecycle.goal.without_manager = self.is_unreachable);
        let has_just_booted = self.has_just_booted;
        let mut active = Vec::from_iter(self.containers.values_mut());
        active.retain(|container| !(has_just_booted && container.workload.task.job));
        while active.iter_mut().any(|container| container.step(&mut host)) {}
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
            .chain(self.standby.timers())
            .chain(self.session.iter().flat_map(Session::timers))
            .chain(self.balancer.timers())
            .chain(commands)
            .chain(passes)
            .chain(self.disk.images.values().copied())
    }
}
