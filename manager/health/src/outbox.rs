//! The order of deliveries, and their retries. A target gets one message at a time, so an end never arrives before its
//! beginning.

use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{DeliveryStatus, Notification, NotificationTarget};

/// The most messages that wait for a target. Nobody reads more at once.
pub const CAPACITY: usize = 50;
/// The pause after the first failure. Each further one doubles it.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_mins(5);
/// The longest pause that a target can demand.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// An older message is given up after its next failure.
const MAX_AGE: Duration = Duration::from_hours(24);
/// So many consecutive failures are a condition.
const FAILURES_OF_CONDITION: u32 = 3;

/// Why a target has not accepted a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryFailure {
    /// For users. Contains no part of the address or of the answer's body.
    pub error: String,
    /// The pause that the target has demanded.
    pub retry_after: Duration,
    /// The target objects to this message, so another attempt would only delay the next ones.
    pub is_final: bool,
}

/// The message to send now.
pub fn due(target: &NotificationTarget, now: UnixTime) -> Option<&Notification> {
    let pause = UnixTime::from_ns(target.status().retry_ns).since(now);
    // A longer pause was computed with a wrong clock.
    target.outbox.first().filter(|_| pause.is_zero() || pause > MAX_RETRY_AFTER)
}

/// Records an attempt to send the message with this id.
pub fn record(target: &mut NotificationTarget, id: &str, result: Result<(), &DeliveryFailure>, now: UnixTime) {
    let status = target.status.get_or_insert_default();
    let Err(failure) = result else {
        *status = DeliveryStatus { delivered_ns: now.as_ns(), dropped: status.dropped, ..DeliveryStatus::default() };
        return target.outbox.retain(|message| message.id != id);
    };
    let pause = MIN_PAUSE.saturating_mul(2_u32.saturating_pow(status.failures)).min(MAX_PAUSE);
    status.retry_ns = (now + pause.max(failure.retry_after.min(MAX_RETRY_AFTER))).as_ns();
    status.error.clone_from(&failure.error);
    if status.failures == 0 {
        status.failing_ns = now.as_ns();
    }
    status.failures = status.failures.saturating_add(1);
    let waiting = target.outbox.len();
    target.outbox.retain(|message| {
        !(failure.is_final && message.id == id) && now.since(UnixTime::from_ns(message.at_ns)) < MAX_AGE
    });
    status.dropped += (waiting - target.outbox.len()) as u64;
}

/// Whether users have to be told that the target gets no messages: it keeps failing, or has demanded a long pause.
pub(crate) fn is_failing(target: &NotificationTarget) -> bool {
    let status = target.status();
    let outage = UnixTime::from_ns(status.retry_ns).since(UnixTime::from_ns(status.failing_ns));
    status.failures >= FAILURES_OF_CONDITION || (status.failures > 0 && outage >= MAX_PAUSE)
}
