//! The two clocks of a machine. The simulation's `now` is the true time, which no machine knows.

use std::time::Duration;

use skep_lifecycle::standby::Moment;
use skep_proto::time::{UnixTime, duration, duration_ns};

/// A steady clock that may run at a wrong rate, and a wall clock that may be set to a wrong time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Clock {
    /// By how many percent the steady clock is too fast.
    drift: i64,
    drift_since: UnixTime,
    /// What it had gained before that.
    gained_ns: i64,
    /// By how much the wall clock is ahead.
    offset_ns: i64,
    lowest_offset_ns: i64,
    highest_offset_ns: i64,
}

impl Clock {
    pub(super) fn set_drift(&mut self, percent: i64, now: UnixTime) {
        self.gained_ns = self.gain_ns(now);
        (self.drift, self.drift_since) = (percent, now);
    }

    pub(super) fn set_offset(&mut self, offset_ns: i64) {
        self.offset_ns = offset_ns;
        self.lowest_offset_ns = self.lowest_offset_ns.min(offset_ns);
        self.highest_offset_ns = self.highest_offset_ns.max(offset_ns);
    }

    pub(super) fn steady(&self, now: UnixTime) -> Duration {
        duration(now.as_ns() + self.gain_ns(now))
    }

    pub(super) fn wall(&self, now: UnixTime) -> UnixTime {
        UnixTime::from_ns(now.as_ns() + self.offset_ns)
    }

    pub(super) fn moment(&self, now: UnixTime) -> Moment {
        Moment { steady: self.steady(now), unix: self.wall(now) }
    }

    /// The true time at which the steady clock has advanced by `time`.
    pub(super) fn after(&self, time: Duration, now: UnixTime) -> UnixTime {
        now + duration(duration_ns(time) * 100 / (100 + self.drift))
    }

    /// The true time at which the steady clock shows `steady`; `now` if that has passed.
    pub(super) fn when(&self, steady: Duration, now: UnixTime) -> UnixTime {
        self.after(steady.saturating_sub(self.steady(now)), now)
    }

    /// The earliest true time at which the wall clock can have shown this value.
    pub(crate) fn earliest(&self, wall_ns: i64) -> UnixTime {
        UnixTime::from_ns(wall_ns - self.highest_offset_ns)
    }

    /// The latest true time at which the wall clock can have shown this value.
    pub(crate) fn latest(&self, wall_ns: i64) -> UnixTime {
        UnixTime::from_ns(wall_ns - self.lowest_offset_ns)
    }

    /// The difference between these two.
    pub(crate) fn uncertainty(&self) -> Duration {
        duration(self.highest_offset_ns - self.lowest_offset_ns)
    }

    pub(crate) fn is_wrong(&self) -> bool {
        self.drift != 0 || self.offset_ns != 0
    }

    fn gain_ns(&self, now: UnixTime) -> i64 {
        self.gained_ns + duration_ns(now.since(self.drift_since)) / 100 * self.drift
    }
}
