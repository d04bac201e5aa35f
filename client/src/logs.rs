//! The options that the logs of containers, tasks and services share.

use serde::Serialize;

use crate::Request;

/// Selects the lines of a log, and their prefixes. The default is the whole log without prefixes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LogOptions {
    /// Waits for new lines.
    pub follow: bool,
    /// Starts each line with its time.
    pub timestamps: bool,
    /// Starts each line with its attributes, after the time.
    pub details: bool,
    /// Only lines since this time, in Unix seconds.
    pub since: Option<String>,
    /// Only lines before this time, in Unix seconds.
    pub until: Option<String>,
    /// Only this number of lines from the end.
    pub tail: Option<u64>,
    /// For services and tasks: includes what nodes keep of rotated logs and of removed tasks, and
    /// [notes](crate::Output::Note) about missing lines. The output has frames, also that of a terminal.
    pub history: bool,
    /// Only lines that match this regular expression. Implies `history`.
    pub grep: Option<String>,
    /// With `grep`: also this number of lines before and after each match, in the log of its task.
    pub context: Option<u32>,
}

impl LogOptions {
    /// Whether the log of a service or a task has no frames.
    pub fn is_raw(&self, has_tty: bool) -> bool {
        has_tty && !self.history && self.grep.as_ref().is_none_or(String::is_empty)
    }
}

impl Request<'_> {
    /// Asks for both output streams.
    pub(crate) fn logs(self, options: &LogOptions) -> Self {
        self.query("stdout", true).query("stderr", true).params(options)
    }
}
