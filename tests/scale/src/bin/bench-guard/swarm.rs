//! A cluster in memory, in which events are counted.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_admission::validate;
use skep_domain::round::inputs::{Heartbeat, Inputs};
use skep_plan::Planner;
use skep_plan::assignment::Delta;
use skep_proto::formats::WIRE;
use skep_proto::id::ServiceId;
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{self, Action, ServiceSpec, TaskState};
use skep_state::{State, Value};

use crate::{id, node};

/// The service to which events happen.
pub(crate) const SERVICE: &ServiceId = ServiceId::new("service");
/// The cluster has one service like [`SERVICE`] for so many nodes.
pub(crate) const GROUP: u64 = 300;
/// The memory of each node.
pub(crate) const GIB: i64 = 1 << 30;

/// A leader, with nodes that do what they are told.
#[derive(Default)]
pub(crate) struct Swarm {
    pub(crate) nodes: u64,
    pub(crate) state: State,
    planner: Planner,
    pub(crate) inputs: Inputs,
    pub(crate) index: u64,
    ids: u64,
    /// What the nodes have not reported yet.
    pub(crate) reports: VecDeque<Action>,
}

impl Swarm {
    pub(crate) fn new(nodes: u64) -> Self {
        let mut swarm = Self { nodes, ..Self::default() };
        swarm.commit(vec![Action::put(v1::Cluster { id: id(0), wire_version: WIRE, ..Default::default() })]);
        swarm.add_nodes(0..nodes);
        swarm
    }

    fn now(&self) -> UnixTime {
        UnixTime::EPOCH + Duration::from_micros(self.index)
    }

    pub(crate) fn commit(&mut self, actions: Vec<Action>) {
        self.index += 1;
        let command = v1::Command { at_ns: self.now().as_ns(), actions, best_effort: true, ..Default::default() };
        let before = self.state.clone();
        for change in self.state.apply(self.index, &command).1 {
            if let Some(Value::Task(task)) = change.new
                && task.occupies_node()
                && task.observed() < task.desired_state()
            {
                self.reports.push_back(report(&task, task.desired_state()));
            }
        }
        black_box(Delta::between(&before, &self.state));
    }

    /// Plans until only the nodes have something to do.
    pub(crate) fn plan(&mut self) {
        loop {
            let now = self.now();
            let mut next_id = || {
                self.ids += 1;
                id(self.ids).into()
            };
            match self.planner.plan(&self.state, now, &self.inputs, &mut next_id).actions {
                actions if actions.is_empty() => return,
                actions => self.commit(actions),
            }
        }
    }

    /// Plans and reports until nothing is left to do.
    pub(crate) fn settle(&mut self) {
        self.plan();
        while !self.reports.is_empty() {
            let reports = self.reports.drain(..).collect();
            self.commit(reports);
            self.plan();
        }
    }

    pub(crate) fn add_nodes(&mut self, numbers: std::ops::Range<u64>) {
        let resources = Some(v1::Resources { memory_bytes: GIB, ..Default::default() });
        let description = Some(v1::NodeDescription { resources, wire_version: WIRE, ..Default::default() });
        let add = |number| {
            self.inputs.heartbeats.insert(id(number).into(), Heartbeat::default());
            // Nodes that join later belong to the first group.
            let labels = [("zone", number % 3), ("group", number % self.nodes / GROUP)];
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_string())).into();
            let spec = v1::NodeSpec {
                annotations: Some(v1::Annotations { labels, ..Default::default() }),
                ..Default::default()
            };
            Action::put(v1::Node { spec: Some(spec), description: description.clone(), ..node(number) })
        };
        let actions = numbers.map(add).collect();
        self.commit(actions);
    }

    pub(crate) fn create(
        &mut self,
        id: &ServiceId,
        replicas: u64,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<()> {
        let container = Some(v1::ContainerSpec { image: "application".into(), ..Default::default() });
        let restart = Some(v1::RestartPolicy { delay_ns: Some(0), ..Default::default() });
        let mut spec = ServiceSpec {
            annotations: Some(v1::Annotations::named(id.as_str())),
            task: Some(v1::TaskSpec { container, restart, ..Default::default() }),
            mode: Some(Mode::Replicated(v1::Replicated { replicas })),
            ..Default::default()
        };
        change(&mut spec);
        self.commit(vec![Action::put(validate::service(&self.state, spec, None)?.into_service(id, ""))]);
        Ok(())
    }

    /// Starts [`SERVICE`] and others like it. Together they have more tasks than the cluster has nodes.
    pub(crate) fn start(&mut self, change: impl Fn(&mut ServiceSpec)) -> Result<()> {
        self.start_beside(&change, &change)
    }

    /// Like [`Self::start`], but the other services differ from [`SERVICE`].
    pub(crate) fn start_beside(
        &mut self,
        change: impl FnOnce(&mut ServiceSpec),
        others: impl Fn(&mut ServiceSpec),
    ) -> Result<()> {
        let replicas = GROUP * 11 / 10;
        self.create(SERVICE, replicas, change)?;
        self.settle();
        for number in 1..self.nodes / GROUP {
            self.create(ServiceId::new(&format!("copy{number}")), replicas, &others)?;
        }
        self.settle();
        ensure!(self.ready() > 0, "no task runs");
        Ok(())
    }

    pub(crate) fn update(&mut self) -> Result<()> {
        self.change(SERVICE, |spec| spec.task.get_or_insert_default().force_update += 1)
    }

    pub(crate) fn change(&mut self, id: &ServiceId, change: impl FnOnce(&mut ServiceSpec)) -> Result<()> {
        let service = self.state.service(id).context("no service")?;
        let mut spec = service.spec().clone();
        change(&mut spec);
        self.commit(vec![Action::put(validate::service(&self.state, spec, Some(&service))?.update(&service, ""))]);
        self.plan();
        Ok(())
    }

    pub(crate) fn ready(&self) -> u64 {
        self.state.task_totals(SERVICE).ready
    }

    pub(crate) fn ensure_pending(&self) -> Result<()> {
        self.state.pending_tasks().next().map(drop).context("no task waits")
    }

    /// A running task of [`SERVICE`] whose slot no event has affected yet.
    pub(crate) fn next_task(&self) -> Result<Arc<v1::Task>> {
        let mut tasks = self.state.tasks_of_service(SERVICE);
        tasks.find(|task| task.is_ready() && task.replaces.is_none()).cloned().context("no task is left")
    }

    pub(crate) fn end_task(&mut self, state: TaskState) -> Result<()> {
        let task = self.next_task()?;
        self.commit(vec![report(&task, state)]);
        Ok(())
    }

    /// Settles after `change`, which has to make the leader replace a task.
    pub(crate) fn replacing(&mut self, change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let (ready, ids) = (self.ready(), self.ids);
        change(self)?;
        self.settle();
        ensure!(self.ready() == ready && self.ids > ids, "no task was replaced");
        Ok(())
    }
}

/// Hardly any time passes here, so a task is verified as soon as it runs.
pub(crate) fn report(task: &v1::Task, state: TaskState) -> Action {
    let status = Some(v1::TaskStatus { state: state.into(), ..Default::default() });
    Action::new(v1::TaskChange {
        id: task.id.clone(),
        status,
        verified: state == TaskState::Running,
        ..Default::default()
    })
}
