//! Reads a container's log while or after it runs.
//!
//! Reads the shim's log files and never talks to the shim, so a slow reader doesn't affect the container. A reader that
//! is slower than the log rotation gets a notice, and continues with the oldest line that is left.

mod automaton;
mod context;
mod cursor;
mod pattern;
mod records;
mod search;
mod seek;
mod step;

use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::inotify;
use serde::Deserialize;
use skep_budget::Overrun;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

use crate::log_files::LogFiles;
use crate::state::{Dirs, EXIT};
pub use context::MAX_CONTEXT_LINES;
use cursor::Selection;
pub use pattern::{Error as PatternError, LinePattern};
use step::{Position, StepOutput};

/// Why a search ends whose step has exceeded its budget.
const TOO_SLOW: &str = "the search was stopped because its pattern needs too much CPU time; use fewer repetitions";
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
    account: String,
    /// `None`: the log is not open, or `thread` has the position.
    position: Option<Position>,
    /// The step that is under way. It outlives a call of `next` that is dropped, and ends with the reader.
    thread: JoinSet<io::Result<StepOutput>>,
    queue: VecDeque<LogLine>,
    watch: Option<AsyncFd<OwnedFd>>,
    /// The search has exceeded its budget, and only waits for the end of the container.
    is_stopped: bool,
    done: bool,
}

impl LogReader {
    pub(crate) fn new(dirs: Dirs) -> Self {
        let (files, selection) = (LogFiles { current: dirs.logs(), kept: None }, Selection::default());
        LogReader {
            dirs,
            files,
            selection,
            account: String::new(),
            position: None,
            thread: JoinSet::new(),
            queue: VecDeque::new(),
            watch: None,
            is_stopped: false,
            done: false,
        }
    }

    /// Names the client. Its searches share one thread: see [`skep_budget::Account::search_step`].
    pub fn account(mut self, name: &str) -> Self {
        name.clone_into(&mut self.account);
        self
    }

    /// Also reads the older files in this directory: [`crate::KeptLogs::of_task`].
    pub fn kept(mut self, directory: Option<PathBuf>) -> Self {
        self.files.kept = directory;
        self
    }

    /// Only returns lines that match, a long one with all its parts. The tail counts only these.
    pub fn pattern(mut self, pattern: Option<LinePattern>) -> Self {
        self.selection.pattern = pattern;
        self
    }

    /// With a pattern, also returns this many lines before and after each match, up to [`MAX_CONTEXT_LINES`]. The tail
    /// counts them too.
    pub fn context(mut self, lines: usize) -> Self {
        self.selection.context = lines.min(MAX_CONTEXT_LINES);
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
                Err(error) if is_over_budget(&error) => return Some(self.stop_search()),
                Err(error) => {
                    self.done = true;
                    return Some(Err(error));
                }
            }
        }
    }

    /// A followed log gets a notice and stays open. After an error or an end, managers would start the search again.
    fn stop_search(&mut self) -> io::Result<LogLine> {
        self.is_stopped = true;
        if !self.selection.follow {
            self.done = true;
            return Err(io::Error::other(TOO_SLOW));
        }
        let bytes = format!("[skep: {TOO_SLOW}]").into_bytes();
        Ok(LogLine { stream: Stream::Stderr, time: Timestamp::now(), bytes, partial: false })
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
        if self.is_stopped {
            return Ok(false);
        }
        if self.selection.follow && self.watch.is_none() && self.position.is_none() {
            self.watch = watch(&self.dirs).ok();
        }
        let mut lines = Vec::new();
        let any = match &mut self.position {
            Some(Position::Reading(cursor)) if cursor.is_quick() => cursor.read(&mut lines)?,
            _ => {
                let step = self.read_in_thread().await?;
                (self.position, lines) = (step.position, step.lines);
                step.has_more
            }
        };
        self.done = matches!(&self.position, Some(Position::Reading(cursor)) if cursor.is_past_until());
        self.queue.extend(lines);
        if any && self.queue.is_empty() {
            // `since` may skip gigabytes.
            tokio::task::yield_now().await;
        }
        Ok(any)
    }

    /// Opens the log, or goes on with a tail, a search or a compressed file.
    async fn read_in_thread(&mut self) -> io::Result<StepOutput> {
        if self.thread.is_empty() {
            let (files, selection) = (self.files.clone(), self.selection.clone());
            // In a task, because a reader that nobody polls must not keep a turn.
            self.thread.spawn(step::take(self.position.take(), files, selection, self.account.clone()));
        }
        self.thread.join_next().await.unwrap_or(Ok(Ok(StepOutput::default())))?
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

fn is_over_budget(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref::<Overrun>()), Some(Overrun::Time(_)))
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
