//! Health checks: schedules the probes and evaluates their results.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_proto::v1::HealthConfig;

/// The number of results that are kept for `inspect`.
const MAX_RESULTS: usize = 5;
/// Delay before the first probe. The delay doubles up to the check's interval, so that a healthy container is detected
/// early.
const FIRST: Duration = Duration::from_millis(250);

/// The configuration of a health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The program and its arguments.
    pub args: Vec<String>,
    interval: Duration,
    /// How long the program may take.
    pub timeout: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: u32,
}

impl Check {
    /// The health check of a container, with the image's values as defaults. `None`: the container has no check.
    pub fn of(spec: &HealthConfig, image: &HealthConfig) -> Option<Self> {
        let test = if spec.test.is_empty() { &image.test } else { &spec.test };
        let args = match test.split_first()? {
            (kind, args) if kind == "CMD" && !args.is_empty() => args.to_vec(),
            (kind, [line]) if kind == "CMD-SHELL" => vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()],
            _ => return None,
        };
        let given = |spec: i64, image: i64| [spec, image].into_iter().find(|value| *value > 0);
        let time = |spec: i64, image: i64, default: Duration| {
            given(spec, image).and_then(|ns| u64::try_from(ns).ok()).map_or(default, Duration::from_nanos)
        };
        Some(Self {
            args,
            interval: time(spec.interval_ns, image.interval_ns, Duration::from_secs(30)),
            timeout: time(spec.timeout_ns, image.timeout_ns, Duration::from_secs(30)),
            start_period: time(spec.start_period_ns, image.start_period_ns, Duration::ZERO),
            start_interval: time(spec.start_interval_ns, image.start_interval_ns, Duration::from_secs(5)),
            retries: given(spec.retries, image.retries).and_then(|retries| u32::try_from(retries).ok()).unwrap_or(3),
        })
    }

    /// The pause before the next probe. `since_start`: of the container's process; `last`: the pause before this one.
    pub fn pause(&self, status: HealthStatus, since_start: Duration, last: Duration) -> Duration {
        if status != HealthStatus::Starting {
            return self.interval;
        }
        let regular = if since_start < self.start_period { self.start_interval } else { self.interval };
        if last.is_zero() { FIRST.min(regular) } else { (last * 2).min(regular) }
    }

    /// Whether a failure counts: not before the check would have run for the first time, nor while the container
    /// starts.
    fn counts(&self, status: HealthStatus, since_start: Duration) -> bool {
        status != HealthStatus::Starting || since_start >= self.start_period.max(self.interval)
    }
}

/// The health status of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HealthStatus {
    /// No probe has succeeded yet.
    #[default]
    Starting,
    /// The last probes succeeded.
    Healthy,
    /// Too many consecutive probes failed.
    Unhealthy,
}

impl HealthStatus {
    /// The name of the status in the Engine API.
    pub fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// One run of the check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probe {
    /// Unix nanoseconds.
    pub started_ns: i64,
    /// Unix nanoseconds.
    pub ended_ns: i64,
    /// The exit code; 0: healthy.
    pub exit_code: i32,
    /// The probe's output.
    pub output: String,
}

/// The health of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// The status after the last probe.
    pub status: HealthStatus,
    /// Probes in a row that failed.
    pub failing_streak: u32,
    /// The last probes, the oldest first.
    pub log: VecDeque<Probe>,
}

impl Health {
    /// Records the result of a probe. `since_start`: of the container's process.
    pub fn after(&mut self, probe: Probe, check: &Check, since_start: Duration) {
        if probe.exit_code == 0 {
            (self.status, self.failing_streak) = (HealthStatus::Healthy, 0);
        } else if check.counts(self.status, since_start) {
            self.failing_streak += 1;
            if self.failing_streak >= check.retries {
                self.status = HealthStatus::Unhealthy;
            }
        }
        if self.log.len() >= MAX_RESULTS {
            self.log.pop_front();
        }
        self.log.push_back(probe);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn the_specification_is_stronger_than_the_image() {
        let image = HealthConfig { test: words("CMD probe"), interval_ns: 5_000_000_000, ..HealthConfig::default() };
        let check =
            |test: &str, retries| Check::of(&HealthConfig { test: words(test), retries, ..Default::default() }, &image);
        let own = check("", 7).unwrap();
        assert_eq!((own.args, own.interval, own.retries), (words("probe"), 5 * S, 7));
        assert_eq!(check("CMD-SHELL true", 0).unwrap().args, words("/bin/sh -c true"));
        assert_eq!(check("NONE", 0), None);
        assert_eq!(Check::of(&HealthConfig::default(), &HealthConfig::default()), None);
    }

    fn check(start_period: Duration, interval: Duration, retries: u32) -> Check {
        Check { args: Vec::new(), interval, timeout: S, start_period, start_interval: 2 * S, retries }
    }

    #[test]
    fn a_container_is_probed_often_until_it_works() {
        let check = check(10 * S, 30 * S, 3);
        let mut pauses = vec![check.pause(HealthStatus::Starting, Duration::ZERO, Duration::ZERO)];
        for _ in 0..5 {
            pauses.push(check.pause(HealthStatus::Starting, S, pauses[pauses.len() - 1]));
        }
        assert_eq!(pauses, [250, 500, 1000, 2000, 2000, 2000].map(Duration::from_millis));
        assert_eq!(check.pause(HealthStatus::Healthy, S, S), 30 * S);
    }

    #[test]
    fn failures_in_a_row_make_it_unhealthy_and_one_success_healthy() {
        let check = check(Duration::ZERO, 30 * S, 2);
        let mut health = Health::default();
        for (exit_code, since_start, status, streak) in [
            (1, 29, HealthStatus::Starting, 0),
            (1, 30, HealthStatus::Starting, 1),
            (0, 31, HealthStatus::Healthy, 0),
            (1, 32, HealthStatus::Healthy, 1),
            (1, 33, HealthStatus::Unhealthy, 2),
            (0, 34, HealthStatus::Healthy, 0),
        ] {
            health.after(Probe { exit_code, ..Probe::default() }, &check, since_start * S);
            assert_eq!((health.status, health.failing_streak), (status, streak));
        }
        assert_eq!(health.log.len(), MAX_RESULTS);
    }
}
