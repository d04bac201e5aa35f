//! Computes the output for the progress of services: one block that is drawn again on a terminal, and one line for each change in
//! a pipe. Pure.

use std::collections::BTreeMap;

use crate::ui::changes::wrap;

/// The most lines of the block. Lines that have scrolled out of a terminal with 24 rows could not be erased.
const MAX_LINES: usize = 22;

/// What is displayed. Methods take the width of the terminal, or `None` for a pipe, and return what has to be written.
#[derive(Debug)]
pub(super) struct Screen {
    /// The lines of each service, by its id or name.
    parts: BTreeMap<String, String>,
    /// The lines of the block that are on the terminal.
    drawn: usize,
}

impl Screen {
    pub(super) const fn new() -> Self {
        Self { parts: BTreeMap::new(), drawn: 0 }
    }

    /// Replaces the lines of a service.
    pub(super) fn set(&mut self, service: &str, text: &str, width: Option<usize>) -> String {
        let before = self.parts.insert(service.to_owned(), text.to_owned()).unwrap_or_default();
        match width {
            _ if before == text => String::new(),
            Some(width) => self.draw("", width),
            None => text.split_inclusive('\n').filter(|line| !before.contains(line)).collect(),
        }
    }

    /// Adds a line that stays above the block.
    pub(super) fn note(&mut self, line: &str, width: Option<usize>) -> String {
        match width {
            Some(width) => self.draw(&format!("{}\n", wrap(line, width, "  ")), width),
            None => format!("{line}\n"),
        }
    }

    /// Leaves the block on the terminal, and starts a new one.
    pub(super) fn keep(&mut self) {
        *self = Self::new();
    }

    fn draw(&mut self, above: &str, width: usize) -> String {
        // Move the cursor up, then erase to the end of the screen.
        let mut out = if self.drawn == 0 { above.to_owned() } else { format!("\x1b[{}A\x1b[0J{above}", self.drawn) };
        self.drawn = 0;
        for line in self.parts.values().flat_map(|text| text.lines()).take(MAX_LINES) {
            if line.chars().count() > width {
                out.extend(line.chars().take(width.saturating_sub(1)).chain(['…', '\n']));
            } else {
                out.extend([line, "\n"]);
            }
            self.drawn += 1;
        }
        out
    }
}
