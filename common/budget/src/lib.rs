//! Limits the CPU time and the memory of work for a client, and keeps that work off the threads of the async
//! runtime.
//!
//! Costs are measured: the kernel counts the time of a thread, and the global allocator reports each block to
//! [`count`]. So code does not need to know what it costs. A loop over foreign input only calls [`checkpoint`] or
//! [`check`], where the work can end. Outside of a [`Budget`], these do nothing. A future also ends whenever it waits.
#![forbid(unsafe_code)]

mod account;
mod scope;
#[cfg(test)]
mod tests;
mod threads;

use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub use account::Account;
pub use scope::{Checked, check, checkpoint, count, exempt, thread_time};
pub use threads::{aside, blocking, on_own_thread, poll_aside};

/// The most threads for the blocking work of one budget.
const THREADS: usize = 4;
/// While all budgets together have more memory than this, a client's work ends unless it is small.
const MAX_ALL_BYTES: usize = 512 << 20;
const SMALL_BYTES: usize = 4 << 20;
/// The memory limit of a budget that counts nothing.
const UNLIMITED: usize = usize::MAX;
static ALL_BYTES: AtomicIsize = AtomicIsize::new(0);

/// A turn of an account, and one of the node.
type Permits = (OwnedSemaphorePermit, SemaphorePermit<'static>);

/// Why work has ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Overrun {
    /// The limit of CPU time.
    #[error("the request exceeded its limit of {} s of CPU time; use a smaller or simpler input", .0.as_secs())]
    Time(Duration),
    /// The limit of memory, in bytes.
    #[error("the request exceeded its limit of {} MiB of memory; use a smaller or simpler input", .0 >> 20)]
    Memory(usize),
    /// Other work has all turns, or the memory of the node.
    #[error("too many requests with API tokens are in progress; try again later")]
    Busy,
    /// Nobody waits for the result any more.
    #[error("the request was cancelled")]
    Cancelled,
}

impl From<Overrun> for std::io::Error {
    fn from(overrun: Overrun) -> Self {
        Self::other(overrun)
    }
}

/// What one request or build may use. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Balance>);

#[derive(Debug)]
struct Balance {
    account: Arc<Account>,
    max_time: Duration,
    used_ns: AtomicU64,
    /// Its part of the account's memory.
    bytes: AtomicUsize,
    ended: OnceLock<Overrun>,
    polls: Semaphore,
    threads: Arc<Semaphore>,
    /// Released when the last thread has stopped, so a client gains nothing by disconnecting.
    turn: Option<Permits>,
}

impl Drop for Balance {
    fn drop(&mut self) {
        ALL_BYTES.fetch_sub(self.bytes.get_mut().cast_signed(), Relaxed);
        self.account.bytes.fetch_sub(self.bytes.get_mut().cast_signed(), Relaxed);
    }
}

impl Budget {
    /// A budget that shares nothing with others.
    pub fn new(max_time: Duration, max_bytes: usize) -> Self {
        Self::of(Account::new(max_bytes), max_time, None)
    }

    /// A budget that only ends when it is cancelled.
    fn unlimited() -> Self {
        Self::new(Duration::MAX, UNLIMITED)
    }

    fn of(account: Arc<Account>, max_time: Duration, turn: Option<Permits>) -> Self {
        Self(Arc::new(Balance {
            account,
            max_time,
            used_ns: AtomicU64::new(0),
            bytes: AtomicUsize::new(0),
            ended: OnceLock::new(),
            polls: Semaphore::new(1),
            threads: Arc::new(Semaphore::new(THREADS)),
            turn,
        }))
    }

    /// Ends all work of this budget when the result is dropped.
    #[must_use]
    pub fn cancel_on_drop(&self) -> Cancellation {
        Cancellation(self.clone())
    }

    /// Adds costs. Freeing the memory of others gives no credit below zero.
    fn charge(&self, time: Duration, bytes: isize) {
        let Balance { account, max_time, used_ns, bytes: own, ended, turn, .. } = &*self.0;
        if account.max_bytes == UNLIMITED {
            return;
        }
        let (Ok(before) | Err(before)) = own.try_update(Relaxed, Relaxed, |own| Some(own.saturating_add_signed(bytes)));
        let added = bytes.max(-before.cast_signed());
        let total = account.bytes.fetch_add(added, Relaxed) + added;
        if added > 0 && total > account.max_bytes.cast_signed() {
            ended.get_or_init(|| Overrun::Memory(account.max_bytes));
        }
        let is_short = ALL_BYTES.fetch_add(added, Relaxed) > MAX_ALL_BYTES.cast_signed();
        if is_short && added > 0 && before > SMALL_BYTES && turn.is_some() {
            ended.get_or_init(|| Overrun::Busy);
        }
        let earlier = used_ns.fetch_add(u64::try_from(time.as_nanos()).unwrap_or_default(), Relaxed);
        if Duration::from_nanos(earlier) + time > *max_time {
            ended.get_or_init(|| Overrun::Time(*max_time));
        }
    }

    fn verdict(&self) -> Result<(), Overrun> {
        self.0.ended.get().copied().map_or(Ok(()), Err)
    }
}

/// See [`Budget::cancel_on_drop`].
#[derive(Debug)]
pub struct Cancellation(Budget);

impl Drop for Cancellation {
    fn drop(&mut self) {
        self.0.0.ended.get_or_init(|| Overrun::Cancelled);
    }
}
