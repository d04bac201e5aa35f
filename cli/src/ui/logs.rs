//! Prints the logs of services and tasks, each line with its task and node.
//!
//! The lines are sorted by time, because the nodes send the log of one task after that of another. On a terminal they
//! are also aligned.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use console::{Alignment, measure_text_width, pad_str};
use futures::StreamExt;
use futures::stream::SelectAll;
use skep_client::services::{ContainerSpecExt, ServiceSpecExt};
use skep_client::tasks::TaskExt;
use skep_client::{Client, Frame, Frames, LogOptions, Output};
use skep_model::service::Service;
use skep_model::task::Task;
use tokio::time::{Instant, timeout_at};

use crate::flags::parse;
use crate::ui::names::NameCache;
use crate::ui::style::Tone;
use crate::ui::{human, output};

/// With `--follow`, lines wait for older ones until none has arrived for this long, but at most for [`MAX_DELAY`].
const QUIET_PERIOD: Duration = Duration::from_millis(150);
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Otherwise they wait this long for a node that is still searching.
const SLOW_NODE: Duration = Duration::from_secs(10);

/// The most bytes that wait. A longer log is sorted in parts.
const MAX_WAITING: usize = 64 << 20;

/// Flags that all commands for logs share.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LogFlags {
    /// Show extra details provided to logs
    #[arg(long)]
    details: bool,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show logs since a timestamp or relative time (e.g. 42m, 3d, 19:46, yesterday)
    #[arg(long, default_value = "")]
    since: String,
    /// Show logs before a timestamp or relative time (e.g. 42m)
    #[arg(long, default_value = "")]
    until: String,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
}

impl LogFlags {
    pub(crate) fn options(&self) -> Result<LogOptions> {
        let time = |text: &str| (!text.is_empty()).then(|| parse::timestamp(text)).transpose();
        Ok(LogOptions {
            follow: self.follow,
            timestamps: self.timestamps,
            details: self.details,
            since: time(&self.since)?,
            until: time(&self.until)?,
            // As in Docker, everything else than a number means all lines.
            tail: self.tail.parse().ok(),
            ..LogOptions::default()
        })
    }
}

/// Flags of `logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: LogFlags,
    /// Only show lines that match a regular expression. Start it with (?i) to ignore case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Also show this many lines of the same task before and after each match
    #[arg(short = 'C', long, value_name = "LINES", requires = "grep")]
    context: Option<u32>,
    /// Do not map IDs to Names in output
    #[arg(long)]
    no_resolve: bool,
    /// Do not include task IDs in output
    #[arg(long)]
    no_task_ids: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Do not neatly format logs
    #[arg(long)]
    raw: bool,
}

impl From<LogFlags> for Flags {
    fn from(common: LogFlags) -> Self {
        Self { common, grep: None, context: None, no_resolve: false, no_task_ids: false, no_trunc: false, raw: false }
    }
}

/// A service or task whose logs are printed.
#[derive(Clone, Copy)]
pub(crate) enum LogSource<'a> {
    Service(&'a Service),
    Task(&'a Task),
}

impl LogSource<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Service(service) => service.spec.name(),
            Self::Task(task) => &task.id,
        }
    }

    fn has_tty(self) -> bool {
        match self {
            Self::Service(service) => service.spec.has_tty(),
            Self::Task(task) => task.spec.has_tty(),
        }
    }

    async fn open(self, client: &Client, options: &LogOptions) -> skep_client::Result<Frames> {
        match self {
            Self::Service(service) => client.services().logs(service, options).await,
            Self::Task(task) => client.tasks().logs(task, options).await,
        }
    }
}

/// Writes the output of a container to the same stream of the CLI.
pub(crate) fn write(stream: Output, bytes: &[u8]) -> Result<()> {
    match stream {
        Output::Stdout => output::raw(bytes),
        Output::Stderr => std::io::stderr().lock().write_all(bytes).context("standard error"),
        Output::Note => write(Output::Stderr, &[bytes, b"\n"].concat()),
    }
}

