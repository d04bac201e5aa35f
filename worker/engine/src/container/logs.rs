//! Reads the log of a container as log lines of the API.

use jiff::Timestamp;
use skep_proto::v1::{LogLine, LogOptions};
use skep_runtime::{LogReader, Runtime, Stream};

/// The log of a container on this node.
pub struct ContainerLog {
    reader: LogReader,
    stdout: bool,
    stderr: bool,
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
            .tail(options.tail.and_then(|n| usize::try_from(n).ok()))
            .follow(options.follow);
        Self { reader, stdout: options.stdout, stderr: options.stderr }
    }

    /// The next line, without a task and node; `None` at the end.
    pub async fn next(&mut self) -> Option<std::io::Result<LogLine>> {
        loop {
            let read = match self.reader.next().await? {
                Ok(read) => read,
                Err(error) => return Some(Err(error)),
            };
            let stderr = read.stream == Stream::Stderr;
            if !(if stderr { self.stderr } else { self.stdout }) {
                continue;
            }
            let mut data = read.bytes;
            if !read.partial {
                data.push(b'\n');
            }
            let at_ns = i64::try_from(read.time.as_nanosecond()).unwrap_or(0);
            return Some(Ok(LogLine { at_ns, stderr, data: data.into(), ..LogLine::default() }));
        }
    }
}
