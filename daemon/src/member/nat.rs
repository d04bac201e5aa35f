//! A manager behind NAT has its tunnel address in the Raft group. So its worker has to run first.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use skep_proto::v1::introductions_client::IntroductionsClient;
use skep_proto::v1::{IntroduceRequest, NodeAssignment, Reachability};
use skep_worker::images::PORT;
use tokio::net::{TcpListener, lookup_host};
use tokio::time::timeout;

use super::Member;
use super::manager::{ManagerStart, STOPPED, start_manager};
use crate::addresses;
use crate::data_dir::swarm_record::SwarmRecord;
use crate::identity::{Dialer, Holder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a manager may take to say from which address this node connects.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may take to test whether it reaches this node.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a manager sees an address that this machine does not have. Then the node may be behind NAT.
pub(super) async fn is_translated(identity: &Holder, membership: &SwarmRecord) -> bool {
    for manager in &membership.managers {
        if let Ok(Some(source)) = timeout(ANSWER_TIMEOUT, source_seen_by(identity, manager)).await {
            return !addresses::interfaces().into_iter().flatten().any(|interface| interface.address == source);
        }
    }
    false
}

async fn source_seen_by(identity: &Holder, manager: &str) -> Option<IpAddr> {
    let address = SocketAddr::new(lookup_host(manager).await.ok()?.next()?.ip(), PORT);
    let channel = Dialer::new(identity.clone()).channel(&address.to_string(), CONNECT_TIMEOUT).ok()?;
    let answer = IntroductionsClient::new(channel).introduce(IntroduceRequest {}).await.ok()?;
    answer.into_inner().source_address.parse().ok()
}

impl Member {
    /// Joins the Raft group while the worker runs. After an error, this member has left.
    pub(super) async fn join_as_manager(&self, listener: Option<TcpListener>) -> Result<()> {
        let join = async {
            let membership = self.record_manager_address().await?;
            start_manager(&self.config, &self.identity, &membership, listener, ManagerStart::Join, &self.stop).await
        };
        match join.await {
            Ok(running) => {
                self.set_manager(running);
                Ok(())
            }
            Err(error) => {
                self.abandon().await;
                Err(error)
            }
        }
    }

    /// Waits until the leader has tested this node, and stores where the other managers will call it.
    pub(super) async fn record_manager_address(&self) -> Result<SwarmRecord> {
        let mut assigned = self.worker.assignments_changed();
        let tested = async { assigned.wait_for(|assigned| assigned.node().is_some_and(is_tested)).await.is_ok() };
        let waited = self.stop.run_until_cancelled(timeout(TEST_TIMEOUT, tested)).await.context(STOPPED)?;
        waited.context("timed out after 30 s waiting for the leader's NAT check of this node; is there a quorum?")?;
        let tunnel_address = self.worker.assignments().node().and_then(address_behind_nat);
        self.update_record(|membership| membership.tunnel_address = tunnel_address)
    }
}

/// With the plain data path, there is nothing to test.
fn is_tested(node: &NodeAssignment) -> bool {
    node.tunnel.as_ref().is_none_or(|tunnel| tunnel.reachability() != Reachability::Untested)
}

fn address_behind_nat(node: &NodeAssignment) -> Option<Ipv4Addr> {
    node.tunnel.as_ref().filter(|tunnel| tunnel.reachability() == Reachability::BehindNat)?.address.parse().ok()
}
