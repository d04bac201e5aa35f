//! The lines of a log, and the part of them that is shown.

use std::collections::VecDeque;

use skep_client::lines::{LogEntry, MAX_LINE};

use crate::observed::FetchError;

/// With 2 kB for a line, a log needs at most 30 MB: a byte that is replaced becomes three.
const MAX_LINES: usize = 5000;

/// The object whose log is read, by its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogOrigin {
    Service(String),
    Task(String),
    Container(String),
}

/// What the stream of a log delivers.
#[derive(Debug)]
pub(crate) enum LogEvent {
    Lines(Vec<LogEntry>),
    Failed(FetchError),
    Ended,
}

/// The state of a log's stream.
#[derive(Debug, Default)]
pub(crate) enum LogStatus {
    #[default]
    Opening,
    Live,
    Ended,
    Failed(FetchError),
}

/// The newest lines of a log, sorted by time.
#[derive(Debug, Default)]
pub(crate) struct LogPane {
    pub(crate) title: String,
    /// The id of the service or task.
    pub(crate) object_id: String,
    pub(crate) status: LogStatus,
    pub(crate) filter: String,
    /// The number of matching lines below the screen. 0: the screen follows new lines.
    pub(crate) below: usize,
    /// The number of characters that are left of the screen.
    pub(crate) indent: usize,
    lines: VecDeque<LogEntry>,
}

impl LogPane {
    pub(crate) fn new(title: String, object_id: String) -> Self {
        Self { title, object_id, ..Self::default() }
    }

    pub(crate) fn apply(&mut self, event: LogEvent) {
        match event {
            LogEvent::Lines(lines) => {
                self.status = LogStatus::Live;
                lines.into_iter().for_each(|line| self.insert(line));
            }
            LogEvent::Failed(failure) => self.status = LogStatus::Failed(failure),
            LogEvent::Ended if matches!(self.status, LogStatus::Live) => self.status = LogStatus::Ended,
            LogEvent::Ended => {}
        }
    }

    /// Nodes send the earlier lines of one task after those of another.
    fn insert(&mut self, line: LogEntry) {
        if self.below > 0 && contains(&line.text, &self.filter) {
            self.below += 1;
        }
        self.lines.insert(self.lines.partition_point(|other| other.time <= line.time), line);
        if self.lines.len() > MAX_LINES {
            self.lines.pop_front();
        }
    }

    fn matching(&self) -> impl DoubleEndedIterator<Item = &LogEntry> {
        self.lines.iter().filter(|line| contains(&line.text, &self.filter))
    }

    /// Moves a screen of `height` lines towards the end; a negative number of `lines` towards the start.
    pub(crate) fn scroll(&mut self, lines: isize, height: usize) {
        self.below = self.below.saturating_add_signed(lines.saturating_neg());
        if self.below > 0 {
            self.below = self.below.min(self.matching().count().saturating_sub(height));
        }
    }

    /// Moves the screen to the right; a negative number of `characters` to the left.
    pub(crate) fn shift(&mut self, characters: isize) {
        self.indent = self.indent.saturating_add_signed(characters).min(MAX_LINE);
    }

    /// The lines on a screen, the oldest first.
    pub(crate) fn visible(&self, height: usize) -> Vec<&LogEntry> {
        let mut lines: Vec<_> = self.matching().rev().skip(self.below).take(height).collect();
        lines.reverse();
        lines
    }
}

/// Whether a text matches a filter. Upper and lower case make no difference.
pub(crate) fn contains(text: &str, filter: &str) -> bool {
    filter.is_empty() || text.to_lowercase().contains(&filter.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_sorted_and_bounded_and_stays_where_it_was_scrolled_to() {
        let add = |pane: &mut LogPane, numbers: &[usize]| {
            let line = |number: &usize| LogEntry {
                coloured: None,
                time: format!("{number:09}"),
                task: String::new(),
                text: number.to_string(),
            };
            pane.apply(LogEvent::Lines(numbers.iter().map(line).collect()));
        };
        let screen =
            |pane: &LogPane| pane.visible(2).iter().map(|line| line.text.as_str()).collect::<Vec<_>>().join(" ");
        let mut pane = LogPane::default();
        add(&mut pane, &[1, 4, 2, 3]);
        assert_eq!(screen(&pane), "3 4");
        pane.scroll(-1, 2);
        add(&mut pane, &[5]);
        assert_eq!(screen(&pane), "2 3");
        add(&mut pane, &(6..=MAX_LINES + 10).collect::<Vec<_>>());
        pane.scroll(isize::MIN, 2);
        assert_eq!(screen(&pane), "11 12");
        pane.scroll(isize::MAX, 2);
        assert_eq!(screen(&pane), "5009 5010");
    }
}
