//! Drives the containers of a machine for a [`crate::Stepper`]: commands take no time, and fail where a test says so.

use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;

use skep_lifecycle::{Command, Desired, Exit, Failure, Readiness};
use skep_proto::id::NodeFactsId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ImageAnswer, NodeFacts, RelayRequest, Task, TaskStatusReport};

use super::container::{Host, TaskRunner};
use super::disk::{Disk, Error};
use super::routers::Routers;
use super::{End, NodeMachine, SlotId, TaskProcess, session};
use crate::managers::{Managers, Proposer};

const START_ERROR: &str = "the container does not start";

/// What goes wrong with an image on all machines, until the test ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageFault {
    /// No registry has it.
    Missing,
    /// Its download does not end.
    Endless,
    /// Its containers fail to start.
    Failing,
    /// Its processes run, but do not become ready.
    Late,
    /// Its processes run until their first health check.
    Unhealthy,
}

impl NodeMachine {
    /// Applies the assignments, lets each container take so many steps, and reports.
    pub(crate) fn take_steps(
        &mut self,
        steps: usize,
        faults: &BTreeMap<String, ImageFault>,
        processes: &mut Vec<TaskProcess>,
        managers: &mut Managers,
        now: UnixTime,
    ) {
        session::receive(self, managers, Duration::ZERO, now);
        // The test reports frozen volumes, so no order would thaw these.
        self.disk.frozen.clear();
        let (disk, routers) = (&mut self.disk, &Routers::default());
        let mut host = Host { disk, claims: &[], reservations: &mut self.reservations, processes, routers, now };
        let mut batch = RelayRequest::default();
        let mut containers: Vec<_> = self.containers.values_mut().filter(|_| steps > 0).collect();
        containers.sort_by_key(|container| container.lifecycle.goal.desired < Desired::Stopped);
        for container in containers {
            let pinned = || faults.get(&skep_proto::image::pinned(container.workload.spec.container()));
            let fault = faults.get(container.workload.image()).or_else(pinned).copied();
            batch.reports.extend(container.take_steps(steps, fault, &mut host));
        }
        self.containers.retain(|_, container| container.lifecycle.next() != Command::Forget);
        if steps > 0 {
            self.check_releases();
        }

        let answers = self.assignment.image_requests.iter().filter_map(|request| {
            let image = &request.images.first()?.image;
            let Poll::Ready(result) = fetch(&mut self.disk, image, faults.get(image).copied(), now) else {
                return None;
            };
            let error = result.err().map(|error| error.to_string()).unwrap_or_default();
            Some(ImageAnswer { request_id: request.id.clone(), error })
        });
        let images: Vec<_> = answers.collect();
        let stored = managers.log.state.node_facts(NodeFactsId::new(&self.name)).unwrap_or_default();
        if stored.images != images {
            batch.facts.push(NodeFacts { id: self.name.clone(), images, ..NodeFacts::clone(&stored) });
        }
        managers.receive(Proposer::Node(self.name.clone()), batch, now);
    }

    /// Ends a task, also one that has not started, and reports it. Without an [`End`], the machine rejects it.
    pub(crate) fn end_task(
        &mut self,
        id: &str,
        end: Option<End>,
        processes: &mut Vec<TaskProcess>,
        managers: &mut Managers,
        now: UnixTime,
    ) {
        if !self.containers.contains_key(id) {
            session::receive(self, managers, Duration::ZERO, now);
        }
        let Some(container) = self.containers.get_mut(id) else { return };
        match (container.pid, end) {
            (Some(pid), Some(end)) => processes[pid].end = Some((now, end)),
            (_, Some(End::Succeeded)) => container.lifecycle.exited(Exit { at_ns: now.as_ns(), ..Exit::default() }),
            _ => container.fail_start(START_ERROR, end.is_none()),
        }
        let (disk, routers) = (&mut self.disk, &Routers::default());
        let mut host = Host { disk, claims: &[], reservations: &mut self.reservations, processes, routers, now };
        let reports = Vec::from_iter(container.take_steps(0, None, &mut host));
        managers.receive(Proposer::Node(self.name.clone()), RelayRequest { reports, ..RelayRequest::default() }, now);
    }

