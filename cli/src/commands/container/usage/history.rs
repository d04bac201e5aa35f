//! `skep stats --history`: what services or nodes used during the last hour, as a line with a small bar graph for each.

use std::collections::BTreeMap;

use anyhow::Result;
use skep_model::usage::{ContainerUsage, Reading};

use super::view::{Metric, Order, View};
use crate::ui::table::Table;
use crate::ui::{human, output};

/// The width for output that does not go to a terminal.
const DEFAULT_WIDTH: usize = 80;
/// The time that the graph covers, in seconds.
const SPAN: i64 = 3600;
/// Minimum and maximum width of the graph. A column covers between three minutes and one minute.
const GRAPH: std::ops::RangeInclusive<usize> = 20..=60;
/// Widths of the columns with numbers, each with the blanks after it.
const NUMBERS: usize = 3 * 12;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A line of the table. The numbers have the unit of [`values`].
struct HistoryRow {
    name: String,
    minimum: f64,
    average: f64,
    maximum: f64,
    graph: String,
}

/// Prints the table for containers that have their history.
pub(super) fn show(containers: &[ContainerUsage], view: &View, metric: Metric) -> Result<()> {
    let width = output::terminal_width().unwrap_or(DEFAULT_WIDTH);
    let rows = rows(containers, view, metric, jiff::Timestamp::now().as_second(), width);
    table(&rows, view, metric).print_as(view.format.as_deref())
}

fn table<'a>(rows: &'a [HistoryRow], view: &View, metric: Metric) -> Table<'a, HistoryRow> {
    let graph = match metric {
        Metric::Cpu => "CPU OF THE LAST HOUR",
        Metric::Memory => "MEMORY OF THE LAST HOUR",
        Metric::Network => "NETWORK/S OF THE LAST HOUR",
    };
    let text = |value: f64| match metric {
        Metric::Cpu => format!("{value:.1}%"),
        Metric::Memory => human::binary_size(value.round()),
        Metric::Network => human::decimal_size(value.round()),
    };
    let mut table = Table::new(rows);
    table.column("Name", view.group().header(), |row| &row.name).essential().shortens_to(17);
    table.column("Minimum", "MINIMUM", |row| text(row.minimum));
    table.column("Average", "AVERAGE", |row| text(row.average)).essential();
    table.column("Maximum", "MAXIMUM", |row| text(row.maximum));
    table.column("Graph", graph, |row| &row.graph).essential();
    table
}

/// The graphs get the room that the other columns leave of `width`. `now`: Unix seconds.
fn rows(containers: &[ContainerUsage], view: &View, metric: Metric, now: i64, width: usize) -> Vec<HistoryRow> {
    let mut groups: BTreeMap<String, Vec<&ContainerUsage>> = BTreeMap::new();
    for container in containers {
        let (name, node) = view.group().line_of(container);
        let name = if node.is_empty() { name.to_owned() } else { format!("{name} on {node}") };
        groups.entry(name).or_default().push(container);
    }
    let longest = groups.keys().map(|name| name.chars().count()).max().unwrap_or(0).max(7) + 3;
    let columns = width.saturating_sub(longest + NUMBERS).clamp(*GRAPH.start(), *GRAPH.end());
    let mut lines: Vec<_> = groups.into_iter().map(|(name, of)| line(name, &of, metric, now, columns)).collect();
    if view.sort != Order::Name {
        lines.sort_by(|a, b| b.average.total_cmp(&a.average));
    }
    lines
}

/// Adds up containers. Each column of the graph has the average of its time.
fn line(name: String, containers: &[&ContainerUsage], metric: Metric, now: i64, columns: usize) -> HistoryRow {
    let mut sums: Vec<Option<f64>> = vec![None; columns];
    for container in containers {
        let mut own: Vec<(f64, u32)> = vec![(0.0, 0); columns];
        for (at, value) in values(container.history.as_deref().unwrap_or_default(), metric) {
            let age = now.saturating_sub(at).clamp(0, SPAN - 1);
            let column = usize::try_from((SPAN - 1 - age) * columns as i64 / SPAN).unwrap_or(0);
            own[column].0 += value;
            own[column].1 += 1;
        }
        for (sum, (total, count)) in sums.iter_mut().zip(own).filter(|(_, (_, count))| *count > 0) {
            *sum = Some(sum.unwrap_or(0.0) + total / f64::from(count));
        }
    }
    let known: Vec<f64> = sums.iter().flatten().copied().collect();
    let most = known.iter().copied().fold(0.0, f64::max);
    let minimum = known.iter().copied().reduce(f64::min).unwrap_or(0.0);
    #[expect(clippy::cast_precision_loss, reason = "at most 60 values")]
    let average = known.iter().fold(0.0, |sum, value| sum + value) / known.len().max(1) as f64;
    let graph = sums.iter().map(|sum| sum.map_or(' ', |sum| bar(sum, most, metric))).collect::<String>();
    HistoryRow { name, minimum, average, maximum: most, graph }
}

