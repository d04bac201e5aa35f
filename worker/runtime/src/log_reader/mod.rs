//! Reads a container's log while or after it runs.
//!
//! Reads the shim's log files and never talks to the shim, so a slow reader doesn't affect the container. A reader that
//! is slower than the log rotation gets a notice, and continues with the oldest line that is left.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::inotify;
use serde::Deserialize;
use tokio::io::unix::AsyncFd;

use crate::shim::logs::{file_name, numbers};
use crate::state::{Dirs, EXIT};

/// The most bytes that are read at once.
const CHUNK: usize = 64 << 10;
/// The longest record: a line of the maximum length in which every byte is escaped.
const MAX_RECORD: usize = 256 << 10;
/// How often the files are read without an inotify event, in case an event was missed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval if inotify is unavailable because the limit of watches is reached.
const POLL: Duration = Duration::from_millis(100);
/// The line on standard error that replaces removed files.
const GAP_NOTICE: &str = "[skep: lines are missing here, the log was rotated before they were read]";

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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineGrouping {
    /// One line, or a part of a long one.
    Single,
    /// Adjacent lines with the same stream and time, and the newlines between them. This saves an allocation for each
    /// line.
    ByWrite,
}

/// A record of the log files.
#[derive(Deserialize)]
struct LogRecord {
    log: String,
    stream: Stream,
    #[serde(with = "crate::state::time")]
    time: Timestamp,
}

/// Reads the log of one container. Created by [`crate::Runtime::logs`]. Set the options, then call [`LogReader::next`].
pub struct LogReader {
    dirs: Dirs,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    tail: Option<usize>,
    follow: bool,
    grouping: LineGrouping,
    cursor: Option<Cursor>,
    queue: VecDeque<LogLine>,
    watch: Option<AsyncFd<OwnedFd>>,
    done: bool,
}

impl LogReader {
    pub(crate) fn new(dirs: Dirs) -> Self {
        LogReader {
            dirs,
            since: None,
            until: None,
            tail: None,
            follow: false,
            grouping: LineGrouping::Single,
            cursor: None,
            queue: VecDeque::new(),
            watch: None,
            done: false,
        }
    }

    /// Only returns lines at or after this time.
    pub fn since(mut self, since: Option<Timestamp>) -> Self {
        self.since = since;
        self
    }

    /// Only returns lines at or before this time. Following ends then.
    pub fn until(mut self, until: Option<Timestamp>) -> Self {
        self.until = until;
        self
    }

    /// Starts with the last `lines` records.
    pub fn tail(mut self, lines: Option<usize>) -> Self {
        self.tail = lines;
        self
    }

    /// Waits for more lines at the end of the log, until the container has ended.
    pub fn follow(mut self, follow: bool) -> Self {
        self.follow = follow;
        self
    }

    /// Sets what [`LogReader::next`] returns at once. The default is a single line.
    pub fn grouping(mut self, grouping: LineGrouping) -> Self {
        self.grouping = grouping;
        self
    }

