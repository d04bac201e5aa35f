//! Stores changes that any manager decides, such as a node that joins or leaves.

use std::time::{Duration, Instant};

use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{Action, ApiCall, Command, ProposeRequest};
use tonic::{Code, Status};

use super::{Control, is_leaderless, leaderless, store_error};
use crate::store;

/// Deadline for a proposal, including an election.
const DEADLINE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Control {
    /// Has the leader commit actions. The attempts have the same call id, so that the actions are applied only once.
    pub(crate) async fn propose_to_leader(&self, actions: Vec<Action>) -> Result<(), Status> {
        let call = Some(ApiCall { id: skep_proto::id::new(), ..ApiCall::default() });
        let at_ns = skep_proto::time::unix_ns(self.clocks.now());
        let command = Command { at_ns, actions, call, ..Command::default() };
        let until = Instant::now() + DEADLINE;
        loop {
            match self.propose_once(&command).await {
                Err(status) if status.code() == Code::Unavailable && Instant::now() < until => {
                    // Wait for an election. Report a longer loss of the leader to the caller.
                    if tokio::time::timeout(Duration::ZERO, self.raft.wait_leaderless()).await.is_ok() {
                        return Err(if is_leaderless(&status) { status } else { leaderless(status.message()) });
                    }
                }
                result => return result,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn propose_once(&self, command: &Command) -> Result<(), Status> {
        let leadership = self.raft.leadership().borrow().clone();
        let reply = if leadership.is_self {
            store::propose_command(&self.raft, command, DEADLINE).await.map_err(store_error)?
        } else {
            let leader = leadership.leader.ok_or_else(|| Status::unavailable("this manager knows no leader"))?;
            let channel = self.leader.to(&leader.address).map_err(|error| Status::unavailable(error.to_string()))?;
            let mut client = PeersClient::new(channel);
            let call = client.propose(ProposeRequest { command: Some(command.clone()) });
            let answer = tokio::time::timeout(DEADLINE, call).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("the leader did not answer")));
            answer.inspect_err(|_| self.leader.close())?.into_inner().reply.unwrap_or_default()
        };
        store::accepted(reply).map(|_| ()).map_err(store_error)
    }
}
