//! A position in the files of a log, from which the selected lines are read. Each call reads one piece.

use std::io::{self, BufRead, Read as _};

use jiff::Timestamp;

use super::records::parse;
use super::search::{Fragments, Search};
use super::{LineGrouping, LinePattern, LogLine, Stream};
use crate::log_files::{LogFile, LogFiles};

/// The most bytes that are read at once.
const CHUNK: usize = 64 << 10;
/// The longest record: a line of the maximum length in which every byte is escaped.
const MAX_RECORD: usize = 256 << 10;
/// The lines on standard error that replace lost ones.
pub(super) const GAP_NOTICE: &str = "[skep: lines are missing here, the log was rotated before they were read]";
const DAMAGE_NOTICE: &str = "[skep: lines are missing here, a compressed file of the log is damaged]";

/// Which lines are read, and how. [`super::LogReader`] describes the fields.
#[derive(Clone, Default)]
pub(super) struct Selection {
    pub(super) since: Option<Timestamp>,
    pub(super) until: Option<Timestamp>,
    pub(super) tail: Option<usize>,
    pub(super) pattern: Option<LinePattern>,
    pub(super) context: usize,
    pub(super) follow: bool,
    pub(super) grouping: LineGrouping,
}

impl Selection {
    fn includes(&self, time: Timestamp) -> bool {
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time <= until)
    }

    /// A long line has the time of its end.
    fn includes_line(&self, line: &Fragments) -> bool {
        line.last().is_some_and(|end| self.includes(end.time))
    }

    /// Whether the tail counts only selected lines. Docker takes the tail first and then applies `until`. In kept logs,
    /// the tail counts the lines before it.
    fn tail_counts_selected(&self, files: &LogFiles) -> bool {
        self.pattern.is_some() || (files.kept.is_some() && self.until.is_some())
    }
}

pub(super) struct Cursor {
    files: LogFiles,
    selection: Selection,
    /// `None`: there is no pattern.
    search: Option<Search>,
    /// The lines that were selected since [`Cursor::count_piece`] has counted them.
    selected: usize,
    number: u64,
    records: Box<dyn BufRead + Send + Sync>,
    is_compressed: bool,
    /// The beginning of an incomplete record.
    rest: Vec<u8>,
    /// Where reading ends: file number and bytes in it. Otherwise a container that writes quickly would keep the reader
    /// busy for ever.
    end: Option<(u64, u64)>,
    /// Current position in the file.
    at: u64,
    /// The selected lines that still come before the tail.
    skip: usize,
    /// The same for a tail that counts all records.
    skip_records: usize,
    /// The kept file before this one is gone, and nothing was read yet.
    pub(super) lacks_start: bool,
    /// The time of the last line that was read. A notice gets it, so that the times stay in order.
    time: Option<Timestamp>,
}

impl Cursor {
    /// Opens a file of the log; `None`: it was removed.
    pub(super) fn at_start(
        files: &LogFiles,
        selection: &Selection,
        number: u64,
        end: Option<(u64, u64)>,
    ) -> io::Result<Option<Self>> {
        let Some(file) = files.open(number)? else { return Ok(None) };
        let (files, selection, is_compressed) = (files.clone(), selection.clone(), file.is_compressed);
        let (records, rest) = (file.records()?, Vec::new());
        Ok(Some(Self {
            files,
            search: selection.pattern.clone().map(|pattern| Search::new(pattern, selection.context)),
            selected: 0,
            selection,
            number,
            records,
            is_compressed,
            rest,
            end,
            at: 0,
            skip: 0,
            skip_records: 0,
            lacks_start: false,
            time: None,
        }))
    }

    /// Leaves out the first lines, as [`Cursor::count_piece`] counts them.
    pub(super) fn skip(&mut self, lines: usize) {
        if self.selection.tail_counts_selected(&self.files) {
            self.skip = lines;
        } else {
            self.skip_records = lines;
        }
    }

    /// Counts the lines of the next piece for a tail. `None` at the end of the file.
    pub(super) fn count_piece(&mut self) -> io::Result<Option<usize>> {
        if self.selection.tail_counts_selected(&self.files) {
            return Ok(self.read(&mut Vec::new())?.then(|| std::mem::take(&mut self.selected)));
        }
        let left = self.end.map_or(u64::MAX, |(_, size)| size.saturating_sub(self.at));
        self.rest.resize(CHUNK, 0);
        // Counts up to an error, which the reader meets again.
        let Ok(count @ 1..) = (&mut self.records).take(left).read(&mut self.rest) else { return Ok(None) };
        self.at += count as u64;
        Ok(Some(memchr::memchr_iter(b'\n', &self.rest[..count]).count()))
    }

    /// Whether [`Cursor::read`] takes little time, because the file is in the page cache and nothing is searched.
    pub(super) fn is_quick(&self) -> bool {
        !self.is_compressed && self.selection.pattern.is_none()
    }

    /// Whether the pattern needs much CPU time for the current piece.
    pub(super) fn is_slow(&self) -> bool {
        self.search.as_ref().is_some_and(Search::is_slow)
    }

    fn is_matching(&self) -> bool {
        self.search.as_ref().is_some_and(Search::has_waiting_lines)
    }

    /// Whether a line after `until` was read, and all lines before it were returned.
    pub(super) fn is_past_until(&self) -> bool {
        !self.is_matching() && self.time.zip(self.selection.until).is_some_and(|(time, until)| time > until)
    }