    /// The next line; `None` at the end. The future can be dropped and the call repeated without losing a line.
    ///
    /// Reads small pieces on the calling thread, because the files are nearly always in the page cache.
    pub async fn next(&mut self) -> Option<io::Result<LogLine>> {
        loop {
            if let Some(line) = self.queue.pop_front() {
                return Some(Ok(line));
            }
            if self.done {
                return None;
            }
            // Checked before reading, so that the last lines are not missed.
            let ended = self.ended() || self.until.is_some_and(|until| Timestamp::now() > until);
            match self.refill().await {
                Ok(true) => continue,
                Ok(false) if !self.follow || ended => self.done = true,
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
        if self.cursor.is_none() {
            if self.follow && self.watch.is_none() {
                self.watch = watch(&self.dirs).ok();
            }
            // On a separate thread, because `tail` counts all lines of the files.
            let (dirs, tail, follow) = (self.dirs.clone(), self.tail, self.follow);
            // Clients must not take all threads for blocking work, which Raft needs, too.
            static COUNTING: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(16);
            // In a task, because a reader that nobody polls must not keep a turn.
            let mut opening = tokio::task::JoinSet::new();
            opening.spawn(async move {
                let turn = if tail.is_some() { COUNTING.acquire().await.ok() } else { None };
                tokio::task::spawn_blocking(move || {
                    let _turn = turn;
                    Cursor::open(&dirs, tail, follow)
                })
                .await?
            });
            self.cursor = opening.join_next().await.unwrap_or(Ok(Ok(None)))??;
        }
        let Some(cursor) = &mut self.cursor else { return Ok(false) };
        let mut records = Vec::new();
        let any = cursor.read(self.grouping, &mut records)?;
        let (since, until) = (self.since, self.until);
        let before = records.len();
        records.retain(|line| until.is_none_or(|until| line.time <= until));
        self.done = records.len() < before;
        self.queue.extend(records.into_iter().filter(|line| since.is_none_or(|since| line.time >= since)));
        if any && self.queue.is_empty() {
            // `since` may skip gigabytes.
            tokio::task::yield_now().await;
        }
        Ok(any)
    }

    /// Waits for an inotify event or a timeout.
    async fn pause(&mut self) {
        let Some(watch) = &self.watch else { return tokio::time::sleep(POLL).await };
        let left = self.until.and_then(|until| Duration::try_from(until.duration_since(Timestamp::now())).ok());
        let time_limit = left.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL));
        if let Ok(Ok(mut guard)) = tokio::time::timeout(time_limit, watch.readable()).await {
            let mut space = [MaybeUninit::uninit(); 4096];
            let _ = rustix::io::read(watch.get_ref(), &mut space);
            guard.clear_ready();
        }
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

/// A position in the log files.
struct Cursor {
    dirs: Dirs,
    number: u64,
    file: File,
    /// The beginning of an incomplete record.
    rest: Vec<u8>,
    /// Where reading ends: file number and bytes in it. Otherwise a container that writes quickly would keep the reader
    /// busy for ever.
    end: Option<(u64, u64)>,
    /// Current position in the file.
    at: u64,
    /// The time of the last line that was read. A notice gets it, so that the times stay in order.
    time: Option<Timestamp>,
}

impl Cursor {
    /// Opens the log at its oldest line, or at the last `tail` records; `None`: there is no log yet. Unless `follow` is
    /// set, reading ends at the current end of the log.
    fn open(dirs: &Dirs, tail: Option<usize>, follow: bool) -> io::Result<Option<Self>> {
        let found = existing(numbers(&dirs.logs()))?.unwrap_or_default();
        let Some((mut number, mut skip)) = found.first().map(|first| (*first, 0)) else { return Ok(None) };
        let end = match found.last() {
            Some(last) if !follow => {
                let size = existing(fs::metadata(dirs.logs().join(file_name(*last))))?.map_or(0, |file| file.len());
                Some((*last, size))
            }
            _ => None,
        };
        if let Some(tail) = tail {
            let mut left = tail;
            for candidate in found.iter().rev() {
                let size = end.filter(|(last, _)| last == candidate).map_or(u64::MAX, |(_, size)| size);
                let Some(lines) = count_lines(dirs, *candidate, size)? else { break };
                (number, skip) = (*candidate, lines.saturating_sub(left));
                left = left.saturating_sub(lines);
                if left == 0 {
                    break;
                }
            }
        }
        let path = dirs.logs().join(file_name(number));
        let Some(mut file) = existing(File::open(path))? else { return Ok(None) };
        let at = skip_lines(&mut file, skip)?;
        Ok(Some(Cursor { dirs: dirs.clone(), number, file, rest: Vec::new(), end, at, time: None }))
    }

    /// Reads the next piece. Returns `false` at the end of the log.
    fn read(&mut self, grouping: LineGrouping, out: &mut Vec<LogLine>) -> io::Result<bool> {
        if self.read_piece(grouping, out)? {
            return Ok(true);
        }
        if self.end.is_some_and(|(last, _)| self.number >= last) {
            return Ok(false);
        }
        let found = existing(numbers(&self.dirs.logs()))?.unwrap_or_default();
        let Some(next) = found.into_iter().find(|number| *number > self.number) else { return Ok(false) };
        // The shim creates the next file after the last write to this one, so all its records can be read now.
        if self.read_piece(grouping, out)? {
            return Ok(true);
        }
        // If the next file was removed by log rotation, the next call continues with the one after it.
        let file = existing(File::open(self.dirs.logs().join(file_name(next))))?;
        if file.is_none() || next - self.number > 1 {
            let time = self.time.unwrap_or_else(Timestamp::now);
            out.push(LogLine { stream: Stream::Stderr, time, bytes: GAP_NOTICE.into(), partial: false });
        }
        if let Some(file) = file {
            self.file = file;
            self.rest.clear();
            self.at = 0;
        }
        self.number = next;
        Ok(true)
    }

    fn read_piece(&mut self, grouping: LineGrouping, out: &mut Vec<LogLine>) -> io::Result<bool> {
        let start = self.rest.len();
        let left = match self.end {
            Some((last, size)) if self.number == last => size.saturating_sub(self.at),
            Some((last, _)) if self.number > last => 0,
            _ => u64::MAX,
        };
        self.rest.resize(start + usize::try_from(left).unwrap_or(CHUNK).min(CHUNK), 0);
        let count = self.file.read(&mut self.rest[start..]);
        self.rest.truncate(start + *count.as_ref().unwrap_or(&0));
        let count = count?;
        self.at += u64::try_from(count).unwrap_or(0);
        if count == 0 {
            return Ok(false);
        }
        if let Some(end) = self.rest.iter().rposition(|byte| *byte == b'\n') {
            parse(&self.rest[..=end], grouping, out);
            self.time = out.last().map(|line| line.time).or(self.time);
            self.rest.drain(..=end);
        } else if self.rest.len() > MAX_RECORD {
            self.rest.clear();
        }
        Ok(true)
    }
}

/// Maps "not found" to `None`.
fn existing<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Counts the lines in the first `size` bytes of a file.
fn count_lines(dirs: &Dirs, number: u64, size: u64) -> io::Result<Option<usize>> {
    let Some(file) = existing(File::open(dirs.logs().join(file_name(number))))? else { return Ok(None) };
    let mut file = file.take(size);
    let mut buffer = vec![0; CHUNK];
    let mut lines = 0;
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(Some(lines)),
            count => lines += buffer[..count].iter().filter(|byte| **byte == b'\n').count(),
        }
    }
}