/// Prints the logs of services or tasks together. If one of them fails, the others continue.
pub(crate) async fn print(client: &Client, sources: &[LogSource<'_>], flags: &Flags) -> Result<()> {
    let mut raw =
        LogOptions { details: false, grep: flags.grep.clone(), context: flags.context, ..flags.common.options()? };
    // Without a selection, the log is as long as in Docker, and not two weeks.
    raw.history = raw.since.is_some() || raw.until.is_some() || raw.grep.is_some();
    let prefixed = LogOptions { details: true, timestamps: true, ..raw.clone() };
    let (mut frames, mut failed) = (SelectAll::new(), Vec::new());
    for source in sources {
        let is_raw = flags.raw || raw.is_raw(source.has_tty());
        match source.open(client, if is_raw { &raw } else { &prefixed }).await {
            Ok(opened) => frames.push(opened.map(move |frame| (frame, source, is_raw))),
            Err(error) => failed.push(output::error_text(&error.into())),
        }
    }
    let mut origins =
        Origins { client, names: NameCache::new(client, !flags.no_resolve), known: BTreeMap::new(), flags };
    let (mut waiting, mut notes) = (Waiting::default(), Vec::new());
    let mut has_lines = false;
    loop {
        let next = match if raw.follow { waiting.deadline() } else { waiting.since.map(|_| Instant::now() + SLOW_NODE) }
        {
            Some(deadline) => timeout_at(deadline, frames.next()).await,
            None => Ok(frames.next().await),
        };
        match next {
            Ok(None) => break,
            Ok(Some((Err(error), ..))) => failed.push(output::error_text(&error.into())),
            Ok(Some((Ok(Frame { output: Output::Note, bytes }), source, _))) => {
                let note = format!("{}: {}", source.name(), String::from_utf8_lossy(&bytes));
                // On a terminal, the lines would push it out of sight.
                if raw.follow { write(Output::Note, note.as_bytes())? } else { notes.push(note) }
            }
            Ok(Some((Ok(frame), _, true))) => {
                has_lines = true;
                write(frame.output, &frame.bytes)?;
            }
            Ok(Some((Ok(frame), _, false))) => {
                has_lines = true;
                waiting.push(origins.line(&frame).await);
            }
            Err(_) => waiting.print(raw.timestamps)?,
        }
        // The timeout does not fire while lines arrive without a pause.
        if waiting.bytes > MAX_WAITING || (raw.follow && waiting.deadline().is_some_and(|end| end <= Instant::now())) {
            waiting.print(raw.timestamps)?;
        }
    }
    waiting.print(raw.timestamps)?;
    if let Some(pattern) = flags.grep.as_ref().filter(|_| !has_lines && failed.is_empty()) {
        notes.insert(0, format!("no log line matches \"{pattern}\""));
    }
    notes.iter().try_for_each(|note| write(Output::Note, note.as_bytes()))?;
    output::join_errors(failed)
}

/// The task that has written a line.
#[derive(Clone)]
struct TaskOrigin {
    /// `web.1.<task>@<node>`.
    name: String,
    tone: Tone,
}

struct Line {
    stream: Output,
    /// The time and a space. All times have the same format, so they can be compared as texts.
    time: String,
    origin: TaskOrigin,
    message: String,
}

impl Line {
    /// The message without its line break. The last line of a log may lack one, and another task's line follows it.
    fn text(&self) -> &str {
        self.message.strip_suffix('\n').unwrap_or(&self.message)
    }

    /// The line for a pipe.
    fn plain(&self, with_time: bool) -> String {
        format!("{}{}    | {}\n", if with_time { &self.time } else { "" }, self.origin.name, self.text())
    }

    /// The line for a terminal. `width`: that of the longest origin.
    fn aligned(&self, width: usize, with_time: bool) -> String {
        let paint = |tone: Tone, text: &str| match self.stream {
            Output::Stdout => tone.paint(text),
            Output::Stderr | Output::Note => tone.paint_stderr(text),
        };
        let origin = format!("{} |", pad_str(&self.origin.name, width, Alignment::Left, None));
        let time = paint(Tone::Faint, if with_time { &self.time } else { "" });
        format!("{time}{} {}\n", paint(self.origin.tone, &origin), self.text())
    }
}

/// Lines that wait for older lines of other tasks.
#[derive(Default)]
struct Waiting {
    lines: Vec<Line>,
    bytes: usize,
    /// When the first of the lines arrived.
    since: Option<Instant>,
    /// The width of the longest origin so far.
    width: usize,
}

impl Waiting {
    fn push(&mut self, line: Line) {
        self.since.get_or_insert_with(Instant::now);
        self.width = self.width.max(measure_text_width(&line.origin.name));
        self.bytes += size_of::<Line>() + line.time.len() + line.origin.name.len() + line.message.len();
        self.lines.push(line);
    }

    /// When the lines are due if no other one arrives.
    fn deadline(&self) -> Option<Instant> {
        self.since.map(|since| (since + MAX_DELAY).min(Instant::now() + QUIET_PERIOD))
    }

    /// Removes the lines. Those with the same time keep their order.
    fn take_sorted(&mut self) -> Vec<Line> {
        (self.bytes, self.since) = (0, None);
        self.lines.sort_by(|a, b| a.time.cmp(&b.time));
        std::mem::take(&mut self.lines)
    }

    fn print(&mut self, with_time: bool) -> Result<()> {
        let is_terminal = std::io::stdout().is_terminal();
        self.take_sorted().iter().try_for_each(|line| {
            let text = if is_terminal { line.aligned(self.width, with_time) } else { line.plain(with_time) };
            write(line.stream, text.as_bytes())
        })
    }
}

/// Resolves the task and node of log lines to names, and caches them.
struct Origins<'a> {
    client: &'a Client,
    names: NameCache<'a>,
    /// By task and node: a node may name any removed task.
    known: BTreeMap<String, TaskOrigin>,
    flags: &'a Flags,
}

