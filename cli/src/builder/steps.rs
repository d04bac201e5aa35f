//! The steps of a build on a terminal. Those that run are at the bottom, each with the end of its output. A complete
//! step becomes one line above them, and only one that fails keeps its output.

use std::collections::{BTreeMap, VecDeque};

use anyhow::Result;
use console::{strip_ansi_codes, truncate_str};
use indicatif::ProgressBar;
use skep_common::text;
use skep_model::build::{StepEvent, StepUpdate};

use crate::ui::bars::{Bars, Layout};
use crate::ui::output;
use crate::ui::style::Tone;

/// The lines of output below a running step, as in BuildKit.
const LIVE_LINES: usize = 6;
/// The lines of output that a failed step shows. Compilers explain an error in more lines than fit on a screen.
const KEPT_LINES: usize = 200;
/// Longer lines of output are cut.
const MAX_LINE_BYTES: usize = 4096;
/// The columns in front of a step's title: its mark and its time.
const INDENT: usize = 9;

/// Shows the updates of one build.
pub(super) struct LiveSteps {
    bars: Bars,
    /// Counts the complete steps, from the first update on.
    overall: Option<ProgressBar>,
    running: BTreeMap<usize, RunningStep>,
}

struct RunningStep {
    title: String,
    bar: ProgressBar,
    output: Tail,
}

impl LiveSteps {
    pub(super) fn new(bars: Bars) -> Self {
        Self { bars, overall: None, running: BTreeMap::new() }
    }

    pub(super) fn show(&mut self, StepUpdate { id, event }: StepUpdate) -> Result<()> {
        match event {
            StepEvent::Started { title, total } => {
                self.overall.get_or_insert_with(|| self.bars.add(Layout::Count, "Building", Some(total as u64)));
                let title = fit(&title);
                let bar = self.bars.add(Layout::Step, title.clone(), None);
                self.running.insert(id, RunningStep { title, bar, output: Tail::default() });
            }
            StepEvent::Printed(text) => {
                if let Some(step) = self.running.get_mut(&id) {
                    step.output.push(&text);
                    let line = |line: String| format!("\n{:INDENT$}{}", "", Tone::Faint.paint(fit(&line)));
                    step.bar.set_message(step.output.last(LIVE_LINES).map(line).collect::<String>());
                }
            }
            StepEvent::Done { cached } => {
                self.overall.iter().for_each(|overall| overall.inc(1));
                if let Some(step) = self.running.remove(&id) {
                    self.end(&step, &Tone::Good.paint("✓"), cached)?;
                }
            }
            StepEvent::Failed => {
                if let Some(step) = self.running.remove(&id) {
                    self.end(&step, &Tone::Bad.paint("✗"), false)?;
                    step.output.last(KEPT_LINES).try_for_each(|line| self.bars.line(line))?;
                }
            }
        }
        Ok(())
    }

    /// Removes the bars, so that other text can follow.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.running.clear();
        let Some(overall) = self.overall.take() else { return Ok(()) };
        overall.finish_and_clear();
        self.bars.line(format!("Finished in {:.1}s", overall.elapsed().as_secs_f64()))
    }

    fn end(&self, step: &RunningStep, mark: &str, cached: bool) -> Result<()> {
        let time = if cached { "cached".to_owned() } else { format!("{:5.1}s", step.bar.elapsed().as_secs_f64()) };
        step.bar.finish_and_clear();
        self.bars.line(format!("{mark} {} {}", Tone::Faint.paint(time), step.title))
    }
}

/// Cuts a text, so that it does not wrap after the indentation.
fn fit(line: &str) -> String {
    let width = output::terminal_width().unwrap_or(usize::MAX).saturating_sub(INDENT + 1);
    truncate_str(&text::line(line, usize::MAX), width, "…").into_owned()
}

/// The end of a command's output.
#[derive(Default)]
struct Tail {
    /// The last line may be incomplete.
    lines: VecDeque<String>,
}

impl Tail {
    fn push(&mut self, text: &str) {
        for piece in text.split_inclusive(['\n', '\r']) {
            let mut line = self.lines.pop_back_if(|line| !line.ends_with('\n')).unwrap_or_default();
            // After a carriage return, a progress meter overwrites its line.
            if line.ends_with('\r') && piece != "\n" {
                line.clear();
            }
            let (content, end) = piece.split_at(piece.trim_end_matches(['\n', '\r']).len());
            let room = MAX_LINE_BYTES.saturating_sub(line.len());
            line.extend([&content[..content.floor_char_boundary(room)], end]);
            if self.lines.len() >= KEPT_LINES {
                self.lines.pop_front();
            }
            self.lines.push_back(line);
        }
    }

    /// The last lines, without anything that moves the cursor.
    fn last(&self, count: usize) -> impl Iterator<Item = String> {
        let lines = self.lines.iter().skip(self.lines.len().saturating_sub(count));
        lines.map(|line| text::lines(&strip_ansi_codes(line.trim_end())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_split_into_the_lines_that_a_terminal_would_show() {
        let mut tail = Tail::default();
        for piece in ["first\nsec", "ond\r", "\n10%\r", "50%\r100%\n\x1b[31mred\x1b[0m"] {
            tail.push(piece);
        }
        assert_eq!(tail.last(9).collect::<Vec<_>>(), ["first", "second", "100%", "red"]);
        tail.push(&"x".repeat(2 * MAX_LINE_BYTES));
        assert!(tail.last(1).all(|line| line.starts_with("redx") && line.len() <= MAX_LINE_BYTES));
        tail.push(&"\n".repeat(2 * KEPT_LINES));
        assert_eq!(tail.last(usize::MAX).count(), KEPT_LINES);
    }
}
