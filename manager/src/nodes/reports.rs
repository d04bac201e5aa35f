//! The leader's handling of reports from nodes, which all managers relay to it. Heartbeats are kept in memory; task
//! statuses, registrations and facts are proposed to the Raft log if they change something.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use skep_domain::{defaults, facts};
use skep_health::conditions::failures;
use skep_plan::reports;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{Action, NodeBeat, RelayRequest, Task};
use skep_state::State;
use tonic::Status;

use crate::control;
use crate::liveness::Liveness;
use crate::raft::Raft;
use crate::store::{self, Store};

/// Deadline for committing one batch of reports.
const DEADLINE: Duration = Duration::from_secs(10);

/// Handles relayed reports on the leader.
#[derive(Debug)]
pub(crate) struct ReportHandler {
    pub(crate) raft: Arc<Raft>,
    pub(crate) store: Arc<Store>,
    pub(crate) liveness: Arc<Liveness>,
    /// The term in which this leader has applied all entries of its predecessors.
    pub(crate) caught_up_term: AtomicU64,
    /// Held while failures are recorded. Batches of several managers would replace the same list, and only one would
    /// succeed.
    pub(crate) recording_failures: tokio::sync::Mutex<()>,
}

impl ReportHandler {
    /// Handles one batch. Returns [`Liveness::leadership`].
    ///
    /// # Errors
    /// This manager does not lead or has lost its quorum. The sender tries again.
    pub(crate) async fn handle(&self, now: Instant, mut request: RelayRequest) -> Result<u64, Status> {
        if !self.raft.leadership().borrow().is_self {
            return Err(Status::unavailable("this manager is not the leader"));
        }
        // Read the leadership number first: reports that arrive before a reset are forgotten and must be sent again.
        let leadership = self.liveness.leadership();
        // Record the heartbeats first, because committing log entries may take long.
        let period = defaults::heartbeat(&self.store.view().state);
        self.liveness.record(now, &without_acknowledgements(&request.beats), period);
        let only_heartbeats = request.beats.iter().all(|beat| beat.applied_generation == 0);
        if only_heartbeats && request.reports.is_empty() && request.registrations.is_empty() && request.facts.is_empty()
        {
            return Ok(leadership);
        }
        // In this order, each search in the state follows the path of the one before. The reports of one task keep
        // their order.
        request.reports.sort_by_cached_key(|report| report.task_id().to_owned());
        // A new leader may not have applied the latest tasks yet. It would drop their reports, because it does not know
        // them.
        let term = self.raft.leadership().borrow().term;
        let read_tasks = || {
            let state = self.store.view().state;
            request.reports.iter().map(|report| state.task(report.task_id())).collect::<Vec<_>>()
        };
        let (is_new_leader, tasks) = (self.caught_up_term.load(Ordering::Acquire) != term, read_tasks());
        let is_behind = is_new_leader || is_ahead(&request, &tasks, &self.store.view().state);
        if is_behind {
            self.raft.read_barrier(DEADLINE).await.map_err(control::raft_error)?;
            self.caught_up_term.store(term, Ordering::Release);
        }
        let registered: Vec<OwnedNodeId> = request.registrations.iter().map(|node| node.id().to_owned()).collect();
        let failures = || failures::record(&self.store.view().state, &request.reports, control::now());
        let recording = if failures().is_empty() { None } else { Some(self.recording_failures.lock().await) };
        // Before the statuses: a batch that is repeated finds no failure in a task that has ended already.
        let failures = if recording.is_some() { failures() } else { Vec::new() };
        // The tasks may have changed during either wait.
        let tasks = if is_behind || recording.is_some() { read_tasks() } else { tasks };
        let (state, at) = (self.store.view().state, control::now());
        let stored = request.facts.iter().filter_map(|reported| facts::change(&state, reported, at));
        let facts: Vec<Action> = stored.collect();
        let mut actions = reports::changes(&state, request.reports, tasks, request.registrations);
        actions.splice(..0, facts.into_iter().chain(failures));
        // It would keep the memory of all objects that are replaced during the commit.
        drop(state);
        if !actions.is_empty() {
            store::propose_plan(&self.raft, at, actions, DEADLINE).await.map_err(control::store_error)?;
        }
        self.liveness.registered(registered.iter().map(|id| &**id));
        // Record the acknowledged generations after the statuses, in the order in which the node reported them.
        self.liveness.record(now, &request.beats, period);
        Ok(leadership)
    }
}

/// Whether a batch names a task or node that is not in the state. It may have been removed. But a follower can also
/// apply an entry before a busy leader does, and its nodes answer at once.
fn is_ahead(request: &RelayRequest, tasks: &[Option<Arc<Task>>], state: &State) -> bool {
    tasks.contains(&None) || request.registrations.iter().any(|change| state.node(change.id()).is_none())
}

/// The heartbeats, without the generations that they acknowledge.
fn without_acknowledgements(beats: &[NodeBeat]) -> Vec<NodeBeat> {
    let heard = beats.iter().filter(|beat| beat.heard || beat.left);
    heard.map(|beat| NodeBeat { applied_generation: 0, ..beat.clone() }).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use skep_proto::id::NodeId;
    use skep_proto::v1::{Node, NodeChange, NodeDescription};

    use super::*;
    use crate::testing::start_single_manager;

    #[tokio::test]
    async fn a_heartbeat_counts_even_if_the_report_beside_it_is_refused() {
        let node = Node { id: "n".into(), ..Node::default() };
        let (_dir, manager) = start_single_manager(vec![Action::put(node)]).await;
        let beat = |applied_generation| NodeBeat { node_id: "n".into(), applied_generation, heard: true, left: false };
        // Too large for a log entry.
        let huge = NodeDescription { hostname: "x".repeat(64 << 20), ..NodeDescription::default() };
        let change = NodeChange { id: "n".into(), description: Some(huge), ..NodeChange::default() };
        let request = RelayRequest { beats: vec![beat(7)], registrations: vec![change], ..RelayRequest::default() };
        let now = Instant::now() + Duration::from_secs(60);
        manager.reports.handle(now, request).await.unwrap_err();
        let liveness = &manager.control.liveness;
        let silence = |at| {
            let inputs = liveness.inputs(at);
            inputs.now.since(inputs.heartbeats[NodeId::new("n")].at)
        };
        let acknowledged = || liveness.inputs(now).heartbeats[NodeId::new("n")].acknowledged;
        assert_eq!(silence(now + Duration::from_secs(1)), Duration::from_secs(1), "the heartbeat counts");
        assert_eq!(acknowledged(), 0, "the report before the acknowledgement was not committed");
        let request = RelayRequest { beats: vec![beat(7)], ..RelayRequest::default() };
        manager.reports.handle(now - Duration::from_secs(1), request).await.unwrap();
        assert_eq!(acknowledged(), 7);
        assert_eq!(silence(now), Duration::ZERO, "an older heartbeat changes nothing");
        manager.shutdown().await;
    }
}
