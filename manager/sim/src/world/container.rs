//! Carries out the commands of the real life cycle for one task. Models the supervisor in `worker/engine/`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use skep_domain::defaults::RESTART_DELAY;
use skep_lifecycle::{
    Command, Condition, Delay, Desired, Exclusive, Exit, Facts, FailedCheck, Failure, Goal, Lifecycle, Owner, Policy,
    Readiness, Sandbox, conflict,
};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{ContainerStatus, RestartCondition, TaskState, TaskStatus, VolumeClaim};

use super::disk::{Disk, Error};
use super::process::READINESS_TIMEOUT;
use super::routers::Routers;
use super::{End, TaskProcess, Workload};

/// The exit code of a container that was lost with its machine.
const LOST: i32 = 255;

pub(super) struct TaskRunner {
    pub(super) workload: Rc<Workload>,
    pub(super) lifecycle: Lifecycle,
    /// Its process, until the daemon has noticed the end.
    pub(super) pid: Option<usize>,
    /// The command that takes time, and when it ends.
    pub(super) timer: Option<(Command, UnixTime)>,
    /// Whether its status has to be reported.
    pub(super) has_news: bool,
}

/// What the containers of a machine share.
pub(super) struct Host<'a> {
    pub(super) disk: &'a mut Disk,
    pub(super) claims: &'a [VolumeClaim],
    pub(super) reservations: &'a mut BTreeMap<OwnedTaskId, Exclusive>,
    pub(super) processes: &'a mut Vec<TaskProcess>,
    pub(super) routers: &'a Routers,
    pub(super) now: UnixTime,
}

impl TaskRunner {
    pub(super) fn new(workload: Workload, now: UnixTime) -> Self {
        let (owner, known_state) = (Owner::Task(workload.task.id().to_owned()), workload.task.observed());
        let goal = Goal { policy: restart_policy(&workload), ..Goal::new(owner, Desired::Ready) };
        let mut lifecycle = Lifecycle { goal, facts: Facts::default() };
        if known_state >= TaskState::Starting {
            lifecycle.exited(exit(now, End::PowerLoss));
        }
        Self { workload: Rc::new(workload), lifecycle, pid: None, timer: None, has_news: true }
    }

    pub(super) fn set_desired(&mut self, desired: Desired) {
        self.has_news |= desired > self.lifecycle.goal.desired;
        self.lifecycle.goal.desired = desired.max(self.lifecycle.goal.desired);
    }

    /// A container that has not started yet is prepared again.
    pub(super) fn lose_power(&mut self, processes: &mut [TaskProcess], now: UnixTime) {
        if let Some(pid) = self.pid {
            processes[pid].end.get_or_insert((now, End::PowerLoss));
        }
        if self.lifecycle.task_state() < TaskState::Running {
            self.lifecycle.facts = Facts::default();
        }
        self.lifecycle.facts.sandbox = Sandbox::Absent;
    }

    /// Carries out the next command. Returns whether it has ended.
    pub(super) fn step(&mut self, host: &mut Host<'_>) -> bool {
        if let Some((at, end)) = self.pid.and_then(|pid| host.processes[pid].end) {
            self.lifecycle.exited(exit(at, end));
            self.pid = None;
            if self.workload.has_anonymous_volume {
                host.disk.left.insert(
                    format!("{}-{}", self.workload.service, host.disk.left.len() + 1),
                    self.workload.service.clone(),
                );
            }
            host.disk.advance_data_versions(host.claims, self.workload.volume.as_deref(), host.now);
        }
        let command = self.lifecycle.next();
        match self.execute(command, host) {
            Poll::Pending => return false,
            Poll::Ready(Ok(())) => self.lifecycle.completed(command),
            Poll::Ready(Err(error)) => {
                let rejected = command == Command::EnsureImage;
                self.lifecycle.failed(command, Failure { message: error.to_string(), rejected, temporary: false });
            }
        }
        (self.timer, self.has_news) = (None, true);
        true
    }