/// Moves to the position after this many lines, and returns it.
fn skip_lines(file: &mut File, lines: usize) -> io::Result<u64> {
    let (mut reader, mut at) = (BufReader::with_capacity(CHUNK, &*file), 0);
    for _ in 0..lines {
        at += reader.skip_until(b'\n')? as u64;
    }
    file.seek(SeekFrom::Start(at))
}

/// The text of a JSON string whose only escape is the newline at its end, without that newline. The parser would copy
/// it twice.
fn plain_line(json: &[u8]) -> Option<&str> {
    let text = json.strip_prefix(b"\"")?.strip_suffix(br#"\n""#)?;
    let is_plain = text.iter().all(|byte| !matches!(byte, ..b' ' | b'"' | b'\\'));
    str::from_utf8(text).ok().filter(|_| is_plain)
}

/// Parses whole records. Skips those that are damaged, for example after a crash.
fn parse(records: &[u8], grouping: LineGrouping, out: &mut Vec<LogLine>) {
    // The lines of one write of the container differ only in their text. The rest of a record takes most of the time.
    let (mut start, mut last_rest) = (0, None);
    for end in memchr::memchr_iter(b'\n', records) {
        let record = &records[std::mem::replace(&mut start, end + 1)..end];
        let json = last_rest.and_then(|rest: &[u8]| record.strip_prefix(br#"{"log":"#)?.strip_suffix(rest));
        if let Some(text) = json.and_then(plain_line) {
            continue_write(out, grouping, (text, false));
        } else if let Some(log) = json.and_then(|json| serde_json::from_slice::<String>(json).ok()) {
            continue_write(out, grouping, without_newline(&log));
        } else if let Ok(LogRecord { log, stream, time }) = serde_json::from_slice(record) {
            last_rest = memchr::memmem::rfind(record, br#","stream":"#).map(|at| &record[at..]);
            let mut bytes = log.into_bytes();
            let partial = bytes.pop_if(|byte| *byte == b'\n').is_none();
            out.push(LogLine { stream, time, bytes, partial });
        }
    }
}

/// The text of a line, and whether it is partial.
fn without_newline(log: &str) -> (&str, bool) {
    log.strip_suffix('\n').map_or((log, true), |text| (text, false))
}

/// Adds a line with the stream and the time of the last one.
fn continue_write(out: &mut Vec<LogLine>, grouping: LineGrouping, (text, partial): (&str, bool)) {
    let Some(last) = out.last_mut() else { return };
    match grouping {
        LineGrouping::ByWrite => {
            if !std::mem::replace(&mut last.partial, partial) {
                last.bytes.push(b'\n');
            }
            last.bytes.extend_from_slice(text.as_bytes());
        }
        LineGrouping::Single => {
            // Most callers append a newline, so the buffer reserves one more byte.
            let mut bytes = Vec::with_capacity(text.len() + 1);
            bytes.extend_from_slice(text.as_bytes());
            let line = LogLine { bytes, partial, ..*last };
            out.push(line);
        }
    }
}

#[cfg(test)]
mod tests;
