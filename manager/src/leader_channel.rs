//! The gRPC channel to the leader. Calls share it, because a TLS handshake costs more than most calls.
//!
//! Callers must close it when a call fails.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::dialer::Dialer;

/// A channel is replaced after this time, so that a renewed certificate is used.
const LIFETIME: Duration = Duration::from_secs(600);

/// Opens and keeps the channel to the leader. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaderChannel {
    dialer: Arc<dyn Dialer>,
    open: Arc<Mutex<Option<OpenChannel>>>,
}

struct OpenChannel {
    address: String,
    since: Instant,
    channel: Channel,
}

impl LeaderChannel {
    pub(crate) fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self { dialer, open: Arc::default() }
    }

    /// A channel to the leader at `address`.
    pub(crate) fn to(&self, address: &str) -> io::Result<Channel> {
        let mut open = self.open.lock();
        let reusable = |open: &&OpenChannel| open.address == address && open.since.elapsed() < LIFETIME;
        if let Some(found) = open.as_ref().filter(reusable) {
            return Ok(found.channel.clone());
        }
        let channel = self.dialer.channel(address)?;
        *open = Some(OpenChannel { address: address.to_owned(), since: Instant::now(), channel: channel.clone() });
        Ok(channel)
    }

    /// The next call of [`Self::to`] opens a new channel.
    pub(crate) fn close(&self) {
        *self.open.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[derive(Default)]
    struct CountingDialer(AtomicUsize);

    impl Dialer for CountingDialer {}

    impl skep_raft::Dialer for CountingDialer {
        fn channel(&self, address: &str) -> io::Result<Channel> {
            self.0.fetch_add(1, Ordering::Relaxed);
            let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
            Ok(endpoint.map_err(io::Error::other)?.connect_lazy())
        }
    }

    #[tokio::test]
    async fn a_channel_is_reused_until_it_is_closed_or_the_leader_changes() {
        let dialer = Arc::new(CountingDialer::default());
        let channel = LeaderChannel::new(Arc::clone(&dialer) as _);
        let dialled = |address: &str| {
            assert!(channel.to(address).is_ok(), "{address}");
            dialer.0.load(Ordering::Relaxed)
        };
        assert_eq!(dialled("127.0.0.1:1"), 1);
        assert_eq!(dialled("127.0.0.1:1"), 1);
        assert_eq!(dialled("127.0.0.1:2"), 2);
        channel.close();
        assert_eq!(dialled("127.0.0.1:2"), 3);
        assert!(channel.to("no address").is_err());
    }
}