    fn execute(&mut self, command: Command, host: &mut Host<'_>) -> Poll<Result<(), Error>> {
        match command {
            Command::EnsureImage if self.lifecycle.goal.desired == Desired::Ready => {
                let former = host.routers.answer_of_siblings(&self.workload.task, host.processes, host.now);
                self.lifecycle.facts.former_answers = former.map(|answer| (None, answer)).into_iter().collect();
                return host.disk.fetch(self.workload.image(), host.now);
            }
            Command::EnsureImage => return host.disk.fetch(self.workload.image(), host.now),
            Command::Reserve => ready!(self.reserve(host)),
            Command::CreateContainer | Command::RenewContainer => {
                if let Some(volume) = &self.workload.volume {
                    let is_new = !host.disk.volumes.contains_key(volume);
                    ready!(host.disk.mount(volume, host.claims, host.now))?;
                    if is_new
                        && !host.disk.lacks_btrfs
                        && self.workload.spec.container().mounts.iter().any(|mount| mount.wanted_failover().is_some())
                        && host.claims.iter().any(|claim| claim.name == *volume && claim.named)
                    {
                        host.disk.volumes.entry(volume.clone()).or_default().subvolume = "first".into();
                    }
                }
            }
            Command::StartContainer => self.start(host),
            Command::AwaitReady => ready!(self.probe(host)),
            Command::AwaitExit
                if matches!(
                    self.lifecycle.facts.readiness,
                    Readiness::Failing(FailedCheck::Error(_) | FailedCheck::Silence)
                ) =>
            {
                ready!(self.ask(host));
            }
            Command::StopContainer => ready!(self.stop(host)),
            Command::AwaitRestart(delay) => ready!(self.sleep(delay, host.now)),
            Command::CloseSandbox | Command::CloseSandboxAndRemoveFiles => {
                host.reservations.remove(self.workload.task.id());
            }
            Command::AwaitExit | Command::AwaitDeregistered | Command::Rest | Command::Forget => return Poll::Pending,
            Command::BeginRun
            | Command::OpenSandbox
            | Command::AwaitNetworks
            | Command::ReportEnd(_)
            | Command::RemoveContainer => {}
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until the current command has lasted for this time.
    fn sleep(&mut self, time: Duration, now: UnixTime) -> Poll<()> {
        let command = self.lifecycle.next();
        self.timer.take_if(|(earlier, _)| *earlier != command);
        let (_, end) = *self.timer.get_or_insert((command, now + time));
        if now < end { Poll::Pending } else { Poll::Ready(()) }
    }

    /// The resources are those of `exclusive` in `worker/src/translate/`.
    fn reserve(&self, host: &mut Host<'_>) -> Poll<()> {
        let Workload { task, spec, service, .. } = &*self.workload;
        let data =
            spec.container().exclusive_mounts().map(|mount| format!("{} of {service}.{}", mount.source, task.slot));
        let ports = task.host_ports.iter().map(|port| port.published_port.to_string());
        let addresses = task.networks.iter().map(|network| network.address.clone());
        let wanted = data.chain(ports).chain(addresses).collect();
        if conflict(task.id(), &wanted, host.reservations).is_some() {
            return Poll::Pending;
        }
        host.reservations.insert(task.id().to_owned(), wanted);
        Poll::Ready(())
    }

    fn start(&mut self, host: &mut Host<'_>) {
        let (pid, workload) = (host.processes.len(), Rc::clone(&self.workload));
        let initial_content = host.disk.write(workload.volume.as_deref(), pid, host.now);
        host.processes.push(TaskProcess {
            workload,
            started: host.now,
            signalled: None,
            end: None,
            initial_content,
            is_reported: false,
        });
        self.pid = Some(pid);
        self.lifecycle.started(skep_lifecycle::Process { pid: 0, started_ns: host.now.as_ns() });
    }

    fn probe(&mut self, host: &Host<'_>) -> Poll<()> {
        let (time, readiness) = match self.pid.and_then(|pid| host.processes[pid].listens_from()) {
            Some(moment) => (moment.since(host.now), Readiness::Ready),
            None => (READINESS_TIMEOUT, Readiness::Failing(FailedCheck::ClosedPorts(None))),
        };
        ready!(self.sleep(time, host.now));
        if readiness == Readiness::Ready && host.routers.has_routes() && self.workload.is_routed() {
            return self.ask(host);
        }
        self.lifecycle.facts.readiness = readiness;
        Poll::Ready(())
    }

    /// Sends the HTTP probe, until its result changes the readiness.
    fn ask(&mut self, host: &Host<'_>) -> Poll<()> {
        let Some(process) = self.pid.map(|pid| &host.processes[pid]) else { return Poll::Pending };
        let (facts, now) = (&mut self.lifecycle.facts, host.now);
        let former = host.routers.answer_of_siblings(process.task(), host.processes, now);
        facts.former_answers.extend(former.map(|answer| (None, answer)));
        let is_overdue = now.since(process.started) >= READINESS_TIMEOUT;
        let answers = [(None, process.answer(host.routers.outage.is_some(), now))].into();
        let readiness = Readiness::of_ports(&answers, &facts.former_answers, is_overdue, false);
        if std::mem::replace(&mut facts.readiness, readiness) == readiness { Poll::Pending } else { Poll::Ready(()) }
    }

    fn stop(&mut self, host: &mut Host<'_>) -> Poll<()> {
        self.lifecycle.stopping();
        if let Some(pid) = self.pid {
            host.processes[pid].signalled.get_or_insert(host.now);
        }
        ready!(self.sleep(self.workload.program.reaction_time(), host.now));
        if let Some(pid) = self.pid {
            host.disk.write(self.workload.volume.as_deref(), pid, host.now);
            host.processes[pid].end = Some((host.now, End::Stopped));
        }
        Poll::Ready(())
    }

    /// As in `worker/engine/src/container/tasks/status.rs`.
    pub(super) fn status(&self, now: UnixTime) -> TaskStatus {
        let (state, facts) = (self.lifecycle.task_state(), &self.lifecycle.facts);
        let exit_code = facts.exit().map_or(0, |exit| exit.code);
        let error = match (&facts.failure, state) {
            (Some(failure), _) => failure.message.clone(),
            (None, TaskState::Failed) => format!("task: non-zero exit ({exit_code})"),
            (None, TaskState::Running) => match facts.readiness {
                Readiness::Failing(FailedCheck::ClosedPorts(_)) => {
                    "task: not accepting connections on its published ports".into()
                }
                Readiness::Failing(failed_check) => format!("task: it fails its probe: {failed_check:?}"),
                _ => String::new(),
            },
            _ => String::new(),
        };
        let at_ns = match state {
            TaskState::Running => facts.process.started_ns,
            _ => facts.exit().map_or(now.as_ns(), |exit| exit.at_ns),
        };
        let exists = facts.container != skep_lifecycle::Container::Absent;
        TaskStatus {
            at_ns,
            state: state.into(),
            message: format!("{} after {} restarts", state.word(), facts.restarts.count),
            error,
            container: exists.then(|| ContainerStatus { exit_code, ..ContainerStatus::default() }),
            unready: state == TaskState::Running && (self.pid.is_none() || facts.readiness == Readiness::Pending),
            http_status: if let Readiness::Failing(FailedCheck::Error(status)) = facts.readiness {
                status.into()
            } else {
                0
            },
            lost: exit_code == LOST,
            ..TaskStatus::default()
        }
    }
}

fn exit(at: UnixTime, end: End) -> Exit {
    let code = match end {
        End::Succeeded => 0,
        End::Crashed => 1,
        End::Killed => 137,
        End::Stopped => 143,
        End::PowerLoss => LOST,
    };
    Exit { code, at_ns: at.as_ns(), ..Exit::default() }
}

/// The policy that applies while the machine reaches no manager.
fn restart_policy(workload: &Workload) -> Policy {
    let wanted = workload.spec.restart();
    let condition = match wanted.condition() {
        RestartCondition::None => Condition::Never,
        RestartCondition::OnFailure => Condition::OnFailure,
        RestartCondition::Any => Condition::Always,
    };
    let delay = Delay::Fixed(wanted.delay_ns.map_or(RESTART_DELAY, duration));
    Policy { condition, attempts: Some(wanted.max_attempts).filter(|most| *most > 0), delay }
}
