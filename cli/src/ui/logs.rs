//! `skep service logs` and `skep task logs`: prints logs, each line with its task and node.

use std::collections::BTreeMap;

use anyhow::Result;
use skep_client::LogOptions;

use crate::client::{Client, Untyped, escape};
use crate::flags::parse;
use crate::streams::{Sink, read};
use crate::ui::human;
use crate::ui::names::{Names, task_name};
use crate::value::At;

/// Flags that all commands for logs share.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LogFlags {
    /// Show extra details provided to logs
    #[arg(long)]
    pub(crate) details: bool,
    /// Follow log output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show logs since a time or an age (e.g. 42m)
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Show logs before a time or an age
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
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
        })
    }

    /// Converts the flags to query parameters.
    pub(crate) fn query(&self) -> Result<Vec<(&'static str, String)>> {
        let mut query = vec![("stdout", "1".to_owned()), ("stderr", "1".to_owned()), ("tail", self.tail.clone())];
        for (name, on) in [("follow", self.follow), ("timestamps", self.timestamps)] {
            if on {
                query.push((name, "1".to_owned()));
            }
        }
        for (name, text) in [("since", &self.since), ("until", &self.until)] {
            if !text.is_empty() {
                query.push((name, parse::timestamp(text)?));
            }
        }
        Ok(query)
    }
}

/// Flags of `logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: LogFlags,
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

/// A service or task whose logs are printed.
pub(crate) struct LogSource {
    path: String,
    tty: bool,
}

impl LogSource {
    /// Finds a service by id, prefix or name.
    pub(crate) async fn service(client: &Client, reference: &str) -> Result<Self> {
        Self::find(client, "/services", reference, "Spec.TaskTemplate.ContainerSpec.TTY").await
    }

    /// Finds a task by id, prefix or name.
    pub(crate) async fn task(client: &Client, reference: &str) -> Result<Self> {
        Self::find(client, "/tasks", reference, "Spec.ContainerSpec.TTY").await
    }

    async fn find(client: &Client, kind: &str, reference: &str, tty: &str) -> Result<Self> {
        let found = client.get(&format!("{kind}/{}", escape(reference)), &[]).await?;
        let path = format!("{kind}/{}/logs", escape(found.text("ID")));
        Ok(Self { path, tty: found.at(tty).as_bool().unwrap_or(false) })
    }
}

/// Prints the logs of a service, or of one task.
pub(crate) async fn print(client: &Client, source: LogSource, flags: &Flags) -> Result<()> {
    let LogSource { path, tty } = source;
    let raw = flags.raw;
    let mut query = flags.common.query()?;
    if !raw && !tty {
        query.push(("details", "1".to_owned()));
    }
    let query: Vec<(&str, &str)> = query.iter().map(|(n, v)| (*n, v.as_str())).collect();
    let mut origins = Origins { names: Names::new(client, !flags.no_resolve), known: BTreeMap::new(), flags };
    let stream = client.stream(&path, &query).await?;
    read(stream, tty, async |sink: Sink, line: &[u8]| {
        if raw || tty {
            return sink.write(line);
        }
        let text = String::from_utf8_lossy(line);
        sink.write(origins.rewrite(client, &text).await.as_bytes())
    })
    .await
}

/// Resolves the task and node of log lines to names, and caches them.
struct Origins<'a> {
    names: Names<'a>,
    known: BTreeMap<String, String>,
    flags: &'a Flags,
}

impl Origins<'_> {
    /// Rewrites `[time ]details message` to `web.1.<task>@<node>    | [time ]message`.
    async fn rewrite(&mut self, client: &Client, line: &str) -> String {
        let (time, rest) = match self.flags.common.timestamps {
            true => line.split_once(' ').map_or((String::new(), line), |(time, rest)| (format!("{time} "), rest)),
            false => (String::new(), line),
        };
        let (details, message) = rest.split_once(' ').unwrap_or(("", rest));
        let detail = |name: &str| {
            details
                .split(',')
                .find_map(|d| d.split_once('=').filter(|(n, _)| *n == name))
                .map_or("", |(_, value)| value)
        };
        let (task, node) = (detail("com.docker.swarm.task.id"), detail("com.docker.swarm.node.id"));
        let shown = match self.known.get(task) {
            Some(shown) => shown.clone(),
            None => {
                let shown = self.origin(client, task, node).await;
                self.known.insert(task.to_owned(), shown.clone());
                shown
            }
        };
        // The details contain the origin, which is already printed. With `--details` they are shown as well.
        let details = if self.flags.common.details { format!("{details} ") } else { String::new() };
        format!("{time}{shown}    | {details}{message}")
    }

    async fn origin(&mut self, client: &Client, id: &str, node: &str) -> String {
        let node = self.names.node(node).await;
        let Ok(task) = client.get(&format!("/tasks/{}", escape(id)), &[]).await else {
            return format!("{}@{node}", human::short_id(id));
        };
        let service = self.names.service(task.text("ServiceID")).await;
        let mut name = task_name(&task, &service);
        if !self.flags.no_task_ids {
            name.push('.');
            name.push_str(if self.flags.no_trunc { id } else { human::short_id(id) });
        }
        format!("{name}@{node}")
    }
}
