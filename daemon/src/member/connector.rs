//! Connects the worker to other nodes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use skep_proto::id::NodeId;
use skep_proto::v1::NodeDescription;

use crate::addresses::{reported, subnets};
use crate::identity::{Dialer, Identity};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const SUBNET_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A certificate is overdue after this part of its lifetime. Its renewal begins at 0.8 at the latest.
const OVERDUE_AFTER: f64 = 0.85;

/// Implements the worker's trait with the node's certificate.
pub(super) struct WorkerConnector(pub(super) Dialer);

impl skep_worker::Connector for WorkerConnector {
    fn channel(&self, address: &str) -> Result<tonic::transport::Channel, Box<dyn std::error::Error + Send + Sync>> {
        self.0.channel(address, CONNECT_TIMEOUT).map_err(Into::into)
    }

    fn route(&self, address: &str) -> String {
        self.0.holder().detour(address)
    }

    fn node(
        &self,
        address: &str,
        node_id: &NodeId,
    ) -> Result<tonic::transport::Channel, Box<dyn std::error::Error + Send + Sync>> {
        self.0.node_channel(address, node_id, CONNECT_TIMEOUT).map_err(Into::into)
    }

    fn is_unknown_to_manager(&self, status: &tonic::Status) -> bool {
        crate::identity::is_unknown_to_manager(status)
    }

    fn describe(&self, description: &mut NodeDescription) {
        let identity = self.0.holder().current();
        identity.root_pem().clone_into(&mut description.root_ca_pem);
        description.certificate_issuer = Some(identity.issuer.clone());
        description.networks = subnets();
        description.addresses = reported();
    }

    fn overdue_certificate(&self) -> Option<SystemTime> {
        let identity = self.0.holder().current();
        (self.0.holder().clock().now() > identity.renewal_at(OVERDUE_AFTER)).then_some(identity.not_after)
    }

    fn has_expired(&self) -> bool {
        self.0.holder().current().check_expiry(self.0.holder().clock().now()).is_err()
    }

    fn description_changed<'a>(&'a self, sent: &'a NodeDescription) -> BoxFuture<'a, ()> {
        let mut identity = self.0.holder().watch();
        Box::pin(async move {
            let is_other = |identity: &Arc<Identity>| {
                identity.root_pem() != sent.root_ca_pem || Some(&identity.issuer) != sent.certificate_issuer.as_ref()
            };
            tokio::select! {
                _ = identity.wait_for(is_other) => {}
                () = interfaces_changed(sent) => {}
            }
        })
    }
}

/// A VPN may come up after the daemon. Managers must not give its subnet to a network, or containers could not reach
/// the VPN.
async fn interfaces_changed(sent: &NodeDescription) {
    loop {
        tokio::time::sleep(SUBNET_CHECK_INTERVAL).await;
        let now = tokio::task::spawn_blocking(|| (subnets(), reported())).await;
        if now.is_ok_and(|(subnets, addresses)| subnets != sent.networks || addresses != sent.addresses) {
            return;
        }
    }
}
