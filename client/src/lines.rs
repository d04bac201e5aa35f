//! Splits a log into lines that are safe to show.

use skep_common::text;

/// Bytes of a line, with its time and details. The rest is dropped.
pub const MAX_LINE: usize = 2048;

/// One line. Its texts have no control characters, except for the colours in `coloured`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogEntry {
    /// RFC 3339 in UTC with nine decimals, so that times can be compared as texts.
    pub time: String,
    /// The id of the task in the log of a service; otherwise empty.
    pub task: String,
    /// What the container wrote, without the line break.
    pub text: String,
    /// The same with its SGR escape sequences. `None`: it has none.
    pub coloured: Option<String>,
}

/// Splits frames into lines of the form `time [details] text`.
#[derive(Debug)]
pub struct LineDecoder {
    has_time: bool,
    has_details: bool,
    /// The frames of a container with a terminal end anywhere. Otherwise, each frame is a line.
    has_tty: bool,
    partial: Vec<u8>,
}

impl LineDecoder {
    /// The request must have [`crate::LogOptions::timestamps`].
    pub fn new(has_details: bool, has_tty: bool) -> Self {
        Self { has_time: true, has_details, has_tty, partial: Vec::new() }
    }

    /// For the output of a process, which has no times and whose frames end anywhere.
    pub fn of_process() -> Self {
        Self { has_time: false, ..Self::new(false, true) }
    }

    /// The last line, if it lacks its line break.
    pub fn finish(mut self) -> Option<LogEntry> {
        (!self.partial.is_empty()).then(|| self.take_line())
    }

    /// Returns the lines that this frame completes.
    pub fn decode(&mut self, frame: &[u8]) -> Vec<LogEntry> {
        let mut lines = Vec::new();
        for piece in frame.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend(piece.iter().take(MAX_LINE - self.partial.len()));
            if piece.ends_with(b"\n") || !self.has_tty {
                lines.push(self.take_line());
            }
        }
        lines
    }

    fn take_line(&mut self) -> LogEntry {
        let line = text::line_with_colours(String::from_utf8_lossy(&self.partial).trim_end());
        self.partial.clear();
        let (time, rest) =
            if self.has_time { line.split_once(' ').unwrap_or((&line, "")) } else { ("", line.as_str()) };
        let (details, text) = if self.has_details { rest.split_once(' ').unwrap_or((rest, "")) } else { ("", rest) };
        let task = details.split(',').find_map(|pair| pair.strip_prefix("com.docker.swarm.task.id="));
        LogEntry {
            time: time.to_owned(),
            task: task.unwrap_or_default().to_owned(),
            text: text::without_escapes(text).trim_end().to_owned(),
            coloured: text.contains('\x1b').then(|| text.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_become_lines() {
        for (has_details, has_tty, frames, expected) in [
            (false, false, &["1 a b\n", "2 \n", "3 no end"][..], &["1||a b", "2||", "3||no end"][..]),
            (true, false, &["1 x=y,com.docker.swarm.task.id=t a\tb\n"], &["1|t|a b"]),
            (false, false, &["1 \x1b[1;31mred\x1b[m\n"], &["1||red"]),
            (false, true, &["1 a", "b\r\n2 \x1b[2J\r\n3 "], &["1||ab", "2||"]),
            (false, false, &["1 \x1b[?1h\x1b=a\x1b]8;;http://b\x1b\\b\x1b]0;open\n"], &["1||ab\u{fffd}]0;open"]),
        ] {
            let mut decoder = LineDecoder::new(has_details, has_tty);
            let lines = frames.iter().flat_map(|frame| decoder.decode(frame.as_bytes()));
            let lines: Vec<_> = lines.map(|line| format!("{}|{}|{}", line.time, line.task, line.text)).collect();
            assert_eq!(lines, expected);
        }
    }

    #[test]
    fn a_line_has_a_limit() {
        let mut decoder = LineDecoder::new(false, true);
        assert_eq!(decoder.decode(format!("1 {}", "x".repeat(3 * MAX_LINE)).as_bytes()), []);
        assert_eq!(decoder.decode(b"x\n")[0].text.len(), MAX_LINE - 2);
    }
}
