//! Joins the records of long lines, and matches whole lines in short slices of time.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skep_budget::{Account, Overrun, thread_time};

use super::automaton::MatchProgress;
use super::context::MatchContext;
use super::records::parse;
use super::{LineGrouping, LinePattern, LogLine};
use crate::shim::logs::MAX_LINE;

/// A longer line is matched in parts of this size.
pub(super) const MAX_LINE_BYTES: usize = 1 << 20;
/// The shim splits a line at the last character that fits. A shorter record without a newline ends its stream.
const MIN_FRAGMENT_BYTES: usize = MAX_LINE - 3;
/// Matching pauses after this time.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// A search is slow while one piece of the log has taken more CPU time than this.
const SLOW_TIME: Duration = Duration::from_millis(2);

/// The records of one line.
pub(super) type Fragments = Vec<LogLine>;

/// The lines of one log that were read, but not matched yet.
pub(super) struct Search {
    pattern: LinePattern,
    context: MatchContext,
    /// The line of each stream whose end was not read yet.
    open: [Fragments; 2],
    waiting: VecDeque<Fragments>,
    /// How far the match of the first waiting line has come.
    progress: MatchProgress,
    /// The CPU time since no line was waiting.
    spent: Duration,
}

impl Search {
    /// `context`: the lines that are selected before and after each match.
    pub(super) fn new(pattern: LinePattern, context: usize) -> Self {
        let (open, waiting, progress) = Default::default();
        Self { pattern, context: MatchContext::new(context), open, waiting, progress, spent: Duration::ZERO }
    }

    /// Parses those of the whole `records` that may belong to a matching line, and the last one.
    pub(super) fn parse(&self, records: &[u8], out: &mut Vec<LogLine>) {
        // A fragment covers at least one whole chunk.
        let may_have_fragment = records.chunks(MIN_FRAGMENT_BYTES / 2).any(|chunk| !chunk.contains(&b'\n'));
        if self.context.needs_all_lines() || may_have_fragment || self.open.iter().any(|line| !line.is_empty()) {
            parse(records, LineGrouping::Single, out);
        } else {
            parse(&self.pattern.candidates(records), LineGrouping::Single, out);
        }
    }

    /// Adds a record. Returns its line if that is complete now.
    pub(super) fn join(&mut self, record: LogLine) -> Option<Fragments> {
        let continues = record.partial && record.bytes.len() >= MIN_FRAGMENT_BYTES;
        let line = &mut self.open[record.stream as usize];
        line.push(record);
        (!continues || line.len() >= MAX_LINE_BYTES / MAX_LINE).then(|| std::mem::take(line))
    }

    /// Removes the lines whose end was not read.
    pub(super) fn take_open(&mut self) -> Vec<Fragments> {
        std::mem::take(&mut self.open).into_iter().filter(|line| !line.is_empty()).collect()
    }

    /// Adds a line for [`Search::advance`].
    pub(super) fn enqueue(&mut self, line: Fragments) {
        self.waiting.push_back(line);
    }

    pub(super) fn has_waiting_lines(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_slow(&self) -> bool {
        self.spent > SLOW_TIME
    }

    /// Matches waiting lines for one slice of time, and returns those that match with their context.
    pub(super) fn advance(&mut self) -> Result<Vec<Fragments>, Overrun> {
        if self.spent > Account::SEARCH_TIME {
            return Err(Overrun::Time(Account::SEARCH_TIME));
        }
        let (clock, deadline, mut found) = (thread_time(), Instant::now() + TIME_SLICE, Vec::new());
        while let Some(line) = self.waiting.front() {
            let Some(is_match) = self.pattern.matches(&text(line), &mut self.progress, deadline) else { break };
            self.context.add(self.waiting.pop_front().unwrap_or_default(), is_match, &mut found);
            if Instant::now() > deadline {
                break;
            }
        }
        self.spent += thread_time().saturating_sub(clock);
        if self.waiting.is_empty() {
            (self.spent, self.progress) = Default::default();
        }
        Ok(found)
    }
}

/// A line as users see it: colours often change inside of what they search for, such as `level=error`.
fn text(line: &[LogLine]) -> Cow<'_, [u8]> {
    let bytes = match line {
        [whole] => Cow::Borrowed(whole.bytes.as_slice()),
        fragments => Cow::Owned(fragments.iter().map(|part| part.bytes.as_slice()).collect::<Vec<_>>().concat()),
    };
    if !bytes.contains(&b'\x1b') {
        return bytes;
    }
    Cow::Owned(skep_common::text::without_escapes(&String::from_utf8_lossy(&bytes)).into_bytes())
}
