//! This node's vote for the lease of the floating address.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_net_plan::lease::Promise;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{FloatingAddress, FloatingVoteRequest};
use tonic::Status;

pub(crate) struct Voter {
    pub(super) node_id: OwnedNodeId,
    /// Names the node that has the promise, so that the next daemon can vote for it at once.
    file: PathBuf,
    started: Instant,
    promise: Mutex<Promise>,
}

impl Voter {
    pub(crate) fn load(node_id: OwnedNodeId, file: PathBuf) -> Self {
        let promise = Promise::at_start(std::fs::read_to_string(&file).unwrap_or_default());
        Self { node_id, file, started: Instant::now(), promise: Mutex::new(promise) }
    }

    /// How long this node's vote belongs to another one.
    pub(super) fn own_wait(&self) -> Duration {
        self.promise.lock().wait_of(self.node_id.as_str(), self.started.elapsed())
    }

    /// Answers a request. `Ok(false)`: another node may have the lease.
    pub(crate) fn vote(
        &self,
        known: Option<&FloatingAddress>,
        caller: &NodeId,
        request: FloatingVoteRequest,
    ) -> Result<bool, Status> {
        let mut promise = self.promise.lock();
        if request.release {
            promise.release(caller.as_str(), request.sequence);
            return Ok(false);
        }
        if !known.is_some_and(|known| known.version <= request.version && may_hold(known, caller)) {
            return Err(Status::failed_precondition("the caller is no candidate in the newest list of voters"));
        }
        let mut next = promise.clone();
        let is_granted = next.grant(caller.as_str(), request.sequence, self.started.elapsed());
        if next.node() != promise.node() {
            skep_common::file::replace(&self.file, next.node().as_bytes())?;
        }
        *promise = next;
        Ok(is_granted)
    }
}

pub(super) fn may_hold(floating: &FloatingAddress, node_id: &NodeId) -> bool {
    floating.voters.iter().any(|voter| voter.may_hold && voter.node_id == node_id.as_str())
}
