//! `skep stats --history`: what services, nodes or containers have used, as a line with a small bar graph for each.

use anyhow::{Result, ensure};
use skep_client::Client;
use skep_model::history::{History, HistoryQuery, MAX_POINTS, Series, ServiceHistory};
use skep_model::usage::{ContainerUsage, Reading, UsageQuery};

use super::view::{Group, Metric, Order, View};
use crate::ui::table::Table;
use crate::ui::{human, output};

/// The width for output that does not go to a terminal.
const DEFAULT_WIDTH: usize = 80;
/// The time that the graph covers by default, in seconds.
const SPAN: i64 = 3600;
/// Minimum and maximum width of the graph.
const GRAPH: std::ops::RangeInclusive<usize> = 20..=60;
/// Widths of the columns with numbers, each with the blanks after it.
const NUMBERS: usize = 3 * 12;
/// The same for names. Longer ones are shortened.
const NAMES: usize = 24;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A line of the table. The numbers have the unit of [`values`].
struct HistoryRow {
    name: String,
    minimum: f64,
    average: f64,
    maximum: f64,
    graph: String,
}

/// Prints the table.
pub(super) async fn show(client: &Client, view: &View, metric: Metric) -> Result<()> {
    let width = output::terminal_width().unwrap_or(DEFAULT_WIDTH);
    let columns = width.saturating_sub(NAMES + NUMBERS).clamp(*GRAPH.start(), *GRAPH.end());
    let series = if view.group() == Group::Container {
        ensure!(
            view.since.is_none(),
            "per-container metrics cover only the last hour: omit --since, or use --by service"
        );
        let containers = client.system().usage(UsageQuery { history: true }).await?;
        of_containers(&containers, metric, jiff::Timestamp::now().as_second())
    } else {
        let range = view.since.map_or(SPAN as u32, |since| since.as_secs().try_into().unwrap_or(u32::MAX));
        let query = HistoryQuery { range, points: MAX_POINTS, ..HistoryQuery::default() };
        let history = client.system().history(&query).await?;
        history.missing.iter().for_each(|why| output::warning(&format!("the metrics are not complete: {why}")));
        of_history(history, view.group(), metric)
    };
    table(&rows(series, view, metric, columns), view, metric).print_as(view.format.as_deref())
}

fn table<'a>(rows: &'a [HistoryRow], view: &View, metric: Metric) -> Table<'a, HistoryRow> {
    let what = match metric {
        Metric::Cpu => "CPU",
        Metric::Memory => "MEMORY",
        Metric::Network => "NETWORK/S",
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
    table.column("Graph", what, |row| &row.graph).essential();
    table
}

fn of_history(history: History, group: Group, metric: Metric) -> Vec<(String, Series)> {
    let choose = |cpu, memory, mut received: Series, sent| match metric {
        Metric::Cpu => cpu,
        Metric::Memory => memory,
        Metric::Network => {
            received.add(&sent);
            received
        }
    };
    if group == Group::Node {
        history
            .nodes
            .into_iter()
            .map(|node| (node.name, choose(node.cpu, node.memory, node.received, node.sent)))
            .collect()
    } else {
        let of_service = |service: ServiceHistory| {
            // The time before a service was created is not part of its minimum and its average.
            let metrics =
                choose(service.cpu, service.memory, service.received, service.sent).0.into_iter().zip(service.tasks.0);
            // Less than one task on average: it ran for that share of the period.
            let while_running = |(value, tasks): (Option<f32>, Option<f32>)| {
                Some(value? / tasks.filter(|tasks| *tasks > 0.0)?.min(1.0))
            };
            (service.name, Series(metrics.map(while_running).collect()))
        };
        history.services.into_iter().map(of_service).collect()
    }
}

/// Each point has the average of its time. `now`: Unix seconds.
fn of_containers(containers: &[ContainerUsage], metric: Metric, now: i64) -> Vec<(String, Series)> {
    let columns = MAX_POINTS as usize;
    let of_container = |container: &ContainerUsage| {
        let mut sums: Vec<(f64, u32)> = vec![(0.0, 0); columns];
        for (at, value) in values(container.history.as_deref().unwrap_or_default(), metric) {
            let age = now.saturating_sub(at).clamp(0, SPAN - 1);
            let column = usize::try_from((SPAN - 1 - age) * columns as i64 / SPAN).unwrap_or(0);
            sums[column] = (sums[column].0 + value, sums[column].1 + 1);
        }
        let averages = sums.into_iter().map(|(sum, count)| (count > 0).then(|| (sum / f64::from(count)) as f32));
        let name =
            container.node.as_ref().map_or(container.name.clone(), |node| format!("{} on {node}", container.name));
        (name, Series(averages.collect()))
    };
    containers.iter().map(of_container).collect()
}

fn rows(series: Vec<(String, Series)>, view: &View, metric: Metric, columns: usize) -> Vec<HistoryRow> {
    let mut rows: Vec<_> = series.into_iter().map(|(name, series)| row(name, &series, metric, columns)).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    if view.sort != Order::Name {
        rows.sort_by(|a, b| b.average.total_cmp(&a.average));
    }
    rows
}

/// The numbers come from all points, so they do not depend on the width of the terminal.
fn row(name: String, series: &Series, metric: Metric, columns: usize) -> HistoryRow {
    let known = || series.values().map(f64::from);
    let (minimum, maximum) = (known().reduce(f64::min).unwrap_or(0.0), known().fold(0.0, f64::max));
    let average = known().fold(0.0, |sum, value| sum + value) / known().count().max(1) as f64;
    let (points, columns) = (&series.0, columns.min(series.0.len()));
    let peaks = (0..columns).map(|column| {
        points[column * points.len() / columns..(column + 1) * points.len() / columns]
            .iter()
            .flatten()
            .copied()
            .reduce(f32::max)
    });
    let graph = peaks.map(|peak| peak.map_or(' ', |value| bar(value.into(), maximum, metric))).collect();
    HistoryRow { name, minimum, average, maximum, graph }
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
        let rate = if metric == Metric::Cpu {
            grown(|reading| reading.cpu_ns) / 1e7
        } else {
            grown(|reading| reading.received) + grown(|reading| reading.sent)
        };
        (seconds > 0.0).then(|| (after.at.into(), rate))
    });
    rates.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A container that has run for some half minutes, and used more and more.
    fn container(name: &str, service: &str, node: &str, count: u32, step: u64) -> ContainerUsage {
        let readings = (0..count).map(|index| {
            let (at, index) = (3600 - (count - 1 - index) * 30, u64::from(index));
            let cpu_ns = step * index * (index + 1) / 2 * 30_000_000;
            Reading { at, cpu_ns, memory: (index + 1) * step * 1_000_000, received: index * 30_000 * step, sent: 0 }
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
        for (metric, columns) in [(Metric::Cpu, 20), (Metric::Memory, 20), (Metric::Network, 60)] {
            let view = View { by: Some(Group::Container), ..View::default() };
            let rows = rows(of_containers(&entries, metric, 3600), &view, metric, columns);
            text.push_str(&format!("{}\n", table(&rows, &view, metric).render(None)));
        }
        insta::assert_snapshot!(text);
    }
}