impl Origins<'_> {
    /// Parses `time details message`.
    async fn line(&mut self, frame: &Frame) -> Line {
        let text = String::from_utf8_lossy(&frame.bytes);
        let (time, rest) = text.split_at(text.find(' ').map_or(0, |space| space + 1));
        let (details, message) = rest.split_once(' ').unwrap_or(("", rest));
        let detail = |name| details.split(',').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default();
        let ids = ["com.docker.swarm.service.id=", "com.docker.swarm.task.id=", "com.docker.swarm.node.id="];
        let origin = self.origin(ids.map(detail)).await;
        let message = if self.flags.common.details { format!("{details} {message}") } else { message.to_owned() };
        Line { stream: frame.output, time: time.to_owned(), origin, message }
    }

    async fn origin(&mut self, [service_id, task_id, node_id]: [&str; 3]) -> TaskOrigin {
        let key = format!("{task_id}@{node_id}");
        if let Some(origin) = self.known.get(&key) {
            return origin.clone();
        }
        let name = format!("{}@{}", self.task_name(service_id, task_id).await, self.names.node(node_id).await);
        let origin = TaskOrigin { name, tone: Tone::Source(self.known.len()) };
        self.known.insert(key, origin.clone());
        origin
    }

    async fn task_name(&mut self, service_id: &str, id: &str) -> String {
        let service = self.names.service(service_id).await;
        // The slot of a removed task is not known.
        let slot = self.client.tasks().get(id).await.map_or_else(|_| service.clone(), |task| task.slot_name(&service));
        let id = if self.flags.no_trunc { id } else { human::short_id(id) };
        if self.flags.no_task_ids { slot } else { format!("{slot}.{id}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_sorted_by_time_and_aligned() {
        let mut waiting = Waiting::default();
        for (time, task, message) in [
            ("01 ", "web.1@n1", "start\n"),
            ("03 ", "web.1@n1", "b\n"),
            ("03 ", "web.1@n1", "a\n"),
            ("02 ", "web.10@node2", "no end"),
        ] {
            let origin = TaskOrigin { name: task.to_owned(), tone: Tone::Plain };
            waiting.push(Line { stream: Output::Stdout, time: time.to_owned(), origin, message: message.to_owned() });
        }
        let lines = waiting.take_sorted();
        let text: String = lines.iter().map(|line| line.aligned(waiting.width, false)).collect();
        assert_eq!(text, "web.1@n1     | start\nweb.10@node2 | no end\nweb.1@n1     | b\nweb.1@n1     | a\n");
        assert_eq!(lines[0].aligned(waiting.width, true), "01 web.1@n1     | start\n");
        assert_eq!(lines[0].plain(true), "01 web.1@n1    | start\n");
        assert_eq!(lines[1].plain(true), "02 web.10@node2    | no end\n");
        assert_eq!(waiting.deadline(), None);
    }
}
