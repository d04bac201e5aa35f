//! Selects the lines around the matches of a search, as `grep -C` does.

use std::collections::VecDeque;

use super::LogLine;

/// The most lines before, and after, a match.
pub const MAX_CONTEXT_LINES: usize = 100;
/// The most bytes that wait for a match. Fewer of very long lines are kept.
const MAX_WAITING_BYTES: usize = 1 << 20;

/// Each line is a list of records.
#[derive(Default)]
pub(super) struct MatchContext {
    lines: usize,
    /// The last lines that were not selected.
    before: VecDeque<Vec<LogLine>>,
    before_bytes: usize,
    /// How many more lines the last match selects.
    after: usize,
}

impl MatchContext {
    pub(super) fn new(lines: usize) -> Self {
        Self { lines, ..Self::default() }
    }

    /// Whether lines that do not match have to be read.
    pub(super) fn needs_all_lines(&self) -> bool {
        self.lines > 0
    }

    /// Takes the next line of the log, and adds to `selected` what that selects.
    pub(super) fn add(&mut self, line: Vec<LogLine>, is_match: bool, selected: &mut Vec<Vec<LogLine>>) {
        if is_match {
            selected.extend(self.before.drain(..).chain([line]));
            (self.before_bytes, self.after) = (0, self.lines);
        } else if self.after > 0 {
            selected.push(line);
            self.after -= 1;
        } else if self.needs_all_lines() {
            self.before_bytes += bytes(&line);
            self.before.push_back(line);
            while self.before.len() > self.lines || self.before_bytes > MAX_WAITING_BYTES {
                self.before_bytes -= self.before.pop_front().map_or(0, |oldest| bytes(&oldest));
            }
        }
    }
}

fn bytes(line: &[LogLine]) -> usize {
    line.iter().map(|record| record.bytes.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::super::Stream;
    use super::*;

    #[test]
    fn the_lines_around_each_match_are_selected_once() {
        // Each letter is a line, and capitals match.
        for (log, lines, expected) in
            [("abCdef", 1, "bCd"), ("AbcDefgH", 1, "AbcDegH"), ("aBCd", 5, "aBCd"), ("aBc", 0, "B")]
        {
            let (mut context, mut selected) = (MatchContext::new(lines), Vec::new());
            for letter in log.bytes() {
                let time = jiff::Timestamp::UNIX_EPOCH;
                let line = LogLine { stream: Stream::Stdout, time, bytes: vec![letter], partial: false };
                context.add(vec![line], letter.is_ascii_uppercase(), &mut selected);
            }
            let selected: Vec<u8> = selected.into_iter().flatten().flat_map(|line| line.bytes).collect();
            assert_eq!(selected, expected.as_bytes(), "{log}");
        }
    }
}
