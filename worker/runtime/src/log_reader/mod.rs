//! Reads a container's log while or after it runs.
//!
//! Reads the shim's log files and never talks to the shim, so a slow reader doesn't affect the container. A reader that
//! is slower than the log rotation gets a notice, and continues with the oldest line that is left.

mod cursor;
mod pattern;
mod records;

use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::inotify;
use serde::Deserialize;
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};

use crate::log_files::LogFiles;
use crate::state::{Dirs, EXIT};
use cursor::{Cursor, Selection};
pub use pattern::{Error as PatternError, LinePattern};

/// A thread reads this many pieces, unless it finds a line earlier: 4 MiB.
const PIECES_IN_THREAD: usize = 64;
/// How often the files are read without an inotify event, in case an event was missed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval if inotify is unavailable because the limit of watches is reached.
const POLL: Duration = Duration::from_millis(100);

/// The stream that a line was written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    /// Standard output, or the terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A line of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// The stream that it was written to.
    pub stream: Stream,
    /// When the shim read it from the container.
    pub time: Timestamp,
    /// UTF-8 text without the newline. Invalid bytes were replaced when the line was stored.
    pub bytes: Vec<u8>,
    /// Whether the line continues in the next record of the stream.
    pub partial: bool,
}

/// What one [`LogLine`] contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LineGrouping {
    /// One line, or a part of a long one.
    #[default]
    Single,
    /// Adjacent lines with the same stream and time, and the newlines between them. This saves an allocation for each
    /// line.
    ByWrite,
}

/// Reads the log of one container. Created by [`crate::Runtime::logs`]. Set the options, then call [`LogReader::next`].
pub struct LogReader {
    dirs: Dirs,
    files: LogFiles,
    selection: Selection,
    cursor: Option<Cursor>,
    /// Has the cursor while a thread reads. It outlives a call of `next` that is dropped.
    thread: JoinSet<io::Result<Option<ThreadResult>>>,
    queue: VecDeque<LogLine>,
    watch: Option<AsyncFd<OwnedFd>>,
    done: bool,
}

/// What a thread has read.
struct ThreadResult {
    cursor: Cursor,
    lines: Vec<LogLine>,
    has_more: bool,
}

impl LogReader {
    pub(crate) fn new(dirs: Dirs) -> Self {
        let (files, selection) = (LogFiles { current: dirs.logs(), kept: None }, Selection::default());
        let (thread, queue) = (JoinSet::new(), VecDeque::new());
        LogReader { dirs, files, selection, cursor: None, thread, queue, watch: None, done: false }
    }

    /// Also reads the older files in this directory: [`crate::KeptLogs::of_task`].
    pub fn kept(mut self, directory: Option<PathBuf>) -> Self {
        self.files.kept = directory;
        self
    }

    /// Only returns lines that match, one by one. The tail counts only these.
    pub fn pattern(mut self, pattern: Option<LinePattern>) -> Self {
        self.selection.pattern = pattern;
        self
    }

    /// Only returns lines at or after this time.
    pub fn since(mut self, since: Option<Timestamp>) -> Self {
        self.selection.since = since;
        self
    }

    /// Only returns lines at or before this time. Following ends then.
    pub fn until(mut self, until: Option<Timestamp>) -> Self {
        self.selection.until = until;
        self
    }

    /// Starts with the last `lines` records.
    pub fn tail(mut self, lines: Option<usize>) -> Self {
        self.selection.tail = lines;
        self
    }

    /// Waits for more lines at the end of the log, until the container has ended.
    pub fn follow(mut self, follow: bool) -> Self {
        self.selection.follow = follow;
        self
    }

    /// Sets what [`LogReader::next`] returns at once. The default is a single line.
    pub fn grouping(mut self, grouping: LineGrouping) -> Self {
        self.selection.grouping = grouping;
        self
    }

    /// The next line; `None` at the end. The future can be dropped and the call repeated without losing a line.
    ///
    /// Reads small pieces of plain files on the calling thread, because they are nearly always in the page cache.
    pub async fn next(&mut self) -> Option<io::Result<LogLine>> {
        loop {
            if let Some(line) = self.queue.pop_front() {
                return Some(Ok(line));
            }
            if self.done {
                return None;
            }
            // Checked before reading, so that the last lines are not missed.
            // A thread that is under way may have read before the end.
            let is_past_until = self.selection.until.is_some_and(|until| Timestamp::now() > until);
            let ended = self.thread.is_empty() && (self.ended() || is_past_until);
            match self.refill().await {
                Ok(true) => continue,
                Ok(false) if !self.selection.follow || ended => self.done = true,
                Ok(false) => self.pause().await,
                Err(error) => {
                    self.done = true;
                    return Some(Err(error));
                }
            }
        }
    }

