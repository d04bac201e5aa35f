//! Programs, and the record of each process that runs one.

use std::rc::Rc;
use std::time::Duration;

use skep_lifecycle::Answer;
use skep_proto::time::UnixTime;
use skep_proto::v1::{MountType, Task, TaskAssignment, TaskSpec};

use super::Content;
use crate::managers::INGRESS;
use crate::script::Behaviour;

/// The service with this name has no first page: it answers the probe of its node with 503.
const API: &str = "rpc";
pub(super) const READINESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Succeeded,
    Crashed,
    Killed,
    /// The managers have ordered it.
    Stopped,
    PowerLoss,
}

/// The place of a task: a number in a replicated service, a node in a global one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct SlotId<'a> {
    service_id: &'a str,
    number: u64,
    node: Option<&'a str>,
}

/// What a machine needs to know to run a task.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) task: Task,
    pub(crate) spec: TaskSpec,
    /// The name of the service.
    pub(crate) service: String,
    pub(crate) program: Behaviour,
    pub(crate) volume: Option<String>,
    pub(super) has_anonymous_volume: bool,
}

#[derive(Debug)]
pub(crate) struct TaskProcess {
    pub(crate) workload: Rc<Workload>,
    pub(crate) started: UnixTime,
    /// When it got its stop signal.
    pub(crate) signalled: Option<UnixTime>,
    pub(crate) end: Option<(UnixTime, End)>,
    /// What its volume contained at its start.
    pub(crate) initial_content: Content,
    /// Whether the managers have stored a report of its machine since its start.
    pub(crate) is_reported: bool,
}

impl<'a> SlotId<'a> {
    pub(crate) fn of(task: &'a Task) -> Self {
        Self { service_id: &task.service_id, number: task.slot, node: (task.slot == 0).then_some(&task.node_id) }
    }
}

impl Workload {
    pub(super) fn new(task: &Task, assignment: &TaskAssignment) -> Self {
        let spec = assignment.spec.clone().unwrap_or_default();
        let volume = spec.container().mounts.iter().find(|mount| mount.r#type() == MountType::Volume);
        let has_anonymous_volume = volume.is_some_and(|mount| mount.source.is_empty());
        let volume = volume.filter(|_| !has_anonymous_volume);
        Self {
            task: task.clone(),
            service: assignment.service_name.clone(),
            program: Behaviour::of(&spec.container().image).filter(|_| spec.one_off.is_none()).unwrap_or_default(),
            volume: volume.map(|mount| mount.source.replace("{{.Task.Slot}}", &task.slot.to_string())),
            has_anonymous_volume,
            spec,
        }
    }

    pub(crate) fn image(&self) -> &str {
        &self.spec.container().image
    }

    /// The name of the service whose data it uses.
    pub(crate) fn owner(&self) -> &str {
        self.spec.one_off.as_ref().map_or(&self.service, |of| &of.service_name)
    }

    pub(crate) fn has_port(&self) -> bool {
        !self.task.host_ports.is_empty() || self.task.networks.iter().any(|attachment| attachment.network_id == INGRESS)
    }

    /// Whether it can't serve for the monitor time.
    pub(crate) fn is_broken(&self) -> bool {
        match self.program {
            Behaviour::Missing | Behaviour::Exits | Behaviour::CrashesEarly => true,
            Behaviour::Quits => !self.task.job,
            Behaviour::Worker => self.has_port(),
            Behaviour::Closed => self.has_port(),
            Behaviour::Errors => self.is_routed(),
            Behaviour::Good | Behaviour::Slow | Behaviour::Large | Behaviour::Lengthy | Behaviour::Warming => false,
            Behaviour::CrashesLate | Behaviour::Finishes | Behaviour::BrokenPage | Behaviour::Leaks => false,
        }
    }

    pub(crate) fn is_routed(&self) -> bool {
        self.task.http_port.is_some()
    }
}

impl TaskProcess {
    pub(crate) fn task(&self) -> &Task {
        &self.workload.task
    }

