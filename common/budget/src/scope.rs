//! Charges what a thread does to its current budget.

use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use crate::{Budget, Overrun};

/// A thread charges its costs after this time or this many bytes. Reading its clock is a system call.
const FLUSH_INTERVAL: Duration = Duration::from_millis(5);
const FLUSH_BYTES: isize = 256 << 10;

thread_local! {
    /// The bytes that are not charged yet. It has no destructor, so the allocator can use it.
    static BYTES: Cell<isize> = const { Cell::new(0) };
    static CURRENT: RefCell<Option<Charging>> = const { RefCell::new(None) };
}

struct Charging {
    budget: Budget,
    flushed_at: Instant,
    /// The CPU time of the thread at that moment.
    clock: Duration,
}

impl Charging {
    fn flush(&mut self) {
        let before = std::mem::replace(&mut self.clock, thread_time());
        self.flushed_at = Instant::now();
        self.budget.charge(self.clock.saturating_sub(before), BYTES.take());
    }
}

/// The CPU time of this thread.
#[cfg(target_os = "linux")]
pub fn thread_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Only nodes have budgets. A client shares code with checkpoints.
#[cfg(not(target_os = "linux"))]
pub fn thread_time() -> Duration {
    Duration::ZERO
}

/// Changes the budget of this thread, and returns the previous one.
fn switch(budget: Option<Budget>) -> Option<Budget> {
    let next = budget.map(|budget| Charging { budget, flushed_at: Instant::now(), clock: thread_time() });
    let mut previous = CURRENT.replace(next);
    previous.iter_mut().for_each(Charging::flush);
    BYTES.set(0);
    previous.map(|charging| charging.budget)
}

fn charged_to<T>(budget: Option<Budget>, work: impl FnOnce() -> T) -> std::thread::Result<T> {
    let outer = switch(budget);
    let result = catch_unwind(AssertUnwindSafe(work));
    switch(outer);
    result
}

impl Budget {
    /// The budget that pays for the caller.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(|current| current.as_ref().map(|charging| charging.budget.clone()))
    }

    /// Runs `work` on this thread, until it returns or a [`checkpoint`] ends it.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> Result<T, Overrun> {
        self.verdict()?;
        charged_to(Some(self.clone()), work)
            .map_err(|cause| *cause.downcast().unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

/// Notes that this thread has got memory, or has freed it if `bytes` is negative. Allocates nothing.
#[cfg_attr(not(debug_assertions), inline)]
pub fn count(bytes: isize) {
    BYTES.with(|counted| counted.set(counted.get().wrapping_add(bytes)));
}

/// Fails if the current work has to end.
pub fn check() -> Result<(), Overrun> {
    CURRENT.with_borrow_mut(|current| {
        let Some(charging) = current else { return Ok(()) };
        if BYTES.get() > FLUSH_BYTES || charging.flushed_at.elapsed() > FLUSH_INTERVAL {
            charging.flush();
        }
        charging.budget.verdict()
    })
}

/// Like [`check`], but unwinds to [`Budget::run`], so no caller can take an incomplete result for a complete one. Only
/// for code that changes nothing shared.
pub fn checkpoint() {
    if let Err(overrun) = check() {
        resume_unwind(Box::new(overrun));
    }
}

/// Runs `work` free of charge: a clean-up, or work that passes buffers to other threads, whose memory would count for
/// ever.
pub fn exempt<T>(work: impl FnOnce() -> T) -> T {
    charged_to(None, work).unwrap_or_else(|panic| resume_unwind(panic))
}

/// A reader that calls [`check`]. It limits the parser or decoder of a library.
#[derive(Debug)]
pub struct Checked<R>(pub R);

impl<R: Read> Read for Checked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check()?;
        self.0.read(buffer)
    }
}
