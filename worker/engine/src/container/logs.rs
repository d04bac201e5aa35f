//! Reads the log of a container as log lines of the API.

use std::path::PathBuf;

use futures::FutureExt as _;
use jiff::Timestamp;
use skep_common::frames;
use skep_proto::v1::{LogLine, LogOptions};
use skep_runtime::{LineGrouping, LinePattern, LogReader, Runtime, Stream};

/// The log of a container on this node.
pub struct ContainerLog {
    reader: LogReader,
    stdout: bool,
    stderr: bool,
    /// The error after the lines that [`ContainerLog::next_lines`] has returned.
    error: Option<std::io::Error>,
}

impl std::fmt::Debug for ContainerLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ContainerLog").finish_non_exhaustive()
    }
}

impl ContainerLog {
    /// Opens the log. An unknown container has an empty one.
    pub fn open(runtime: &Runtime, container_id: &str, options: &LogOptions) -> Self {
        let time = |ns: i64| (ns > 0).then(|| Timestamp::from_nanosecond(i128::from(ns)).ok()).flatten();
        let reader = runtime
            .logs(container_id)
            .since(time(options.since_ns))
            .until(time(options.until_ns))
            .tail(options.tail.and_then(|count| usize::try_from(count).ok()))
            .account(&options.account)
            .context(options.context as usize)
            .follow(options.follow);
        Self { reader, stdout: options.stdout, stderr: options.stderr, error: None }
    }

    /// See [`LogReader::kept`] and [`LogReader::pattern`].
    #[must_use]
    pub fn search(self, kept: Option<PathBuf>, pattern: Option<LinePattern>) -> Self {
        Self { reader: self.reader.kept(kept).pattern(pattern), ..self }
    }

    /// See [`LogReader::grouping`].
    #[must_use]
    pub fn grouping(self, grouping: LineGrouping) -> Self {
        Self { reader: self.reader.grouping(grouping), ..self }
    }

    /// The next line, and those after it that are ready, until they have `max_bytes`; `None` at the end.
    pub async fn next_lines(&mut self, max_bytes: usize) -> Option<std::io::Result<Vec<LogLine>>> {
        let (mut lines, mut bytes) = (Vec::new(), 0);
        let mut next = if let Some(error) = self.error.take() { Some(Err(error)) } else { self.next().await };
        while let Some(line) = next {
            match line {
                Ok(line) => {
                    bytes += line.data.len() + frames::HEADER;
                    lines.push(line);
                }
                Err(error) if lines.is_empty() => return Some(Err(error)),
                Err(error) => self.error = Some(error),
            }
            next = (bytes < max_bytes && self.error.is_none()).then(|| self.next_ready()).flatten();
        }
        (!lines.is_empty()).then_some(Ok(lines))
    }

    /// The next line, without a task and node; `None` at the end.
    pub async fn next(&mut self) -> Option<std::io::Result<LogLine>> {
        loop {
            if let Some(line) = self.reader.next().await?.map(|read| self.wanted(read)).transpose() {
                return Some(line);
            }
            while let Some(read) = self.reader.next_buffered() {
                if let Some(line) = self.wanted(read) {
                    return Some(Ok(line));
                }
            }
            // The whole log may be of the other stream, and the client may leave meanwhile.
            tokio::task::yield_now().await;
        }
    }

    fn next_ready(&mut self) -> Option<std::io::Result<LogLine>> {
        match self.reader.next_buffered().and_then(|read| self.wanted(read)) {
            Some(line) => Some(Ok(line)),
            None => self.next().now_or_never()?,
        }
    }

    /// `None`: the line is of a stream that the client does not want.
    fn wanted(&self, read: skep_runtime::LogLine) -> Option<LogLine> {
        let (stderr, mut data) = (read.stream == Stream::Stderr, read.bytes);
        if !read.partial {
            data.push(b'\n');
        }
        let at_ns = i64::try_from(read.time.as_nanosecond()).unwrap_or(0);
        let is_wanted = if stderr { self.stderr } else { self.stdout };
        is_wanted.then(|| LogLine { at_ns, stderr, data: data.into(), ..LogLine::default() })
    }
}
