//! Validates what a node answers when a manager asks it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_common::text;
use skep_proto::id::{NodeId, OwnedNodeId, OwnedTaskId, TaskId, is_id};
use skep_proto::v1::{
    AnnounceLeaderResponse, CurrentManagerResponse, FindPortOwnersRequest, FindPortOwnersResponse, GetRootCaResponse,
    LogBatch, LogBeginning, LogFailure, LogLine, PortConfig, PortOwner, PublishLogsRequest,
};
use skep_state::State;

use super::checked::{Checked, Error, MAX_ERROR_CHARS, MAX_NAME_CHARS, at_most, optional_id};

/// Size limit in bytes for a node's answer to a call of `ManagerAddress`. It has space for the ids of 10,000 nodes.
pub const MAX_ANSWER_BYTES: usize = 300 << 10;
/// Takes the place of an id for all tasks of a service that only a node still knows.
pub const REMOVED_TASKS: &TaskId = TaskId::new("");
/// The most lines and failures of a batch of logs. Workers send 32.
const MAX_LOG_ENTRIES: usize = 4096;

/// What a running worker says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerFacts {
    /// The manager with which it has a session.
    pub manager: Option<SocketAddr>,
    /// The nodes of the caller's state that it knows to be removed.
    pub removed: BTreeSet<OwnedNodeId>,
    /// As in [`super::Registration`].
    pub instance_id: Option<String>,
}

/// Validates the answer to `CurrentManager`. Invalid fields count as absent.
pub fn worker_facts(answer: CurrentManagerResponse, state: &State) -> Checked<WorkerFacts> {
    let CurrentManagerResponse { address, removed_node_ids, instance_id } = answer;
    Checked(WorkerFacts {
        manager: address.parse().ok(),
        removed: removed_node_ids.into_iter().map(OwnedNodeId::from).filter(|id| state.node(id).is_some()).collect(),
        instance_id: optional_id(instance_id).unwrap_or_default(),
    })
}

/// What a node answers to the announcement of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnnouncementAnswer {
    /// It is a working manager of the swarm that the caller's one replaces.
    pub manages_other_swarm: bool,
    /// The manager with which it has a session.
    pub manager: Option<SocketAddr>,
}

/// Validates the answer to `AnnounceLeader`.
pub fn announcement_answer(answer: AnnounceLeaderResponse) -> Checked<AnnouncementAnswer> {
    let AnnounceLeaderResponse { manages_other_swarm, manager_address } = answer;
    Checked(AnnouncementAnswer { manages_other_swarm, manager: manager_address.parse().ok() })
}

/// The time that a node shows, since 1970. It is before 2262, so that sums and differences with it do not overflow.
pub fn clock(answer: GetRootCaResponse) -> Checked<Duration> {
    let GetRootCaResponse { root_pem: _, now_ns } = answer;
    Checked(skep_proto::time::duration(now_ns))
}

/// Validates a message of a node's stream of logs. `asked`: the tasks whose logs the node still has to send. A task
/// with a failure is removed from them, so that a node reports one failure for each.
///
/// # Errors
/// The batch is too large.
pub fn log_batch(
    state: &State,
    message: PublishLogsRequest,
    node_id: &NodeId,
    asked: &mut BTreeSet<OwnedTaskId>,
) -> Result<Checked<LogBatch>, Error> {
    // The caller has found `asked` by the id of the subscription.
    let PublishLogsRequest { subscription_id: _, batch } = message;
    let LogBatch { lines, failures, beginning, covered_task_ids: _, covered_node_ids: _ } = batch.unwrap_or_default();
    at_most(lines.len() + failures.len(), MAX_LOG_ENTRIES, "lines in a batch of logs")?;
    let lines = lines.into_iter().filter_map(|LogLine { task_id, node_id: _, at_ns, stderr, mut data }| {
        // Clients print the name of the task before each line. A further line could start with the name of another
        // task.
        let last = data.len().saturating_sub(1);
        if data[..last].contains(&b'\n') {
            let one_line = |(at, byte): (usize, &u8)| if *byte == b'\n' && at < last { b' ' } else { *byte };
            data = data.iter().enumerate().map(one_line).collect();
        }
        // Readers continue one nanosecond after the last line.
        let at_ns = at_ns.clamp(0, i64::MAX - 1);
        let may_be_removed = asked.contains(REMOVED_TASKS)
            && is_id(&task_id)
            && state.task(TaskId::new(&task_id)).is_none_or(|task| task.node_id() == Some(node_id));
        (may_be_removed || (!task_id.is_empty() && asked.contains(TaskId::new(&task_id)))).then(|| LogLine {
            task_id,
            node_id: node_id.to_string(),
            at_ns,
            stderr,
            data,
        })
    });
    let lines = lines.collect();
    let failures = failures.into_iter().filter_map(|LogFailure { task_id, node_id: _, message }| {
        let message = text::line(&message, MAX_ERROR_CHARS);
        asked.remove(TaskId::new(&task_id)).then(|| LogFailure { task_id, node_id: node_id.to_string(), message })
    });
    let beginning = beginning
        .map(|LogBeginning { node_id: _, at_ns }| LogBeginning { node_id: node_id.to_string(), at_ns: at_ns.max(0) });
    Ok(Checked(LogBatch { lines, failures: failures.collect(), beginning, ..LogBatch::default() }))
}

/// What a node says about the ports and paths that a service needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortFacts {
    /// The first owner of one of the ports.
    pub owner: Option<PortOwner>,
    /// The addresses of the ports that the node does not have.
    pub missing_addresses: BTreeSet<IpAddr>,
    /// The paths that the node does not have.
    pub missing_paths: BTreeSet<String>,
}

/// Validates the answer to `FindPortOwners`. Ignores what is not about the ports and paths of the request.
pub fn port_facts(answer: FindPortOwnersResponse, request: &FindPortOwnersRequest) -> Checked<PortFacts> {
    let FindPortOwnersResponse { owners, missing_addresses, missing_paths } = answer;
    let (asked, mut missing_paths) = (&request.ports, BTreeSet::from_iter(missing_paths));
    let missing_paths = request.paths.iter().filter_map(|path| missing_paths.take(path)).collect();
    let owner = owners.into_iter().find_map(|PortOwner { port, owner }| {
        let is_asked = asked.iter().any(|asked| asked.published_port == port);
        is_asked.then(|| PortOwner { port, owner: text::line(&owner, MAX_NAME_CHARS) })
    });
    let missing: BTreeSet<IpAddr> = missing_addresses.iter().filter_map(|address| address.parse().ok()).collect();
    let addresses = asked.iter().flat_map(PortConfig::addresses).flatten();
    Checked(PortFacts {
        owner,
        missing_addresses: addresses.filter(|address| missing.contains(address)).collect(),
        missing_paths,
    })
}