    /// The machine would let a task wait for its address or for the volume of its slot. The planner must not need that.
    fn check_releases(&self) {
        for waiting in self.containers.values().filter(|container| container.lifecycle.next() == Command::Reserve) {
            for active in self.containers.values().filter(|container| container.lifecycle.facts.sandbox.is_open()) {
                let (new, old) = (&waiting.workload, &active.workload);
                let has_address = |address| old.task.networks.iter().any(|attachment| &attachment.address == address);
                let has_volume = |name| old.spec.container().volumes_of_node().any(|mount| &mount.source == name);
                let collides = new.task.networks.iter().any(|attachment| has_address(&attachment.address))
                    || SlotId::of(&new.task) == SlotId::of(&old.task)
                        && new.spec.container().volumes_of_node().any(|mount| has_volume(&mount.source));
                assert!(!collides, "{} may start while {} has its address or volume", new.task.name, old.task.name);
            }
        }
    }

    /// The tasks that have taken their addresses and volumes.
    pub(crate) fn active_tasks(&self) -> impl Iterator<Item = &Task> {
        let active = self.containers.values().filter(|container| container.lifecycle.facts.sandbox.is_open());
        active.map(|container| &container.workload.task)
    }
}

impl TaskRunner {
    /// Returns the report, if there is news.
    fn take_steps(
        &mut self,
        mut steps: usize,
        fault: Option<ImageFault>,
        host: &mut Host<'_>,
    ) -> Option<TaskStatusReport> {
        loop {
            let command = self.lifecycle.next();
            let is_download = command == Command::EnsureImage && !self.lifecycle.facts.prepared;
            if is_download || matches!(command, Command::Reserve | Command::CreateContainer | Command::StartContainer) {
                let Some(left) = steps.checked_sub(1) else { break };
                steps = left;
            }
            match (command, fault) {
                (Command::EnsureImage, _) => match fetch(host.disk, self.workload.image(), fault, host.now) {
                    Poll::Pending => break,
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(error)) => self.fail_start(&error.to_string(), true),
                },
                (Command::StartContainer, Some(ImageFault::Failing)) => self.fail_start(START_ERROR, false),
                // The managers have learned of the start.
                (Command::AwaitReady, Some(ImageFault::Unhealthy)) if !self.has_news => {
                    self.lifecycle.facts.readiness = Readiness::Deregistered;
                }
                (Command::AwaitReady, Some(ImageFault::Late | ImageFault::Unhealthy)) => break,
                _ => {}
            }
            self.timer = Some((self.lifecycle.next(), host.now));
            if !self.step(host) {
                break;
            }
        }
        (std::mem::take(&mut self.has_news) && self.lifecycle.goal.desired != Desired::Gone).then(|| {
            let (node_id, task_id) = (self.workload.task.node_id.clone(), self.workload.task.id.clone());
            TaskStatusReport { node_id, task_id, status: Some(self.status(host.now)), ..TaskStatusReport::default() }
        })
    }

    fn fail_start(&mut self, message: &str, rejected: bool) {
        self.lifecycle.failed(Command::StartContainer, Failure { message: message.into(), rejected, temporary: false });
        self.has_news = true;
    }
}

fn fetch(disk: &mut Disk, image: &str, fault: Option<ImageFault>, now: UnixTime) -> Poll<Result<(), Error>> {
    match fault {
        Some(ImageFault::Missing) => return Poll::Ready(Err(Error::NoImage)),
        Some(ImageFault::Endless) => return Poll::Pending,
        _ if disk.is_full => {}
        _ => _ = disk.images.insert(image.into(), now),
    }
    disk.fetch(image, now)
}
