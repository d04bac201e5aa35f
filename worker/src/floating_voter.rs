//! This node's vote for the lease of the floating IP.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use skep_lifecycle::floating::Promise;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{FloatingIp, FloatingVoteRequest};
use skep_runtime::Fence;
use tonic::Status;

pub(crate) struct Voter {
    pub(crate) node_id: OwnedNodeId,
    /// Names the node that has the promise, so that the next daemon can vote for it at once.
    file: PathBuf,
    promise: Mutex<Promise>,
}

impl Voter {
    pub(crate) fn load(node_id: OwnedNodeId, file: PathBuf) -> Self {
        let promise = match std::fs::read_to_string(&file) {
            // This node has promised nothing since its boot, which has emptied the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Promise::at_start(String::new(), start_of_init().unwrap_or_else(Fence::now))
            }
            node => Promise::at_start(node.unwrap_or_default(), Fence::now()),
        };
        Self { node_id, file, promise: Mutex::new(promise) }
    }

    /// How long this node's vote belongs to another one.
    pub(crate) fn own_wait(&self) -> Duration {
        self.promise.lock().wait_of(self.node_id.as_str(), Fence::now())
    }

    /// Whether this node has got its own last vote, also from the previous daemon.
    pub(crate) fn has_voted_for_itself(&self) -> bool {
        self.promise.lock().node() == self.node_id.as_str()
    }

    /// Answers a request. `Ok(false)`: another node may have the lease.
    pub(crate) fn vote(
        &self,
        known: Option<&FloatingIp>,
        caller: &NodeId,
        request: FloatingVoteRequest,
    ) -> Result<bool, Status> {
        let mut promise = self.promise.lock();
        let mut next = promise.clone();
        let Some(is_granted) = next.vote(known, caller, request, Fence::now()) else {
            return Err(Status::failed_precondition(
                "the calling node is not eligible for the floating IP in the current configuration",
            ));
        };
        if next.node() != promise.node() {
            skep_common::file::replace(&self.file, next.node().as_bytes())?;
        }
        *promise = next;
        Ok(is_granted)
    }
}

/// When the first process has started, by [`Fence::now`]. A node in a container boots later than its kernel.
fn start_of_init() -> Option<Duration> {
    let stat = std::fs::read_to_string("/proc/1/stat").ok()?;
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Duration::from_secs(ticks).checked_div(rustix::param::clock_ticks_per_second().try_into().ok()?)
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::FloatingVoter;

    use super::*;

    #[test]
    fn only_a_candidate_with_the_newest_list_gets_a_vote() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("vote");
        std::fs::write(&file, "holder")?;
        let voter = Voter::load("own".into(), file);
        let listed = |id: &str, may_hold| FloatingVoter { node_id: id.into(), may_hold, ..Default::default() };
        let voters = vec![listed("holder", true), listed("no-router", false)];
        let known = FloatingIp { voters, version: 2, ..Default::default() };
        for (caller, version, expected) in
            [("holder", 2, Some(true)), ("holder", 1, None), ("no-router", 2, None), ("stranger", u64::MAX, None)]
        {
            let request = FloatingVoteRequest { version, ..Default::default() };
            assert_eq!(voter.vote(Some(&known), NodeId::new(caller), request).ok(), expected, "{caller} {version}");
        }
        Ok(())
    }
}
