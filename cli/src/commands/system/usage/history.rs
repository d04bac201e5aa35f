//! `skep stats --history`: what services or nodes used during the last hour, as a line with a small bar graph for each.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::Value;

use super::{Group, Order, View, group_name};
use crate::ui::{human, output};
use crate::value::At;

/// What the graph shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Metric {
    #[default]
    Cpu,
    Memory,
    Network,
}

/// The time that the graph covers, in seconds.
const SPAN: i64 = 3600;
/// Minimum and maximum width of the graph. A column covers between three minutes and one minute.
const GRAPH: std::ops::RangeInclusive<usize> = 20..=60;
/// Widths of the columns with numbers, each with the blanks after it.
const NUMBERS: usize = 3 * 12;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A line of the table.
struct HistoryRow {
    name: String,
    least: f64,
    average: f64,
    most: f64,
    graph: String,
}

/// The table for an answer of `GET /usage?history=1`. `width`: that of the terminal.
pub(super) fn table(entries: &Value, view: View, metric: Metric, now: i64, width: usize) -> String {
    let mut groups: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for entry in entries.as_array().into_iter().flatten() {
        let (name, node) = group_name(entry, view.group());
        let name = if node.is_empty() { name.to_owned() } else { format!("{name} on {node}") };
        groups.entry(name).or_default().push(entry);
    }
    let longest = groups.keys().map(|name| name.chars().count()).max().unwrap_or(0).max(7) + 3;
    let columns = width.saturating_sub(longest + NUMBERS).clamp(*GRAPH.start(), *GRAPH.end());
    let mut lines: Vec<HistoryRow> =
        groups.into_iter().map(|(name, of)| line(name, &of, metric, now, columns)).collect();
    if view.sort != Order::Name {
        lines.sort_by(|a, b| b.average.total_cmp(&a.average));
    }
    let title = match view.group() {
        Group::Container => "NAME",
        Group::Service => "SERVICE",
        Group::Node => "NODE",
    };
    let unit = match metric {
        Metric::Cpu => "CPU",
        Metric::Memory => "MEMORY",
        Metric::Network => "NETWORK/S",
    };
    let header = [title, "MINIMUM", "AVERAGE", "MAXIMUM"].into_iter().map(str::to_owned);
    let header = header.chain([format!("{unit} OF THE LAST HOUR")]).collect();
    let rows = lines.into_iter().map(|line| {
        let number = |value: f64| match metric {
            Metric::Cpu => format!("{value:.1}%"),
            Metric::Memory => human::binary_size(value.round()),
            Metric::Network => human::decimal_size(value.round()),
        };
        vec![line.name, number(line.least), number(line.average), number(line.most), line.graph]
    });
    output::table(header, rows.collect())
}

/// Adds up containers. Each column of the graph has the average of its time.
fn line(name: String, containers: &[&Value], metric: Metric, now: i64, columns: usize) -> HistoryRow {
    let mut sums: Vec<Option<f64>> = vec![None; columns];
    for container in containers {
        let mut own: Vec<(f64, u32)> = vec![(0.0, 0); columns];
        for (at, value) in values(container.list("History"), metric) {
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
    let least = known.iter().copied().fold(f64::INFINITY, f64::min);
    #[expect(clippy::cast_precision_loss, reason = "at most 60 values")]
    let average = known.iter().fold(0.0, |sum, value| sum + value) / known.len().max(1) as f64;
    let graph = sums.iter().map(|sum| sum.map_or(' ', |sum| bar(sum, most))).collect::<String>();
    HistoryRow { name, least: if known.is_empty() { 0.0 } else { least }, average, most, graph }
}

fn bar(value: f64, most: f64) -> char {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a number from 0 to 7")]
    let level = if most > 0.0 { (value / most * 7.0).round().clamp(0.0, 7.0) as usize } else { 0 };
    BARS[level]
}

/// Times in Unix seconds with the values: percent of one CPU, bytes, or bytes per second. `readings`: see `GET /usage`.
fn values(readings: &[Value], metric: Metric) -> Vec<(i64, f64)> {
    let number = |reading: &Value, column: usize| reading[column].as_f64().unwrap_or(0.0);
    let time = |reading: &Value| reading[0].as_i64().unwrap_or(0);
    if metric == Metric::Memory {
        return readings.iter().map(|reading| (time(reading), number(reading, 2))).collect();
    }
    let rates = readings.windows(2).filter_map(|pair| {
        let [before, after] = pair else { return None };
        let seconds = number(after, 0) - number(before, 0);
        let grown = |column: usize| (number(after, column) - number(before, column)).max(0.0) / seconds;
        // Nanoseconds of CPU time in a second, in percent.
        let rate = if metric == Metric::Cpu { grown(1) / 1e7 } else { grown(3) + grown(4) };
        (seconds > 0.0).then(|| (time(after), rate))
    });
    rates.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A container that has run for some half minutes, and used more and more.
    fn container(name: &str, service: &str, node: &str, count: i64, step: i64) -> Value {
        let readings = (0..count).map(|n| {
            let at = 3600 - (count - 1 - n) * 30;
            let cpu = step * n * (n + 1) / 2 * 30_000_000;
            json!([at, cpu, (n + 1) * step * 1_000_000, n * 30_000 * step, 0])
        });
        json!({ "Name": name, "Service": service, "Node": node, "History": readings.collect::<Vec<_>>() })
    }

    #[test]
    fn the_last_hour_is_drawn_for_narrow_and_wide_terminals() {
        let entries = json!([
            container("web.1.x", "web", "n1", 120, 1),
            container("web.2.y", "web", "n2", 60, 2),
            container("a_database_with_a_long_name.1.z", "a_database_with_a_long_name", "n1", 120, 0),
            container("new.1.z", "new", "n3", 1, 5),
        ]);
        let mut text = String::new();
        for (by, metric, width) in [
            (Group::Service, Metric::Cpu, 80),
            (Group::Service, Metric::Cpu, 160),
            (Group::Node, Metric::Memory, 80),
            (Group::Container, Metric::Network, 160),
        ] {
            let view = View { by: Some(by), ..View::default() };
            text.push_str(&format!("{width} columns\n{}\n", table(&entries, view, metric, 3600, width)));
        }
        let longest = text.lines().map(|line| line.trim_end().chars().count()).max();
        assert!(longest <= Some(160));
        insta::assert_snapshot!(text);
    }
}
