//! Asks the kernel of another node whether its machine is there. The resets of connections and the worker call this.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use skep_net_plan::NODE_PORT;

use crate::tunnel::TunnelSockets;

/// How long a machine may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The most connections at the same time.
const MAX_PARALLEL: usize = 32;

/// Whether a machine answers at each of these addresses. Refusing the connection is an answer, too.
pub async fn probe_machines(sockets: &TunnelSockets, addresses: Vec<IpAddr>) -> BTreeMap<IpAddr, bool> {
    futures::stream::iter(addresses)
        .map(|address| probe(sockets, address))
        .buffer_unordered(MAX_PARALLEL)
        .collect()
        .await
}

async fn probe(sockets: &TunnelSockets, address: IpAddr) -> (IpAddr, bool) {
    let connect = sockets.connect(SocketAddr::new(address, NODE_PORT));
    let answers = match tokio::time::timeout(ANSWER_TIMEOUT, connect).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    };
    (address, answers)
}
