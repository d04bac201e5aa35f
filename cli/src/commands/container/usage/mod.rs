//! `skep stats` and `skep top` without a container: what all containers of the cluster use.

mod history;
mod view;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use skep_client::Client;
use skep_model::usage::{ContainerUsage, UsageQuery};

use crate::ui::table::Table;
use crate::ui::{human, output};
pub(crate) use view::View;
use view::{Group, Order};

/// Time between two readings on a terminal.
const INTERVAL: Duration = Duration::from_secs(2);

/// The sums of one line.
#[derive(Clone, Debug, Default, PartialEq)]
struct UsageSums {
    containers: u64,
    /// Percent of one CPU.
    cpu: f64,
    /// Bytes.
    memory: u64,
    /// Bytes per second.
    received: u64,
    sent: u64,
}

/// The name and the node of a line, and its sums.
type UsageRow<'a> = ((&'a str, &'a str), UsageSums);

/// Prints the table. On a terminal, repeats this until the user ends the command.
pub(super) async fn show(client: &Client, view: &View) -> Result<()> {
    let read = || client.system().usage(UsageQuery::default());
    if let Some(metric) = view.history {
        return history::show(client, view, metric).await;
    }
    if view.no_stream || view.format.is_some() || !std::io::stdout().is_terminal() {
        return table(&rows(&read().await?, view), view.group()).print_as(view.format.as_deref());
    }
    let terminal = console::Term::stdout();
    loop {
        let text = table(&rows(&read().await?, view), view.group()).render(output::terminal_width());
        let (height, _) = terminal.size();
        terminal.clear_screen()?;
        output::line(text.lines().take(usize::from(height.max(2)) - 1).collect::<Vec<_>>().join("\n"))?;
        tokio::time::sleep(INTERVAL).await;
    }
}

fn table<'a>(rows: &'a [UsageRow<'a>], group: Group) -> Table<'a, UsageRow<'a>> {
    let mut table = Table::new(rows);
    table.column("Name", group.header(), |((name, _), _)| name).essential().shortens_to(17);
    table.column("Node", "NODE", |((_, node), _)| node).shown_if(group == Group::Container).shortens_to(10);
    table.column("Containers", "CONTAINERS", |(_, sums)| sums.containers).shown_if(group != Group::Container);
    table.column("CPUPerc", "CPU %", |(_, sums)| format!("{:.2}%", sums.cpu)).essential();
    table.column("Memory", "MEMORY", |(_, sums)| human::binary_size(sums.memory as f64)).essential();
    table.column("Received", "RECEIVED/S", |(_, sums)| human::decimal_size(sums.received as f64));
    table.column("Sent", "SENT/S", |(_, sums)| human::decimal_size(sums.sent as f64));
    table
}

fn rows<'a>(containers: &'a [ContainerUsage], view: &View) -> Vec<UsageRow<'a>> {
    let mut sums: BTreeMap<(&str, &str), UsageSums> = BTreeMap::new();
    for container in containers {
        let sum = sums.entry(view.group().line_of(container)).or_default();
        sum.containers += 1;
        sum.cpu += container.cpu_percent;
        // Other nodes report these numbers, so they can have any size.
        sum.memory = sum.memory.saturating_add(container.memory);
        sum.received = sum.received.saturating_add(container.received);
        sum.sent = sum.sent.saturating_add(container.sent);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    // Lines with the same value stay sorted by name.
    match view.sort {
        Order::Cpu => sums.sort_by(|(_, a), (_, b)| b.cpu.total_cmp(&a.cpu)),
        Order::Memory => sums.sort_by_key(|(_, usage)| Reverse(usage.memory)),
        Order::Network => sums.sort_by_key(|(_, usage)| Reverse(usage.received.saturating_add(usage.sent))),
        Order::Name => {}
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(containers: &[ContainerUsage], view: View, width: usize) -> String {
        table(&rows(containers, &view), view.group()).render(Some(width))
    }

    #[test]
    fn containers_are_added_up_and_sorted() {
        let entry = |name: &str, node: &str, service: Option<&str>, cpu_percent: f64, memory: u64| ContainerUsage {
            name: name.to_owned(),
            node: Some(node.to_owned()),
            service: service.map(str::to_owned),
            cpu_percent,
            memory,
            received: 1000,
            ..ContainerUsage::default()
        };
        let entries = [
            entry("web.1.x", "n1", Some("web"), 1.5, 1 << 20),
            entry("web.2.y", "n2", Some("web"), 2.0, 1 << 20),
            entry("db", "n1", None, 3.0, 5 << 20),
            entry("frontend.12.jbmxpew2c2g30rfzfw6lpaugt", "n3", Some("frontend"), 0.5, 1 << 28),
        ];
        let first = |by, sort| {
            let text = text(&entries, View { by: Some(by), sort, ..View::default() }, 80);
            let line = text.lines().nth(1).unwrap_or_default();
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        insta::assert_snapshot!([80, 160].map(|width| text(&entries, View::default(), width)).join("\n"));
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
