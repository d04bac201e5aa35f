//! Calls the voters for the floating IP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_lifecycle::floating::{Ballot, JITTER, PROMISE, Tally};
use skep_proto::id::NodeId;
use skep_proto::v1::floating_leases_client::FloatingLeasesClient;
use skep_proto::v1::{FloatingIp, FloatingVoteRequest, FloatingVoter};
use skep_runtime::Fence;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::images::PORT;
use crate::state::WorkerState;

/// A call outlives its vote, so that a slow handshake ends and serves the next one.
const CALL_TIMEOUT: Duration = PROMISE;
/// The largest answer in bytes.
const MAX_ANSWER: usize = 256;

pub(super) struct Votes {
    worker: Arc<WorkerState>,
    /// By node id, each with the sequence number of its first call.
    channels: BTreeMap<String, (u64, Channel)>,
    /// A call without an answer returns the id of its node, and its sequence number.
    calls: JoinSet<Option<(String, u64)>>,
}

impl Votes {
    pub(super) fn new(worker: Arc<WorkerState>) -> Self {
        Self { worker, channels: BTreeMap::new(), calls: JoinSet::new() }
    }

    /// Asks for the lease. The caller sets the deadline.
    pub(super) async fn request(&mut self, floating: &FloatingIp) -> Tally {
        let (mut answers, mut ballot) = (self.send(floating, false), Ballot::new(floating.voters.len()));
        let mut deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
        while let Ok(Some(is_granted)) = tokio::time::timeout_at(deadline, answers.recv()).await {
            let tally = ballot.count(is_granted);
            if tally != Tally::Open {
                return tally;
            }
            if !is_granted {
                // After a failure, a split vote must not wait for the dead voter.
                deadline = deadline.min(tokio::time::Instant::now() + JITTER);
            }
        }
        Tally::Open
    }

    /// Gives the promises back. Call only when this node does not have the address.
    pub(super) fn release(&mut self, floating: &FloatingIp) {
        self.send(floating, true);
    }

    /// Waits until all voters have answered. The caller sets the deadline.
    pub(super) async fn finish_calls(&mut self) {
        while self.calls.join_next().await.is_some() {}
    }

    fn send(&mut self, floating: &FloatingIp, release: bool) -> mpsc::Receiver<bool> {
        while let Some(ended) = self.calls.try_join_next() {
            if let Ok(Some((failed, sequence))) = ended {
                self.channels.retain(|id, (since, _)| *id != failed || *since > sequence);
            }
        }
        self.channels.retain(|id, _| floating.voters.iter().any(|voter| voter.node_id == *id));
        let sequence = u64::try_from(Fence::now().as_nanos()).unwrap_or(u64::MAX);
        let request = FloatingVoteRequest { version: floating.version, sequence, release };
        let (sender, answers) = mpsc::channel(floating.voters.len() + 1);
        for voter in &floating.voters {
            let (own, id, sender) = (&self.worker.voter, voter.node_id.clone(), sender.clone());
            if id == own.node_id.as_str() {
                let known = Arc::clone(&self.worker.assigned.borrow());
                let _ = sender.try_send(own.vote(known.floating(), &own.node_id, request).unwrap_or(false));
            } else if let Some(channel) = self.channel(voter, sequence) {
                let mut client = FloatingLeasesClient::new(channel).max_decoding_message_size(MAX_ANSWER);
                self.calls.spawn(async move {
                    match tokio::time::timeout(CALL_TIMEOUT, client.vote(request)).await {
                        Ok(Ok(answer)) => _ = sender.try_send(answer.into_inner().granted),
                        Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {}
                        Ok(Err(_)) | Err(_) => return Some((id, sequence)),
                    }
                    None
                });
            }
        }
        answers
    }

    fn channel(&mut self, voter: &FloatingVoter, sequence: u64) -> Option<Channel> {
        if !self.channels.contains_key(&voter.node_id) {
            let address = SocketAddr::new(voter.data_path_address.parse().ok()?, PORT).to_string();
            let channel = self.worker.connector.node(&address, NodeId::new(&voter.node_id)).ok()?;
            self.channels.insert(voter.node_id.clone(), (sequence, channel));
        }
        self.channels.get(&voter.node_id).map(|(_, channel)| channel.clone())
    }
}
