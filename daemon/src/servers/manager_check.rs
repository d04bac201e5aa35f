//! Checks that a caller with a manager's certificate still is a manager: the certificate stays valid after a demotion.
//! The services that this node offers to managers use it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_manager::peer::require_manager;
use skep_proto::id::OwnedNodeId;
use skep_worker::Worker;
use tokio::sync::watch;
use tonic::{Code, Request, Status};

/// How often the caller of an open stream is checked while the list of managers stays the same.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long a caller waits for this node's manager, which takes two seconds for a refusal.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks this node's manager about callers. Clones share the answers.
#[derive(Clone)]
pub(crate) struct ManagerCheck {
    worker: Worker,
    confirmed: Arc<Mutex<ConfirmedManagers>>,
}

/// The callers that were confirmed since the list of managers has changed.
struct ConfirmedManagers {
    ids: BTreeSet<OwnedNodeId>,
    list: watch::Receiver<Vec<String>>,
}

impl ManagerCheck {
    pub(crate) fn new(worker: Worker) -> Self {
        let confirmed = ConfirmedManagers { ids: BTreeSet::new(), list: worker.managers() };
        Self { worker, confirmed: Arc::new(Mutex::new(confirmed)) }
    }

    /// Refuses callers without a manager's certificate, and those that are known to be demoted. While no manager
    /// answers, the certificate is enough: use this only for calls that change nothing, or together with a proof.
    pub(crate) async fn require<T: Sync>(&self, request: &Request<T>) -> Result<(), Status> {
        let caller = require_manager(request)?.node_id;
        let list = {
            let mut confirmed = self.confirmed.lock();
            if confirmed.list.has_changed().unwrap_or(true) {
                confirmed.list.mark_unchanged();
                confirmed.ids.clear();
            }
            if confirmed.ids.contains(&caller) {
                return Ok(());
            }
            confirmed.list.clone()
        };
        match tokio::time::timeout(ANSWER_TIMEOUT, self.worker.confirm_manager(&caller)).await {
            Ok(Err(status)) if status.code() == Code::PermissionDenied => return Err(status),
            Ok(Ok(())) if !list.has_changed().unwrap_or(true) => drop(self.confirmed.lock().ids.insert(caller)),
            _ => {}
        }
        Ok(())
    }

    /// Returns when a manager says that this node is no manager any more.
    pub(crate) fn demoted(&self, node_id: OwnedNodeId) -> impl Future<Output = ()> + Send + use<> {
        let (worker, mut list) = (self.worker.clone(), self.worker.managers());
        async move {
            loop {
                let _ = tokio::time::timeout(RECHECK_INTERVAL, list.changed()).await;
                if worker.confirm_manager(&node_id).await.is_err_and(|status| status.code() == Code::PermissionDenied) {
                    return;
                }
            }
        }
    }
}
