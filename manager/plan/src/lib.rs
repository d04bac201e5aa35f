//! Plans the next changes of the cluster from its replicated state: creates and replaces tasks, chooses their nodes, and
//! allocates addresses.
//!
//! Pure: no clock, no I/O, no random numbers. The leader calls its [`Planner`] after each change. The planner returns actions,
//! which the leader proposes to the managers' log. A new leader continues from the state, because the planner needs no other
//! memory.
//!
//! [`assignment`] computes what each node receives, [`validate`] checks requests of clients, and [`untrusted`] the messages of nodes.
#![forbid(unsafe_code)]

mod allocate;
pub mod assignment;
pub mod cluster;
mod constraint;
mod defaults;
mod dirty;
mod draft;
mod drain;
pub mod nodes;
pub mod orchestrate;
pub mod progress;
mod reap;
pub mod rebalance;
mod schedule;
pub mod untrusted;
pub mod validate;
pub mod versions;

pub use schedule::unreachable_volumes;

use imbl::OrdMap;
use skep_proto::v1::{Action, PortAnswer};
use skep_state::State;

/// The last heartbeat of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// When it arrived, in nanoseconds of the leader's monotonic clock.
    pub at_ns: i64,
    /// Latest generation (log index) that the node's balancers have applied.
    pub acknowledged: u64,
    /// The node reported that it leaves the swarm. Missing heartbeats are then expected.
    pub left: bool,
}

/// Information of the leader that is not part of the replicated state.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inputs {
    /// The last heartbeat by node id. Nodes without a heartbeat to this leader are missing.
    pub heartbeats: OrdMap<String, Heartbeat>,
    /// Answers of the hosts of nodes that send no heartbeats, by node id.
    pub answers: OrdMap<String, PortAnswer>,
    /// Why nodes whose daemons run can't open a session, by node id: a message for users.
    pub locked_out: OrdMap<String, String>,
    /// When this manager learned that a node is disconnected, by node id. Known since before it was elected, if it was a manager
    /// then. Times are of the monotonic clock.
    pub disconnected: OrdMap<String, i64>,
    /// When this leader was elected, in nanoseconds of its monotonic clock.
    pub since_ns: i64,
    /// The current time of the same clock.
    pub clock_ns: i64,
}

/// The result of one round.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Actions to propose in this order, best effort. The next round replaces actions that the state refused.
    pub actions: Vec<Action>,
    /// When to plan again if nothing changes before, in Unix nanoseconds.
    pub next_wake_ns: Option<i64>,
}

/// Plans the next round. The cost of a round depends on the changes since the last one.
///
/// The planner tracks these changes only to save time: a new planner comes to the same decisions.
///
/// ```
/// use skep_plan::{Inputs, Planner};
/// use skep_state::State;
///
/// let mut planner = Planner::default();
/// let plan = planner.plan(&State::default(), 0, &Inputs::default(), &mut || "id".to_owned());
/// assert!(plan.actions.is_empty(), "an empty cluster needs no change");
/// ```
#[derive(Debug, Default)]
pub struct Planner {
    nodes: nodes::DirtyNodes,
    service_endpoints: dirty::DirtyObjects,
    services: dirty::DirtyServices,
    node_attachments: dirty::DirtyObjects,
    task_history: dirty::DirtyServices,
    spread: dirty::DirtyObjects,
}

impl Planner {
    /// Plans one round. `ids` generates unique ids.
    ///
    /// When all actions are applied and no input has changed, the next round has no actions.
    pub fn plan(&mut self, state: &State, now_ns: i64, inputs: &Inputs, ids: &mut dyn FnMut() -> String) -> Plan {
        let mut draft = draft::Draft::new(state, now_ns);
        let mut pools = allocate::Pools::default();
        nodes::run(&mut draft, &mut self.nodes, inputs);
        allocate::services(&mut draft, &mut self.service_endpoints, &mut pools);
        rebalance::run(&mut draft, &mut self.spread);
        orchestrate::run(&mut draft, &mut self.services, ids);
        drain::advance(&mut draft, inputs);
        allocate::tasks(&mut draft, &mut pools);
        schedule::run(&mut draft, &mut pools);
        allocate::nodes(&mut draft, &mut self.node_attachments, &mut pools);
        pools.save(&mut draft);
        reap::run(&mut draft, &mut self.task_history);
        versions::reap(&mut draft);
        cluster::rotation::run(&mut draft);
        cluster::wire_version::run(&mut draft);
        draft.finish()
    }
}

/// Plans one round with a new planner.
pub fn plan(state: &State, now_ns: i64, inputs: &Inputs, ids: &mut dyn FnMut() -> String) -> Plan {
    Planner::default().plan(state, now_ns, inputs, ids)
}
