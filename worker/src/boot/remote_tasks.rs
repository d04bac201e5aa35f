//! Asks other nodes which tasks they have, while this node uses its stored assignments.
//!
//! Stored endpoints may be of any age, and their addresses may belong to other tasks by now. So an endpoint counts only
//! while its node confirms the task.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use skep_proto::id::NodeId;
use skep_proto::v1::introductions_client::IntroductionsClient;
use skep_proto::v1::{ConfirmTasksRequest, ServiceEndpoint};
use tonic::transport::Channel;

use crate::Connector;
use crate::images::PORT;

/// The time between two rounds of calls.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may take to answer. Its CPUs may be busy, but the other answers wait for it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// An answer ends after this many failed calls in a row. That is enough for the restart of a daemon.
const MAX_MISSED: u8 = 5;
/// The most calls at the same time.
const MAX_PARALLEL: usize = 32;
/// The largest answer in bytes. It is enough for 8,000 tasks.
const MAX_ANSWER: usize = 256 << 10;

/// Whether each task of a node is ready, by task id.
pub(super) type TaskReadiness = BTreeMap<String, bool>;

/// By node id: the last answer, and the number of failed calls since then.
#[derive(Debug, Default)]
pub(super) struct RemoteTasks(BTreeMap<String, (TaskReadiness, u8)>);

impl RemoteTasks {
    /// `None`: its node does not confirm the task.
    pub(super) fn is_ready(&self, endpoint: &ServiceEndpoint) -> Option<bool> {
        self.0.get(&endpoint.node_id)?.0.get(&endpoint.task_id).copied()
    }

    /// Records the result of a call. Returns whether the tasks have changed.
    pub(super) fn record(&mut self, node_id: String, answer: Option<TaskReadiness>) -> bool {
        let (tasks, missed) = self.0.entry(node_id).or_default();
        *missed = if answer.is_some() { 0 } else { missed.saturating_add(1) };
        let Some(next) = answer.or_else(|| (*missed >= MAX_MISSED).then(TaskReadiness::new)) else { return false };
        std::mem::replace(tasks, next) != *tasks
    }
}

/// Calls `update` at once, and after each change. `nodes`: addresses by node id. Runs until it is dropped.
pub(super) async fn follow(connector: &dyn Connector, nodes: BTreeMap<String, IpAddr>, update: impl Fn(&RemoteTasks)) {
    let connect = |(id, address): (String, IpAddr)| {
        let channel = connector.node(&SocketAddr::new(address, PORT).to_string(), NodeId::new(&id)).ok()?;
        Some((id, channel))
    };
    let channels: Vec<_> = nodes.into_iter().filter_map(connect).collect();
    let mut known = RemoteTasks::default();
    update(&known);
    loop {
        let calls = futures::stream::iter(channels.clone()).map(ask).buffer_unordered(MAX_PARALLEL);
        let mut has_changed = false;
        for (node_id, answer) in calls.collect::<Vec<_>>().await {
            has_changed |= known.record(node_id, answer);
        }
        if has_changed {
            update(&known);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn ask((node_id, channel): (String, Channel)) -> (String, Option<TaskReadiness>) {
    let mut client = IntroductionsClient::new(channel).max_decoding_message_size(MAX_ANSWER);
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.confirm_tasks(ConfirmTasksRequest {})).await;
    (node_id, answer.ok().and_then(Result::ok).map(|answer| answer.into_inner().tasks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_outlasts_only_a_few_failed_calls() {
        let endpoint = ServiceEndpoint { node_id: "n".into(), task_id: "t".into(), ..Default::default() };
        let (mut known, answer) = (RemoteTasks::default(), TaskReadiness::from([("t".to_owned(), true)]));
        assert!(known.record("n".into(), Some(answer.clone())));
        assert!(!known.record("n".into(), Some(answer)));
        assert!((1..MAX_MISSED).all(|_| !known.record("n".into(), None)));
        assert_eq!(known.is_ready(&endpoint), Some(true));
        assert!(known.record("n".into(), None));
        assert_eq!(known.is_ready(&endpoint), None);
    }
}