    pub(crate) fn slot(&self) -> SlotId<'_> {
        SlotId::of(self.task())
    }

    pub(crate) fn node(&self) -> &str {
        &self.task().node_id
    }

    pub(crate) fn runs(&self) -> bool {
        self.end.is_none()
    }

    pub(crate) fn has_ended_as(&self, end: End) -> bool {
        self.end.is_some_and(|(_, actual)| actual == end)
    }

    /// Whether it has ended without a stop signal.
    pub(crate) fn has_ended_unasked(&self) -> bool {
        self.end.is_some_and(|(_, end)| end != End::Stopped)
    }

    pub(crate) fn has_ended_after(&self, moment: UnixTime) -> bool {
        self.end.is_some_and(|(at, _)| at > moment)
    }

    /// From when it answers clients. A program without a port does its work from the start.
    pub(crate) fn serves_from(&self) -> Option<UnixTime> {
        match self.workload.program {
            Behaviour::Errors if self.workload.is_routed() => None,
            Behaviour::Warming if self.workload.is_routed() => Some(self.started + Duration::from_secs(14)),
            _ => self.listens_from(),
        }
    }

    /// How much later than it serves its node may count it as ready. A probe that always fails has to time out.
    pub(crate) fn probe_time(&self) -> Duration {
        if self.workload.service == API && self.workload.is_routed() { READINESS_TIMEOUT } else { Duration::ZERO }
    }

    /// What it answers its node's probe with, once it listens.
    pub(super) fn answer(&self, is_database_down: bool, now: UnixTime) -> Answer {
        match self.workload.program {
            Behaviour::Errors => Answer::Error(500),
            _ if !self.serves(now) => Answer::Silence,
            _ if self.workload.service == API => Answer::Error(503),
            _ if is_database_down => Answer::Error(500),
            _ => Answer::Good(200),
        }
    }

    /// Whether the kernel has killed one of its processes.
    pub(super) fn has_leaked(&self, now: UnixTime) -> bool {
        self.workload.program == Behaviour::Leaks && self.runs() && now.since(self.started) >= Duration::from_secs(1)
    }

    pub(super) fn listens_from(&self) -> Option<UnixTime> {
        match self.workload.program {
            _ if !self.workload.has_port() => Some(self.started),
            Behaviour::Closed | Behaviour::Exits => None,
            program => Some(self.started + program.reaction_time()),
        }
    }

    pub(crate) fn serves(&self, now: UnixTime) -> bool {
        self.runs() && self.serves_from().is_some_and(|from| from <= now)
    }

    /// When and how it ends if nothing interferes.
    pub(super) fn natural_end(&self) -> Option<(UnixTime, End)> {
        let (millis, end) = match self.workload.program {
            _ if self.workload.spec.one_off.is_some() => return None,
            Behaviour::Exits => (50, End::Crashed),
            Behaviour::Quits => (50, End::Succeeded),
            Behaviour::Worker => (2000, End::Succeeded),
            Behaviour::CrashesEarly => (2000, End::Crashed),
            Behaviour::CrashesLate => (45_000, End::Crashed),
            Behaviour::Slow if self.task().job => (20_000, End::Succeeded),
            Behaviour::Lengthy if self.task().job => (100_000, End::Succeeded),
            _ if self.task().job => (3000, End::Succeeded),
            Behaviour::Finishes => (12_000, End::Succeeded),
            _ => return None,
        };
        Some((self.started + Duration::from_millis(millis), end))
    }
}

impl std::fmt::Display for TaskProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{} ({} on {})", self.workload.service, self.task().slot, self.workload.image(), self.node())
    }
}

/// In bytes. A process uses exactly what it has reserved.
pub(crate) fn reserved_memory(spec: &TaskSpec) -> i64 {
    spec.resources.and_then(|resources| resources.reservations).map_or(0, |reserved| reserved.memory_bytes)
}
