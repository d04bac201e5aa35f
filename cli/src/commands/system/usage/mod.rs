//! `skep stats` and `skep top` without a container: what all containers of the cluster use.

mod history;

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rustix::termios::tcgetwinsize;
use serde_json::Value;

use crate::client::{Client, Untyped};
use crate::ui::{changes, human, output};
use crate::value::At;
use history::Metric;

/// Time between two readings on a terminal.
const INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor of a terminal to the upper left corner, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Width of the columns after the names, in characters.
const OTHER_COLUMNS: usize = 60;
const MIN_NAME: usize = 17;
/// Columns of a terminal whose size is not known.
const WIDTH: usize = 80;

/// The grouping of the table's rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Group {
    #[default]
    Container,
    Service,
    Node,
}

/// The sort key of the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    #[default]
    Cpu,
    Memory,
    Network,
    Name,
}

/// Flags of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct View {
    /// Print one line for each of these (default: container; with --history: service)
    #[arg(long, value_enum, help_heading = "Options without a container")]
    by: Option<Group>,
    /// Sort by the highest value, or by name
    #[arg(long, value_enum, default_value_t, help_heading = "Options without a container")]
    sort: Order,
    /// Print the first result and exit
    #[arg(long)]
    no_stream: bool,
    /// Show the last hour instead: the minimum, average and maximum with a graph
    #[arg(
        long,
        value_enum,
        num_args = 0..=1,
        default_missing_value = "cpu",
        require_equals = true,
        value_name = "VALUE",
        help_heading = "Options without a container"
    )]
    history: Option<Metric>,
}

impl View {
    /// Refuses flags that have no effect when a container is given.
    pub(crate) fn require_no_container(self) -> Result<()> {
        let is_plain = Self { no_stream: false, ..self } == Self::default();
        ensure!(
            is_plain,
            "--by, --sort and --history are about all containers of the cluster: give no container with them"
        );
        Ok(())
    }

    fn group(self) -> Group {
        self.by.unwrap_or(if self.history.is_some() { Group::Service } else { Group::Container })
    }
}

/// The sums of one line.
#[derive(Clone, Debug, Default, PartialEq)]
struct UsageSums {
    containers: u64,
    /// Percent of one CPU.
    cpu: f64,
    /// Bytes.
    memory: i64,
    /// Bytes per second.
    received: i64,
    sent: i64,
}

/// Prints the table. On a terminal, repeats this until the user ends the program.
pub(crate) async fn show(client: &Client, view: View) -> Result<()> {
    if let Some(metric) = view.history {
        let entries = client.get("/usage", &[("history", "true")]).await?;
        let width = tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_col));
        let width = if width == 0 { WIDTH } else { width };
        let now = jiff::Timestamp::try_from(std::time::SystemTime::now())?.as_second();
        return output::raw(history::table(&entries, view, metric, now, width).as_bytes());
    }
    let is_live = !view.no_stream && std::io::stdout().is_terminal();
    loop {
        let text = table(&client.get("/usage", &[]).await?, view, changes::width());
        if !is_live {
            return output::raw(text.as_bytes());
        }
        let height = tcgetwinsize(std::io::stdout()).map_or(24, |size| usize::from(size.ws_row));
        let visible: Vec<&str> = text.lines().take(height.max(2) - 1).collect();
        output::raw(format!("{CLEAR}{}\n", visible.join("\n")).as_bytes())?;
        std::io::stdout().flush().context("standard output")?;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The name of the line to which a container belongs. Containers of different nodes may have the same name.
fn group_name(entry: &Value, by: Group) -> (&str, &str) {
    match by {
        Group::Container => (entry.text("Name"), entry.text("Node")),
        Group::Service if entry.text("Service").is_empty() => ("(no service)", ""),
        Group::Service => (entry.text("Service"), ""),
        Group::Node => (entry.text("Node"), ""),
    }
}

/// Formats the table for a terminal of this width. Long names are shortened to fit.
fn table(entries: &Value, view: View, width: usize) -> String {
    let mut sums: BTreeMap<(&str, &str), UsageSums> = BTreeMap::new();
    for entry in entries.as_array().into_iter().flatten() {
        let sum = sums.entry(group_name(entry, view.group())).or_default();
        sum.containers += 1;
        sum.cpu += entry.at("CPUPercent").as_f64().unwrap_or_default();
        sum.memory += entry.number("Memory");
        sum.received += entry.number("Received");
        sum.sent += entry.number("Sent");
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    // Lines with the same value stay sorted by name.
    match view.sort {
        Order::Cpu => sums.sort_by(|(_, a), (_, b)| b.cpu.total_cmp(&a.cpu)),
        Order::Memory => sums.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.memory)),
        Order::Network => sums.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.received + usage.sent)),
        Order::Name => {}
    }
    let (title, second) = match view.group() {
        Group::Container => ("NAME", "NODE"),
        Group::Service => ("SERVICE", "CONTAINERS"),
        Group::Node => ("NODE", "CONTAINERS"),
    };
    let header = [title, second, "CPU %", "MEMORY", "RECEIVED/S", "SENT/S"].map(str::to_owned).to_vec();
    #[expect(clippy::cast_precision_loss, reason = "a few digits are shown")]
    let rows = sums.into_iter().map(|((name, node), usage)| {
        vec![
            human::ellipsis(name, width.saturating_sub(OTHER_COLUMNS).max(MIN_NAME)),
            if view.group() == Group::Container { node.to_owned() } else { usage.containers.to_string() },
            format!("{:.2}%", usage.cpu),
            human::binary_size(usage.memory as f64),
            human::decimal_size(usage.received as f64),
            human::decimal_size(usage.sent as f64),
        ]
    });
    output::table(header, rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn containers_are_added_up_and_sorted() {
        let entry = |name: &str, node: &str, service: Value, cpu: f64, memory: i64| json!({ "Name": name, "Node": node, "Service": service, "CPUPercent": cpu, "Memory": memory, "Received": 1000, "Sent": 0 });
        let entries = json!([
            entry("web.1.x", "n1", json!("web"), 1.5, 1 << 20),
            entry("web.2.y", "n2", json!("web"), 2.0, 1 << 20),
            entry("db", "n1", Value::Null, 3.0, 5 << 20),
            entry("frontend.12.jbmxpew2c2g30rfzfw6lpaugt", "n3", json!("frontend"), 0.5, 1 << 28),
        ]);
        let first = |by, sort| {
            let text = table(&entries, View { by: Some(by), sort, ..View::default() }, 80);
            let line = text.lines().nth(1).unwrap_or_default();
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        insta::assert_snapshot!([80, 160].map(|width| table(&entries, View::default(), width)).join("\n"));
        for (by, sort, expected) in [
            (Group::Container, Order::Cpu, "db n1 3.00% 5MiB 1kB 0B"),
            (Group::Container, Order::Name, "db n1 3.00% 5MiB 1kB 0B"),
            (Group::Service, Order::Cpu, "web 2 3.50% 2MiB 2kB 0B"),
            (Group::Node, Order::Memory, "n3 1 0.50% 256MiB 1kB 0B"),
        ] {
            assert_eq!(first(by, sort), expected);
        }
    }
}
