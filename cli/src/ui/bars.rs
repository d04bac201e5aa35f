//! Progress bars and spinners. They are drawn only on a terminal, so a command that reports progress to a pipe checks
//! [`Bars::is_hidden`] and prints plain lines.

use std::time::Duration;

use anyhow::Result;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

use crate::ui::output;
use crate::ui::style::printable;

/// Bars are redrawn without news, too, so that rate and time left show a stalled transfer.
const TICK: Duration = Duration::from_millis(100);

/// The layout of a line. Each starts with the bar's prefix, and ends with its message, which is cut at the terminal's
/// edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// A transfer of known size: bar, bytes, rate and time left.
    Bytes,
    /// A transfer of unknown size: bytes and rate.
    Stream,
    /// A number of steps: bar and `2/5`.
    Count,
    /// Work of unknown length: a spinner and the elapsed time.
    Spinner,
    /// One of several steps: a spinner and the elapsed time before the prefix. The message is not cut, and may add
    /// lines below.
    Step,
    /// Only prefix and message, for what waits or has finished.
    Text,
}

impl Layout {
    /// The layout of a transfer.
    pub(crate) fn transfer(total: Option<u64>) -> Self {
        if total.is_some() { Self::Bytes } else { Self::Stream }
    }

    /// The style for [`ProgressBar::set_style`].
    pub(crate) fn style(self) -> ProgressStyle {
        let template = match self {
            Self::Bytes => {
                "{prefix} {bar:12.cyan/dim} {decimal_bytes:>9}/{decimal_total_bytes:9} {decimal_bytes_per_sec:>11} \
                 {eta:>3} left  {wide_msg}"
            }
            Self::Stream => "{prefix} {spinner:.cyan} {decimal_bytes:>9} {decimal_bytes_per_sec:>11}  {wide_msg}",
            Self::Count => "{prefix} {bar:12.cyan/dim} {pos}/{len} {wide_msg}",
            Self::Spinner => "{prefix} {spinner:.cyan} {elapsed:>3.dim} {wide_msg}",
            Self::Step => "{spinner:.cyan} {elapsed:>6.dim} {prefix}{msg}",
            Self::Text => "{prefix} {wide_msg}",
        };
        let style = ProgressStyle::with_template(template);
        debug_assert!(style.is_ok(), "{template}");
        style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("━╸─").tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏ ")
    }
}

/// Bars that are drawn together, one on each line. A bar disappears when it is dropped, unless it was finished before.
#[derive(Debug, Clone)]
pub(crate) struct Bars(MultiProgress);

impl Bars {
    /// Bars on standard output, for commands whose output is their progress.
    pub(crate) fn stdout() -> Self {
        Self(MultiProgress::with_draw_target(ProgressDrawTarget::stdout()))
    }

    /// Bars on standard error, for commands that print a result or write data.
    pub(crate) fn stderr() -> Self {
        Self(MultiProgress::with_draw_target(ProgressDrawTarget::stderr()))
    }

    /// Bars on a terminal in memory, or on none.
    #[cfg(test)]
    pub(crate) fn on(target: ProgressDrawTarget) -> Self {
        Self(MultiProgress::with_draw_target(target))
    }

    /// Whether nothing is drawn, because the output is not a terminal.
    pub(crate) fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// Adds a line below the others.
    pub(crate) fn add(&self, layout: Layout, prefix: impl Into<String>, total: Option<u64>) -> ProgressBar {
        let prefix: String = prefix.into();
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
        let bar = bar.with_style(layout.style()).with_prefix(printable(&prefix)).with_finish(ProgressFinish::AndClear);
        let bar = self.0.add(bar);
        if !self.is_hidden() {
            bar.enable_steady_tick(TICK);
        }
        bar
    }

    /// Adds a line for a transfer of `total` bytes.
    pub(crate) fn bytes(&self, prefix: impl Into<String>, total: Option<u64>) -> ProgressBar {
        self.add(Layout::transfer(total), prefix, total)
    }

    /// Adds a line for work of unknown length.
    pub(crate) fn spinner(&self, prefix: impl Into<String>) -> ProgressBar {
        self.add(Layout::Spinner, prefix, None)
    }

    /// Prints a line on standard output, above the bars. It is printed in a pipe, too.
    pub(crate) fn line(&self, text: impl AsRef<str>) -> Result<()> {
        self.0.suspend(|| output::line(text))
    }

    /// Prints a line on standard error, above the bars. It is printed in a pipe, too.
    pub(crate) fn note(&self, text: impl AsRef<str>) {
        self.0.suspend(|| output::note(text));
    }
}
