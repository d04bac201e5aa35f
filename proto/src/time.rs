//! Unix times in nanoseconds, as the messages carry them. This module does not read the clock.

use std::ops::{Add, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// For fields in nanoseconds that may be negative, and so are no [`Duration`].
pub const NS_PER_SECOND: i64 = 1_000_000_000;

/// A moment, with the range of the fields of messages. Arithmetic saturates, because those fields may have any value.
///
/// ```
/// use std::time::Duration;
///
/// use skep_proto::time::UnixTime;
///
/// let later = UnixTime::EPOCH + Duration::from_secs(1);
/// assert_eq!(later.since(UnixTime::EPOCH), Duration::from_secs(1));
/// assert_eq!(UnixTime::EPOCH.since(later), Duration::ZERO);
/// assert_eq!((later + Duration::MAX).as_ns(), i64::MAX);
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixTime(i64);

impl UnixTime {
    /// The start of 1970: the value of a field that is not set.
    pub const EPOCH: Self = Self(0);

    /// The moment in a field of a message.
    pub const fn from_ns(ns: i64) -> Self {
        Self(ns)
    }

    /// The value for a field of a message.
    pub const fn as_ns(self) -> i64 {
        self.0
    }

    /// Whole Unix seconds, rounded towards 1970.
    pub const fn as_secs(self) -> i64 {
        self.0 / NS_PER_SECOND
    }

    /// The time since another moment. `None`: that one is later.
    pub fn checked_since(self, earlier: Self) -> Option<Duration> {
        (self >= earlier).then(|| self.since(earlier))
    }

    /// The time since another moment; zero if that one is later.
    pub fn since(self, earlier: Self) -> Duration {
        duration(self.0.saturating_sub(earlier.0))
    }
}

impl From<SystemTime> for UnixTime {
    fn from(at: SystemTime) -> Self {
        Self(unix_ns(at))
    }
}

impl Add<Duration> for UnixTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration_ns(duration)))
    }
}

impl Sub<Duration> for UnixTime {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration_ns(duration)))
    }
}

/// The given moment as Unix nanoseconds; moments before 1970 or after 2262 are clamped.
pub fn unix_ns(at: SystemTime) -> i64 {
    match at.duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_nanos()).unwrap_or(i64::MAX),
        Err(_) => 0,
    }
}

/// A timestamp as Unix nanoseconds; 0 if it is out of range.
pub fn timestamp_ns(at: jiff::Timestamp) -> i64 {
    i64::try_from(at.as_nanosecond()).unwrap_or(0)
}

/// The duration in nanoseconds, clamped to what the messages can carry.
pub fn duration_ns(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// The duration that a message carries; a negative one counts as zero.
pub fn duration(ns: i64) -> Duration {
    Duration::from_nanos(u64::try_from(ns).unwrap_or(0))
}
