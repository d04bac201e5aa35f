//! Restarts the member when its machine has got another address. Containers continue to run.
//!
//! [`addresses::Origins`] decides. The new member reports its address as at any start: the worker with its session, the
//! manager to the leader.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use skep_common::timer;

use super::Node;
use super::membership_state::MembershipState;
use crate::addresses;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::member::{ManagerStart, Member};

/// How often the node checks that it still has its addresses. Managers replace the tasks of a node that is silent for
/// three seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node lists all interfaces while it has its addresses. Each container adds an interface to that list.
const LIST_INTERVAL: Duration = Duration::from_secs(60);

impl Node {
    /// Runs as long as the daemon.
    pub(crate) async fn follow_addresses(self: Arc<Self>) {
        let mut listed = Instant::now();
        loop {
            tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), CHECK_INTERVAL).into()).await;
            let Some(member) = self.member() else { continue };
            let record = member.membership();
            if listed.elapsed() < LIST_INTERVAL && record.origins.local(&record.addresses).all(is_local) {
                continue;
            }
            listed = Instant::now();
            let next = self.with_current_addresses(&record);
            let _guard = self.changes.exclusive.lock().await;
            if !self.member().is_some_and(|current| Arc::ptr_eq(&current, &member)) {
                continue;
            }
            if next.addresses != record.addresses {
                self.restart_member(&member).await;
            } else if let Err(error) = member.record_origins(next.origins) {
                tracing::warn!(error = format!("{error:#}"), "failed to store which network interfaces this node uses");
            }
        }
    }

    async fn restart_member(&self, member: &Member) {
        self.set_membership_state(MembershipState::Outside);
        member.shutdown_without_grace().await;
        let identity = member.identity();
        identity.set_detour(None);
        // Boxed with a type: otherwise the compiler exceeds its recursion limit.
        let start: BoxFuture<'_, _> =
            Box::pin(self.start_member(identity, member.membership(), None, ManagerStart::Resume));
        if let Err(error) = start.await {
            self.report_failed_start(&error);
        }
    }

    /// Stores and returns the record with the addresses that the machine has now. Call while no member runs.
    pub(super) fn store_current_addresses(&self, record: SwarmRecord) -> SwarmRecord {
        let next = self.with_current_addresses(&record);
        if next.addresses != record.addresses {
            tracing::warn!(old = ?record.addresses, new = ?next.addresses, "the address of this node changed");
        }
        // The next start finds the same addresses, so a full disk need not stop the member.
        if next != record
            && let Err(error) = swarm_record::save(&self.config.data_dir, &next)
        {
            tracing::warn!(%error, "failed to store this node's addresses");
        }
        next
    }

    fn with_current_addresses(&self, record: &SwarmRecord) -> SwarmRecord {
        let mut next = record.clone();
        let Ok(interfaces) = addresses::interfaces() else { return next };
        let swarm = &self.config.swarm;
        let settings =
            addresses::AddressSettings { advertise: swarm.advertise.clone(), data_path: swarm.data_path.clone() };
        match next.origins.apply_settings(&record.addresses, &settings, &interfaces) {
            Ok(addresses) => next.addresses = addresses,
            Err(error) => {
                tracing::warn!(%error, "failed to apply the new address settings; this node keeps its address")
            }
        }
        next.addresses = next.origins.follow(&next.addresses, &interfaces);
        let old = record.addresses.advertise.to_string();
        for own in next.managers.iter_mut().filter(|manager| **manager == old) {
            *own = next.addresses.advertise.to_string();
        }
        next
    }
}

/// Whether the machine has an address. Sends no packet. With `ip_nonlocal_bind`, only the second step fails.
fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}
