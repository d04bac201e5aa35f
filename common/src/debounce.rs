//! Debounces a loop that is woken by each change. Callers pass the time, and do the waiting.
//!
//! A change after a quiet period is handled at once. Under load, changes are handled together, and the loop takes at
//! most a third of the time.

use std::time::{Duration, Instant};

/// Changes within this time are handled in one run.
const WINDOW: Duration = Duration::from_millis(2);
/// The pause after a run, as a multiple of the run's duration.
const PAUSE_FACTOR: u32 = 2;
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The state of one loop.
///
/// ```
/// use std::time::{Duration, Instant};
///
/// let mut debounce = skep_common::debounce::Debounce::default();
/// let start = Instant::now();
/// assert!(debounce.next_run(start) < start + Duration::from_millis(5));
/// debounce.finished(start, start + Duration::from_millis(5));
/// assert_eq!(debounce.next_run(start), start + Duration::from_millis(15));
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Debounce {
    pause_end: Option<Instant>,
}

impl Debounce {
    /// When the loop has to run for a change at `now`.
    pub fn next_run(&self, now: Instant) -> Instant {
        let earliest = now + WINDOW;
        self.pause_end.map_or(earliest, |end| end.max(earliest))
    }

    /// Starts the pause after a run from `started` to `now`.
    pub fn finished(&mut self, started: Instant, now: Instant) {
        let duration = now.saturating_duration_since(started);
        self.pause_end = Some(now + (duration * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_after_a_quiet_period_is_handled_at_once_and_under_load_there_are_pauses() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut debounce = Debounce::default();
        assert_eq!(debounce.next_run(start), start + WINDOW);
        for (duration, pause) in [(0, 4), (1, 4), (5, 10), (10, 20), (1000, 20)] {
            let end = start + ms(duration);
            debounce.finished(start, end);
            assert_eq!(debounce.next_run(end), end + ms(pause), "after a run of {duration} ms");
            assert_eq!(debounce.next_run(end + ms(500)), end + ms(500) + WINDOW, "long after the pause");
        }
    }
}