/// A full bar stands for `most`, but for at least 1% or 1kB/s: an idle service must not look busy.
fn bar(value: f64, most: f64, metric: Metric) -> char {
    let full = most.max(if metric == Metric::Cpu { 1.0 } else { 1000.0 });
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a number from 0 to 7")]
    let level = (value / full * 7.0).round().clamp(0.0, 7.0) as usize;
    BARS[level]
}

/// Times in Unix seconds with the values: percent of one CPU, bytes, or bytes per second.
#[expect(clippy::cast_precision_loss, reason = "a few digits are shown")]
fn values(readings: &[Reading], metric: Metric) -> Vec<(i64, f64)> {
    if metric == Metric::Memory {
        return readings.iter().map(|reading| (reading.at.into(), reading.memory as f64)).collect();
    }
    let rates = readings.windows(2).filter_map(|pair| {
        let [before, after] = pair else { return None };
        let seconds = f64::from(after.at) - f64::from(before.at);
        let grown = |counter: fn(&Reading) -> u64| counter(after).saturating_sub(counter(before)) as f64 / seconds;
        // Nanoseconds of CPU time in a second, in percent.
        let rate =
            if metric == Metric::Cpu { grown(|r| r.cpu_ns) / 1e7 } else { grown(|r| r.received) + grown(|r| r.sent) };
        (seconds > 0.0).then(|| (after.at.into(), rate))
    });
    rates.collect()
}

#[cfg(test)]
mod tests {
    use super::super::view::Group;
    use super::*;

    /// A container that has run for some half minutes, and used more and more.
    fn container(name: &str, service: &str, node: &str, count: u32, step: u64) -> ContainerUsage {
        let readings = (0..count).map(|n| {
            let (at, n) = (3600 - (count - 1 - n) * 30, u64::from(n));
            let cpu_ns = step * n * (n + 1) / 2 * 30_000_000;
            Reading { at, cpu_ns, memory: (n + 1) * step * 1_000_000, received: n * 30_000 * step, sent: 0 }
        });
        ContainerUsage {
            name: name.to_owned(),
            service: Some(service.to_owned()),
            node: Some(node.to_owned()),
            history: Some(readings.collect()),
            ..ContainerUsage::default()
        }
    }

    #[test]
    fn an_idle_service_has_a_low_bar() {
        assert_eq!([0.0, 0.04, 5.0].map(|percent| bar(percent, percent, Metric::Cpu)), ['▁', '▁', '█']);
    }

    #[test]
    fn the_last_hour_is_drawn_for_narrow_and_wide_terminals() {
        let entries = [
            container("web.1.x", "web", "n1", 120, 1),
            container("web.2.y", "web", "n2", 60, 2),
            container("a_database_with_a_long_name.1.z", "a_database_with_a_long_name", "n1", 120, 0),
            container("new.1.z", "new", "n3", 1, 5),
        ];
        let mut text = String::new();
        for (by, metric, width) in [
            (Group::Service, Metric::Cpu, 80),
            (Group::Service, Metric::Cpu, 160),
            (Group::Node, Metric::Memory, 80),
            (Group::Container, Metric::Network, 160),
        ] {
            let view = View { by: Some(by), ..View::default() };
            let table = table(&rows(&entries, &view, metric, 3600, width), &view, metric).render(None);
            text.push_str(&format!("{width} columns\n{table}\n"));
        }
        let longest = text.lines().map(|line| line.trim_end().chars().count()).max();
        assert!(longest <= Some(160));
        insta::assert_snapshot!(text);
    }
}