    /// Reads the next piece, or goes on matching its lines. Returns `false` at the end of the log.
    pub(super) fn read(&mut self, out: &mut Vec<LogLine>) -> io::Result<bool> {
        if let Some(search) = self.search.as_mut().filter(|search| search.has_waiting_lines()) {
            let found = search.advance()?;
            out.extend(self.without_skipped(found).flatten());
            return Ok(true);
        }
        let has_more = self.read_files(out)?;
        if !has_more && self.end.is_some() && !self.is_past_until() {
            self.end_open_lines();
        }
        Ok(has_more || self.is_matching())
    }

    /// Lets the search match the lines whose end is missing.
    fn end_open_lines(&mut self) {
        let Some(search) = &mut self.search else { return };
        for line in search.take_open().into_iter().filter(|line| self.selection.includes_line(line)) {
            search.enqueue(line);
        }
    }

    /// Counts selected lines, and leaves out those before the tail.
    fn without_skipped<T>(&mut self, lines: Vec<T>) -> impl Iterator<Item = T> + use<T> {
        let skipped = self.skip.min(lines.len());
        self.skip -= skipped;
        self.selected += lines.len();
        lines.into_iter().skip(skipped)
    }

    fn read_files(&mut self, out: &mut Vec<LogLine>) -> io::Result<bool> {
        if self.is_past_until() {
            return Ok(false);
        }
        if self.read_piece(out)? {
            return Ok(true);
        }
        if self.end.is_some_and(|(last, _)| self.number >= last) {
            return Ok(false);
        }
        let Some(next) = self.files.after(self.number)? else { return Ok(false) };
        // The shim creates the next file after the last write to this one, so all its records can be read now.
        if self.read_piece(out)? {
            return Ok(true);
        }
        // If the next file was removed by log rotation, the next call continues with the one after it.
        let file = self.files.open(next)?;
        let has_gap = file.is_none() || next - self.number > 1;
        if has_gap {
            out.push(self.notice(GAP_NOTICE));
        }
        // A tail is counted in each file by itself.
        if has_gap || self.selection.tail.is_some() {
            self.end_open_lines();
        }
        if let Some(file @ LogFile { is_compressed, .. }) = file {
            (self.records, self.is_compressed, self.at) = (file.records()?, is_compressed, 0);
            self.rest.clear();
        }
        self.number = next;
        Ok(true)
    }

    fn notice(&self, text: &str) -> LogLine {
        let time = self.time.max(self.selection.since).unwrap_or_else(Timestamp::now);
        LogLine { stream: Stream::Stderr, time, bytes: text.into(), partial: false }
    }

    fn read_piece(&mut self, out: &mut Vec<LogLine>) -> io::Result<bool> {
        let start = self.rest.len();
        let left = match self.end {
            Some((last, size)) if self.number == last => size.saturating_sub(self.at),
            Some((last, _)) if self.number > last => 0,
            _ => u64::MAX,
        };
        if left == 0 {
            return Ok(false);
        }
        self.rest.resize(start + usize::try_from(left).unwrap_or(CHUNK).min(CHUNK), 0);
        let count = self.records.read(&mut self.rest[start..]);
        self.rest.truncate(start + *count.as_ref().unwrap_or(&0));
        if count.is_err() && self.is_compressed {
            // The later files can still be read.
            self.records = Box::new(io::empty());
            out.push(self.notice(DAMAGE_NOTICE));
            self.end_open_lines();
            return Ok(true);
        }
        let count = count?;
        self.at += u64::try_from(count).unwrap_or(0);
        if count == 0 {
            return Ok(false);
        }
        self.drop_skipped_records();
        if let Some(end) = memchr::memrchr(b'\n', &self.rest) {
            self.select(end + 1, out);
            self.rest.drain(..=end);
        } else if self.rest.len() > MAX_RECORD {
            self.rest.clear();
        }
        Ok(true)
    }

    fn drop_skipped_records(&mut self) {
        let ends = memchr::memchr_iter(b'\n', &self.rest).take(self.skip_records);
        if let Some((last, end)) = ends.enumerate().last() {
            self.skip_records -= last + 1;
            self.rest.drain(..=end);
        }
    }

    /// Adds the selected lines among the first `bytes` of `rest`, or passes them to the search.
    fn select(&mut self, bytes: usize, out: &mut Vec<LogLine>) {
        let (Selection { since, grouping, .. }, mut lines) = (&self.selection, Vec::new());
        if std::mem::take(&mut self.lacks_start) {
            parse(&self.rest[..bytes], LineGrouping::Single, &mut lines);
            let first = lines.drain(..).next().filter(|first| Some(first.time) > *since);
            out.extend(first.map(|LogLine { time, .. }| LogLine { time, ..self.notice(GAP_NOTICE) }));
        }
        match &self.search {
            Some(search) => search.parse(&self.rest[..bytes], &mut lines),
            None => parse(&self.rest[..bytes], *grouping, &mut lines),
        }
        self.time = lines.last().map(|line| line.time).or(self.time);
        let Some(search) = &mut self.search else {
            lines.retain(|line| self.selection.includes(line.time));
            return out.extend(self.without_skipped(lines));
        };
        for record in lines {
            if let Some(line) = search.join(record).filter(|line| self.selection.includes_line(line)) {
                search.enqueue(line);
            }
        }
    }
}
