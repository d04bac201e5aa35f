//! Reads and changes the records of certificates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_common::labels::HostName;
use skep_domain::routing::certificates;
use skep_domain::routing::{self, settings};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, HostCertificate, Routing};
use skep_state::State;

use crate::control::Control;
use crate::store;

/// Deadline for one proposal.
const DEADLINE: Duration = Duration::from_secs(20);
/// How often a change is tried while users change the same record.
const MAX_ATTEMPTS: usize = 5;
/// How long routers may take to get a challenge. Longer than the managers need to find that a node is down.
const ROUTERS_TIMEOUT: Duration = Duration::from_secs(30);
const ROUTERS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The leader's access to the state.
#[derive(Clone, Copy)]
pub(super) struct CertificateStore<'a>(pub(super) &'a Control);

impl CertificateStore<'_> {
    pub(super) fn state(self) -> Arc<State> {
        self.0.store.view().state
    }

    pub(super) fn now(self) -> UnixTime {
        self.0.clocks.now().into()
    }

    pub(super) async fn propose(self, actions: Vec<Action>) -> Result<(), store::Error> {
        store::propose_all(&self.0.raft, self.now(), actions, DEADLINE).await
    }

    /// Changes the newest version of a name's record.
    pub(super) async fn change(
        self,
        host: &HostName,
        change: impl Fn(&mut HostCertificate),
    ) -> Result<(), store::Error> {
        self.retry(|state| {
            let mut record = Arc::unwrap_or_clone(certificates::record(state, host));
            change(&mut record);
            Some(Action::put(record))
        })
        .await
    }

    /// Stores the account, unless the settings for the CA differ from `used` by now.
    pub(super) async fn set_account(self, used: &Routing, account: &str) -> Result<(), store::Error> {
        self.retry(|state| {
            let routing = Routing { acme_account: account.to_owned(), ..Arc::unwrap_or_clone(settings::stored(state)) };
            (routing.acme_version == used.acme_version).then(|| Action::put(routing))
        })
        .await
    }

    async fn retry(self, mut plan: impl FnMut(&State) -> Option<Action>) -> Result<(), store::Error> {
        let mut attempts = 1;
        loop {
            let Some(action) = plan(&self.state()) else { return Ok(()) };
            match self.propose(vec![action]).await {
                Err(store::Error::Refused(_)) if attempts < MAX_ATTEMPTS => attempts += 1,
                result => return result,
            }
        }
    }

    /// Waits until all routers have the present state. Returns the names of the nodes that lack it after the timeout.
    pub(super) async fn wait_for_routers(self) -> Vec<String> {
        let (index, started) = (self.0.store.view().index, Instant::now());
        loop {
            let (state, inputs) = (self.state(), self.0.liveness.inputs(Instant::now()));
            let behind = routing::acknowledgements(&state, &inputs).filter(|(_, applied)| *applied < index);
            let names: Vec<String> = behind.map(|(node, _)| node.name().to_owned()).collect();
            if names.is_empty() || started.elapsed() > ROUTERS_TIMEOUT {
                return names;
            }
            tokio::time::sleep(ROUTERS_POLL_INTERVAL).await;
        }
    }
}
