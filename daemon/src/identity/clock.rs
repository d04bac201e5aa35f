//! The wall clock for the validity of certificates. A manager corrects it with the clocks of the other managers.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
pub(super) use skep_manager::clocks::text;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::time_provider::TimeProvider;

type TimeSource = Box<dyn Fn() -> SystemTime + Send + Sync>;

/// A wall clock. Clones share it.
#[derive(Clone)]
pub struct Clock(Arc<RwLock<TimeSource>>);

impl Clock {
    /// A clock that gets its time from `now`.
    pub fn new(now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self(Arc::new(RwLock::new(Box::new(now))))
    }

    /// From now on, this clock and its clones get their time from `now`.
    pub(crate) fn set_source(&self, now: impl Fn() -> SystemTime + Send + Sync + 'static) {
        *self.0.write() = Box::new(now);
    }

    /// The current time.
    pub fn now(&self) -> SystemTime {
        (self.0.read())()
    }

    /// The current time in Unix nanoseconds.
    pub(super) fn unix_ns(&self) -> i64 {
        skep_proto::time::unix_ns(self.now())
    }
}

impl Default for Clock {
    /// The system's clock.
    fn default() -> Self {
        Self::new(SystemTime::now)
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&text(self.now())).finish()
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        self.now().duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}
