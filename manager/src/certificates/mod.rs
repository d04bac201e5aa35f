//! The leader's loop that gets certificates for host names. [`skep_domain::routing::certificates`] decides what is due;
//! this module signs with the local CA, talks to the ACME server, and stores the results.

mod acme;
mod local;
mod records;
mod transport;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_common::labels::HostName;
use skep_domain::routing::certificates::{self, CertificateWork};
use skep_state::State;
use tokio::time::sleep;

use crate::control::Control;
use acme::AcmeClient;
use records::CertificateStore;

/// The most names for which requests to the CA are open.
const MAX_PARALLEL: usize = 4;
/// The longest sleep, because the clock may be set.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// Changes within this time are looked at together.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// The pause after the state has not taken a local certificate.
const LOCAL_RETRY: Duration = Duration::from_secs(1);
/// The pause after it has not taken the result of an order, so that the CA is not asked without a record of it.
const ORDER_RETRY: Duration = Duration::from_secs(60);

/// What the CA is asked about a name.
#[derive(Debug, Clone, Copy)]
enum Errand {
    Order,
    Advice,
}

/// Runs until it is dropped, which ends the open requests. The next leader continues their orders.
pub(crate) async fn run(control: &Control) {
    let store = CertificateStore(control);
    let client = AcmeClient::new(store);
    let (mut errands, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        let state = store.state();
        let CertificateWork { local, orders, questions, removals, next } = certificates::plan(&state, store.now());
        let mut pause = next.map_or(MAX_SLEEP, |at| at.since(store.now()).min(MAX_SLEEP));
        if let Err(error) = local::sign(store, &local, removals).await {
            tracing::warn!(%error, "certificates of the local CA were not stored; trying again");
            pause = LOCAL_RETRY;
        }
        let orders = orders.into_iter().map(|host| (host, Errand::Order));
        for (host, errand) in orders.chain(questions.into_iter().map(|host| (host, Errand::Advice))) {
            if busy.len() < MAX_PARALLEL && busy.insert(host.clone()) {
                errands.push(Box::pin(carry_out(&client, host, errand)));
            }
        }
        tokio::select! {
            Some(host) = errands.next() => drop(busy.remove(&host)),
            () = changed(control, state) => {}
            () = sleep(pause) => {}
        }
    }
}

#[tracing::instrument(name = "certificate", skip_all, fields(%host))]
async fn carry_out(client: &AcmeClient<'_>, host: HostName, errand: Errand) -> HostName {
    let stored = match errand {
        Errand::Order => client.order(&host).await,
        Errand::Advice => client.ask_for_advice(&host).await,
    };
    if let Err(error) = stored {
        tracing::warn!(%error, "failed to store the CA's response; trying again");
        sleep(ORDER_RETRY).await;
    }
    host
}

/// Waits for a change that may affect certificates.
async fn changed(control: &Control, mut seen: Arc<State>) {
    let mut applied = control.store.applied();
    loop {
        sleep(DEBOUNCE).await;
        applied.borrow_and_update();
        let state = control.store.view().state;
        if certificates::is_affected_by(&state.since(&seen)) || applied.changed().await.is_err() {
            return;
        }
        seen = state;
    }
}
