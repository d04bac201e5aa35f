//! Finds the first selected line of a log. A tail is counted from the newest file backwards, one piece at a time.

use std::io;

use jiff::Timestamp;

use super::cursor::{Cursor, Selection};
use crate::kept_logs::KeptLogs;
use crate::log_files::LogFiles;

/// A log whose first selected line is not known yet. All calls block.
pub(super) struct Seek {
    files: LogFiles,
    selection: Selection,
    /// The numbers of all files, ascending.
    numbers: Vec<u64>,
    /// The index of the oldest file that may have selected lines.
    oldest: usize,
    /// The index of the file at which reading begins. It decreases until the tail is complete.
    first: usize,
    /// Where reading ends: file number and bytes in it.
    end: Option<(u64, u64)>,
    /// The file that is being counted.
    counting: Option<Cursor>,
    counted: usize,
}

impl Seek {
    /// `None`: there is no log yet. Unless the selection follows the log, reading ends at its current end.
    pub(super) fn new(files: LogFiles, selection: Selection) -> io::Result<Option<Self>> {
        let numbers = files.numbers()?;
        let Some((last, earlier)) = numbers.split_last() else { return Ok(None) };
        let size = match files.open(*last)? {
            Some(newest) if !newest.is_compressed => newest.file.metadata()?.len(),
            Some(_) | None => u64::MAX,
        };
        let end = (!selection.follow).then_some((*last, size));
        let is_too_old = |number: &&u64| last_line_of(&files, **number).is_some_and(|at| selection.since > Some(at));
        let oldest = earlier.iter().take_while(is_too_old).count();
        let first = if selection.tail.is_some() { numbers.len() } else { oldest };
        Ok(Some(Self { files, selection, numbers, oldest, first, end, counting: None, counted: 0 }))
    }

    /// Counts the next piece. Returns `false` when the first line is known.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        if let Some(file) = &mut self.counting {
            match file.count_piece()? {
                Some(lines) => self.counted += lines,
                None => self.counting = None,
            }
            return Ok(true);
        }
        if self.first == self.oldest || self.lines_before_tail().is_some() {
            return Ok(false);
        }
        self.first -= 1;
        let number = self.numbers[self.first];
        let end = self.end.filter(|(last, _)| *last == number).unwrap_or((number, u64::MAX));
        self.counting = Cursor::at_start(&self.files, &self.selection, number, Some(end))?;
        Ok(true)
    }

    /// See [`Cursor::is_slow`].
    pub(super) fn is_slow(&self) -> bool {
        self.counting.as_ref().is_some_and(Cursor::is_slow)
    }

    /// The lines of the first file that are not part of the tail. `None`: the counted files have no complete tail.
    fn lines_before_tail(&self) -> Option<usize> {
        let has_counted = self.first < self.numbers.len();
        self.counted.checked_sub(self.selection.tail?).filter(|_| has_counted)
    }

    /// Opens the log at its first selected line; `None`: its files were removed meanwhile.
    pub(super) fn finish(self) -> io::Result<Option<Cursor>> {
        let before_tail = self.lines_before_tail();
        let mut skip = before_tail.unwrap_or(0);
        for number in &self.numbers[self.first..] {
            let Some(mut cursor) = Cursor::at_start(&self.files, &self.selection, *number, self.end)? else {
                skip = 0;
                continue;
            };
            let follows_gap = *number > 1 && !self.numbers.contains(&(number - 1));
            cursor.lacks_start = self.files.kept.is_some() && follows_gap && before_tail.is_none();
            cursor.skip(skip);
            return Ok(Some(cursor));
        }
        Ok(None)
    }
}

/// No line of a file is later than this time.
fn last_line_of(files: &LogFiles, number: u64) -> Option<Timestamp> {
    let modified = files.open(number).ok()??.file.metadata().ok()?.modified().ok()?;
    Timestamp::try_from(modified + KeptLogs::CLOCK_TOLERANCE).ok()
}
