//! Aligned waits. Periodic loops that use them wake at the same moments, so an idle process wakes less often.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Aligned waits end at multiples of this time.
const GRID: Duration = Duration::from_millis(500);

/// The moment from which the process counts. Simulations use their own.
pub fn epoch() -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    *EPOCH
}

/// The end of a wait that begins at `now`: up to 500 ms earlier than `now + wait`, and never later. Waits shorter than
/// 500 ms are exact.
///
/// ```
/// use std::time::Duration;
///
/// let epoch = skep_common::timer::epoch();
/// let (ms, second) = (Duration::from_millis, Duration::from_secs(1));
/// assert_eq!(skep_common::timer::aligned(epoch, epoch + ms(1007), second), epoch + ms(2000));
/// assert_eq!(skep_common::timer::aligned(epoch, epoch + ms(1007), ms(20)), epoch + ms(1027));
/// ```
pub fn aligned(epoch: Instant, now: Instant, wait: Duration) -> Instant {
    let end = now + wait;
    let steps = end.saturating_duration_since(epoch).as_nanos() / GRID.as_nanos();
    match u32::try_from(steps) {
        Ok(steps) if wait >= GRID => epoch + GRID * steps,
        _ => end,
    }
}
