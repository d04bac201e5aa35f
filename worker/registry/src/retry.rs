//! Decides whether and when a failed request is repeated. Pure.

use std::time::{Duration, SystemTime};

use crate::error::Error;

/// Maximum number of attempts for a request or transfer.
const ATTEMPTS: u32 = 5;
/// Pause after the first attempt. It doubles with each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// Upper limit for `Retry-After`.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The pause before the next attempt, after `failed` attempts. `None` = do not try again.
pub(crate) fn pause(error: &Error, failed: u32) -> Option<Duration> {
    if failed >= ATTEMPTS {
        return None;
    }
    let usual = FIRST_PAUSE * 2_u32.pow(failed.saturating_sub(1));
    match error {
        Error::Unreachable { refused: false, .. } | Error::Corrupt { resumed: true, .. } => Some(usual),
        Error::Status { status: 408 | 429 | 500 | 502 | 503 | 504, after, .. } => {
            Some(after.map_or(usual, |after| after.clamp(usual, MAX_PAUSE)))
        }
        _ => None,
    }
}

/// Reads the value of `Retry-After`: seconds, or a date.
pub(crate) fn requested_pause(text: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_asks_for_a_pause_with_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        for (text, seconds) in [
            ("120", Some(120)),
            ("Thu, 01 Jan 1970 00:03:00 GMT", Some(120)),
            ("Thu, 01 Jan 1970 00:00:30 GMT", None),
            ("soon", None),
        ] {
            assert_eq!(requested_pause(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn only_temporary_errors_are_repeated() {
        let status = |status, after: Option<u64>| Error::Status {
            registry: String::new(),
            status,
            why: String::new(),
            after: after.map(Duration::from_secs),
        };
        let cut = |refused| Error::Unreachable { registry: String::new(), why: String::new(), refused };
        let seconds = |error: &Error, failed| pause(error, failed).map(|pause| pause.as_secs_f32());
        assert_eq!(seconds(&cut(false), 1), Some(0.5));
        assert_eq!(seconds(&cut(false), 4), Some(4.0));
        assert_eq!(seconds(&cut(false), 5), None);
        assert_eq!(seconds(&cut(true), 1), None);
        assert_eq!(seconds(&status(429, Some(7)), 1), Some(7.0));
        assert_eq!(seconds(&status(429, Some(0)), 1), Some(0.5));
        assert_eq!(seconds(&status(503, Some(100_000)), 1), Some(60.0));
        assert_eq!(seconds(&status(404, None), 1), None);
        assert_eq!(seconds(&Error::NoManifest(String::new()), 1), None);
    }
}
