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
    /// With `history`: only lines that match this regular expression.
    pub grep: Option<String>,
}

impl Request<'_> {
    /// Asks for both output streams.
    pub(crate) fn logs(self, options: &LogOptions) -> Self {
        self.query("stdout", true).query("stderr", true).params(options)
    }
}
