//! Limits how long each step of making a lab may take, and reports how far it is. There is no limit for all steps
//! together: on a busy machine each of them is slow, and that is no failure.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// How long one step may take: some hundred times as long as on an idle machine.
pub(crate) const STEP: Duration = Duration::from_secs(300);
/// Delay before the first report, and minimum interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reports the steps of one command.
pub(crate) struct StepPrinter<'a> {
    say: &'a mut dyn FnMut(&str),
    begun: Instant,
    reported: Instant,
}

impl<'a> StepPrinter<'a> {
    /// `say` gets a line for each step that ends after the first few seconds, and one now and then during a long step.
    pub(crate) fn new(say: &'a mut dyn FnMut(&str)) -> Self {
        let begun = Instant::now();
        Self { say, begun, reported: begun }
    }

    /// Reports that a step has ended, such as `n1 is up`.
    pub(crate) fn done(&mut self, what: &str) {
        if self.begun.elapsed() >= REPORT_INTERVAL {
            self.report(&format!("{what} after {} s", self.begun.elapsed().as_secs()));
        }
    }

    fn report(&mut self, line: &str) {
        (self.say)(line);
        self.reported = Instant::now();
    }

    fn still(&mut self, what: &str) {
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.report(&format!("still waiting for {what} after {} s", self.begun.elapsed().as_secs()));
        }
    }

    /// Waits for a condition, at most for `within`. `what` is a noun, such as `the daemon of n1`.
    pub(crate) fn wait<T>(
        &mut self,
        within: Duration,
        what: &str,
        mut condition: impl FnMut() -> Option<T>,
    ) -> Result<T> {
        let end = Instant::now() + within;
        loop {
            if let Some(found) = condition() {
                return Ok(found);
            }
            if Instant::now() > end {
                bail!("{what}: timed out after {} s", within.as_secs());
            }
            self.still(what);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Makes a blocking call, which has a deadline of its own.
    pub(crate) fn call<T: Send>(&mut self, what: &str, call: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        std::thread::scope(|scope| {
            let call = scope.spawn(call);
            while !call.is_finished() {
                self.still(what);
                std::thread::sleep(POLL_INTERVAL);
            }
            call.join().unwrap_or_else(|_| bail!("{what}: the thread for this step panicked"))
        })
    }
}
