//! Waits for a condition, with a deadline.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// How long a test waits for a condition.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// How long an answer that must come may take. The machine may be busy, or emulated.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until a condition is true.
///
/// # Panics
/// The condition is still false after [`DEADLINE`].
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let reached = eventually(what, || std::future::ready(condition().then_some(()).context("false"))).await;
    assert!(reached.is_ok(), "{what}: not reached within {DEADLINE:?}");
}

/// Repeats `attempt` until it succeeds. After [`DEADLINE`], returns its last error.
pub async fn eventually<T, F: Future<Output = Result<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> Result<T> {
    let start = Instant::now();
    loop {
        let left = DEADLINE.saturating_sub(start.elapsed());
        match tokio::time::timeout(left.max(Duration::from_millis(1)), attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(e)) if start.elapsed() >= DEADLINE => {
                return Err(e).context(format!("{what}: not reached within {DEADLINE:?}"));
            }
            Ok(Err(_)) => tokio::time::sleep(Duration::from_millis(5)).await,
            Err(_) => bail!("{what}: an attempt did not end within {DEADLINE:?}"),
        }
    }
}
