//! Plans the next changes of the cluster from its replicated state: creates and replaces tasks, chooses their nodes,
//! and allocates addresses.
//!
//! Pure: no clock, no I/O, no random numbers. The leader calls its [`Planner`] after each change. The planner returns
//! actions, which the leader proposes to the managers' log. A new leader continues from the state, because the planner
//! needs no other memory.
//!
//! [`assignment`] computes what each node receives.
#![forbid(unsafe_code)]

pub mod assignment;
pub mod cluster;
pub mod images;
pub mod moves;
pub mod orchestrate;
pub mod progress;
pub mod rebalance;
pub mod reports;
mod retire;
mod schedule;
pub mod secret_versions;
mod slot_spec;
pub mod standby;
pub mod verdict;

use skep_admission::access::audit;
use skep_domain::round::dirty;
use skep_domain::round::draft::{self, Plan};
use skep_domain::round::inputs::Inputs;
use skep_domain::routing::floating;
use skep_domain::{allocate, nodes, verification, volumes};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, Service};
use skep_state::State;

use retire::{deregistration, reap};

/// Plans the next round. The cost of a round depends on the changes since the last one.
///
/// The planner tracks these changes only to save time: a new planner comes to the same decisions.
///
/// ```
/// use skep_domain::round::inputs::Inputs;
/// use skep_plan::Planner;
/// use skep_proto::time::UnixTime;
/// use skep_state::State;
///
/// let mut planner = Planner::default();
/// let plan = planner.plan(&State::default(), UnixTime::EPOCH, &Inputs::default(), &mut || "id".into());
/// assert!(plan.actions.is_empty(), "an empty cluster needs no change");
/// ```
#[derive(Debug, Default)]
pub struct Planner {
    nodes: nodes::DirtyNodes,
    paths: cluster::paths::DirtyPaths,
    service_endpoints: dirty::DirtyObjects<Service>,
    services: orchestrate::Orchestrator,
    new_tasks: allocate::DirtyTasks,
    scheduler: schedule::Scheduler,
    node_attachments: dirty::DirtyObjects<Node>,
    task_history: reap::DirtyHistory,
    balancers: deregistration::Balancers,
    outdated_certificate: dirty::Straggler,
    volumes: volumes::DirtyVolumes,
    spread: rebalance::DirtySpread,
    versions: secret_versions::DirtyVersions,
}

impl Planner {
    /// Plans one round. `ids` generates unique ids.
    ///
    /// When all actions are applied and no input has changed, the next round has no actions.
    pub fn plan(
        &mut self,
        state: &State,
        now: UnixTime,
        inputs: &Inputs,
        ids: &mut dyn FnMut() -> OwnedTaskId,
    ) -> Plan {
        let mut draft = draft::Draft::new(state, now);
        draft.inputs = inputs.clone();
        let mut pools = allocate::Pools::default();
        nodes::run(&mut draft, &mut self.nodes, inputs);
        cluster::paths::run(&mut draft, &mut self.paths);
        verification::run(&mut draft);
        moves::run(&mut draft);
        volumes::run(&mut draft, &mut self.volumes);
        standby::run(&mut draft, ids);
        rebalance::run(&mut draft, &mut self.spread);
        orchestrate::run(&mut draft, &mut self.services, ids);
        deregistration::advance(&mut draft, &mut self.balancers, inputs);
        // After the orchestrator, which passes the addresses of ended tasks to their successors.
        allocate::services(&mut draft, &mut self.service_endpoints, &mut pools);
        allocate::changed_tasks(&mut draft, &mut self.new_tasks, &mut pools);
        self.scheduler.run(&mut draft, &mut pools);
        allocate::nodes(&mut draft, &mut self.node_attachments, &mut pools);
        pools.save(&mut draft);
        reap::run(&mut draft, &mut self.task_history);
        secret_versions::reap(&mut draft, &mut self.versions);
        cluster::rotation::run(&mut draft, &mut self.outdated_certificate);
        floating::run(&mut draft);
        cluster::wire_version::run(&mut draft);
        self.forget_new_tasks(&draft);
        let mut plan = draft.finish();
        plan.actions.extend(audit::trim(state));
        plan
    }

    /// The steps after the orchestrator have seen up to three versions of each new task. None of these is in the next
    /// state, so keeping them saves no work.
    fn forget_new_tasks(&mut self, draft: &draft::Draft<'_>) {
        let baselines = [
            &mut self.new_tasks.last,
            &mut self.node_attachments.last,
            &mut self.task_history.services.last,
            &mut self.versions.last,
            &mut self.paths.settled,
        ];
        draft.grown_services().for_each(|id| self.scheduler.forget_tasks_of(id));
        for baseline in baselines.into_iter().flatten() {
            draft.grown_services().for_each(|id| baseline.forget_tasks_of(id));
        }
    }
}

/// Plans one round with a new planner.
pub fn plan(state: &State, now: UnixTime, inputs: &Inputs, ids: &mut dyn FnMut() -> OwnedTaskId) -> Plan {
    Planner::default().plan(state, now, inputs, ids)
}
