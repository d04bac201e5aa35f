//! Limits the requests with a wrong token. Pure.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The failures are forgotten after this time.
pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// The most failures of one source in a window. A command of `docker` sends up to three requests.
const PER_SOURCE: u32 = 20;
/// The most sources with failures in a window. Further ones count as exhausted, so many addresses gain nothing.
const MAX_SOURCES: usize = 100;

/// The failures of the current window, by source.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    since: Option<Instant>,
    failures: HashMap<String, u32>,
}

impl Attempts {
    /// Counts a failure. Returns whether it is within the limit.
    pub(super) fn allow(&mut self, source: String, now: Instant) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) >= WINDOW) {
            *self = Self { since: Some(now), ..Self::default() };
        }
        if self.failures.len() >= MAX_SOURCES && !self.failures.contains_key(&source) {
            return false;
        }
        let failures = self.failures.entry(source).or_default();
        *failures = failures.saturating_add(1);
        *failures <= PER_SOURCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_limited_for_each_source_and_for_all() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        assert_eq!((0..50).filter(|_| attempts.allow("a".to_owned(), now)).count(), 20);
        assert_eq!((0..500).filter(|source| attempts.allow(source.to_string(), now)).count(), MAX_SOURCES - 1);
        assert!(attempts.allow("a".to_owned(), now + WINDOW));
    }
}