    /// The next line if it was read already. Cheaper than [`LogReader::next`].
    pub fn next_buffered(&mut self) -> Option<LogLine> {
        self.queue.pop_front()
    }

    /// Whether the container has ended, or was removed.
    fn ended(&self) -> bool {
        self.dirs.exit().exists() || self.dirs.run.join(EXIT).exists() || !self.dirs.state.exists()
    }

    /// Reads the next piece. Returns whether there was any.
    async fn refill(&mut self) -> io::Result<bool> {
        if self.selection.follow && self.watch.is_none() && self.cursor.is_none() {
            self.watch = watch(&self.dirs).ok();
        }
        let mut lines = Vec::new();
        let any = match &mut self.cursor {
            Some(cursor) if cursor.is_quick() => cursor.read(&mut lines)?,
            _ => {
                let Some(step) = self.read_in_thread().await? else { return Ok(false) };
                (self.cursor, lines) = (Some(step.cursor), step.lines);
                step.has_more
            }
        };
        self.done = self.cursor.as_ref().is_some_and(Cursor::is_past_until);
        self.queue.extend(lines);
        if any && self.queue.is_empty() {
            // `since` may skip gigabytes.
            tokio::task::yield_now().await;
        }
        Ok(any)
    }

    /// Opens the log, or goes on with a search or a compressed file. `None`: there is no log yet.
    async fn read_in_thread(&mut self) -> io::Result<Option<ThreadResult>> {
        // Clients must not take all threads for blocking work, which Raft needs, too.
        static THREADS: Semaphore = Semaphore::const_new(16);
        // The search for a tail keeps its thread until it ends, so it must not take those of other readers.
        static TAIL_SEARCHES: Semaphore = Semaphore::const_new(4);
        if self.thread.is_empty() {
            let (cursor, files, selection) = (self.cursor.take(), self.files.clone(), self.selection.clone());
            let is_slow = cursor.is_some() || selection.tail.is_some();
            let is_search = cursor.is_none() && (selection.pattern.is_some() || selection.until.is_some());
            let threads = if is_search { &TAIL_SEARCHES } else { &THREADS };
            let step = move || {
                let mut lines = Vec::new();
                let Some(mut cursor) = cursor else {
                    return Ok(Cursor::open(&files, &selection)?.map(|cursor| ThreadResult {
                        cursor,
                        lines,
                        has_more: true,
                    }));
                };
                let mut has_more = true;
                for _ in 0..PIECES_IN_THREAD {
                    has_more = cursor.read(&mut lines)?;
                    if !has_more || !lines.is_empty() {
                        break;
                    }
                }
                Ok(Some(ThreadResult { cursor, lines, has_more }))
            };
            // In a task, because a reader that nobody polls must not keep a turn.
            self.thread.spawn(async move {
                let turn = if is_slow { threads.acquire().await.ok() } else { None };
                spawn_blocking(move || {
                    let _turn = turn;
                    step()
                })
                .await?
            });
        }
        self.thread.join_next().await.unwrap_or(Ok(Ok(None)))?
    }

    /// Waits for an inotify event or a timeout.
    async fn pause(&mut self) {
        let Some(watch) = &self.watch else { return tokio::time::sleep(POLL).await };
        let left =
            self.selection.until.and_then(|until| Duration::try_from(until.duration_since(Timestamp::now())).ok());
        let time_limit = left.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL));
        if let Ok(Ok(mut guard)) = tokio::time::timeout(time_limit, watch.readable()).await {
            let mut space = [MaybeUninit::uninit(); 4096];
            let _ = rustix::io::read(watch.get_ref(), &mut space);
            guard.clear_ready();
        }
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        self.selection.is_cancelled.store(true, Ordering::Relaxed);
    }
}

/// Watches the log files and the exit status.
fn watch(dirs: &Dirs) -> io::Result<AsyncFd<OwnedFd>> {
    let fd = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
    let output = inotify::WatchFlags::MODIFY | inotify::WatchFlags::CREATE;
    inotify::add_watch(&fd, dirs.logs(), output)?;
    inotify::add_watch(&fd, &dirs.state, inotify::WatchFlags::MOVED_TO | inotify::WatchFlags::MOVE_SELF)?;
    // SAFETY: an owned descriptor stays the same and open for as long as its owner, which moves in here.
    unsafe { AsyncFd::register(fd) }.map_err(io::Error::from)
}

#[cfg(test)]
mod tests;
