//! Asks the kernel of another manager whether its process runs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

use crate::Dialer;

/// A port does not answer if [`PROBE_STEPS`] waits of this length pass. Several short waits instead of a long one, so
/// that a process that was suspended during a wait still sees an answer that has arrived.
const PROBE_STEP: Duration = Duration::from_millis(200);
const PROBE_STEPS: u32 = 4;
/// The number of connections that one probe opens. More than one, because the kernel repeats a lost packet only after a
/// second.
const PROBE_CONNECTIONS: u32 = 3;

/// How a manager's port answers a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    /// The kernel accepts the connection. The manager's process runs, but may be slow.
    Open,
    /// The kernel refuses the connection. The process has stopped.
    Closed,
    /// There is no answer. The machine or the network has failed.
    NoAnswer,
}

/// Opens a TCP connection to `address` (`host:port`). Takes a second at most, and sends no data.
pub(super) fn probe_port(dialer: Arc<dyn Dialer>, address: &str) -> BoxFuture<'static, PortState> {
    let address = address.to_owned();
    Box::pin(async move {
        let mut connections = FuturesUnordered::new();
        for step in 0..PROBE_STEPS {
            if step < PROBE_CONNECTIONS {
                connections.push(dialer.connect(&address));
            }
            if let Ok(Some(connected)) = timeout(PROBE_STEP, connections.next()).await {
                return port_state(connected.map(drop));
            }
        }
        PortState::NoAnswer
    })
}

fn port_state(connected: io::Result<()>) -> PortState {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match connected.map_err(|error| error.kind()) {
        Err(ConnectionRefused) => PortState::Closed,
        Err(HostUnreachable | NetworkUnreachable | TimedOut) => PortState::NoAnswer,
        // Other errors have local reasons, for example too many open files. They do not prove that the leader has
        // failed.
        Ok(()) | Err(_) => PortState::Open,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    struct TcpOnly;

    impl Dialer for TcpOnly {
        fn channel(&self, _address: &str) -> io::Result<tonic::transport::Channel> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[tokio::test]
    async fn the_port_of_a_stopped_process_is_closed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // The process does not call `accept`, but the kernel accepts the connection.
        assert_eq!(probe_port(Arc::new(TcpOnly), &address).await, PortState::Open);
        drop(listener);
        assert_eq!(probe_port(Arc::new(TcpOnly), &address).await, PortState::Closed);
        assert_eq!(port_state(Err(io::ErrorKind::HostUnreachable.into())), PortState::NoAnswer);
        assert_eq!(port_state(Err(io::ErrorKind::AddrNotAvailable.into())), PortState::Open);
    }
}
