//! `skep stats` and `skep top` for containers that the user has named.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::future::try_join_all;
use serde::Serialize;
use skep_client::Client;
use skep_model::docker::{ContainerCpuStats, ContainerNetworkStats, ContainerStatsResponse};

use crate::ui::table::{self, Column, Priority, Table};
use crate::ui::{human, output};

const COLUMNS: [Column; 8] = [
    Column::new("ID", "CONTAINER ID").priority(Priority::Low),
    Column::new("Name", "NAME").priority(Priority::Essential).shortens_to(16),
    Column::new("CPUPerc", "CPU %").priority(Priority::Essential),
    Column::new("MemUsage", "MEM USAGE / LIMIT").priority(Priority::Essential),
    Column::new("MemPerc", "MEM %"),
    Column::new("NetIO", "NET I/O"),
    Column::new("BlockIO", "BLOCK I/O"),
    Column::new("PIDs", "PIDS"),
];

/// The fields have the names of `docker stats`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StatsRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    #[serde(rename = "CPUPerc")]
    cpu_perc: String,
    mem_usage: String,
    mem_perc: String,
    #[serde(rename = "NetIO")]
    net_io: String,
    #[serde(rename = "BlockIO")]
    block_io: String,
    #[serde(rename = "PIDs")]
    pids: String,
}

/// Prints what containers use.
pub(super) async fn resources(client: &Client, containers: &[String], format: Option<&str>) -> Result<()> {
    let readings = try_join_all(containers.iter().map(|container| client.containers().stats(container))).await?;
    let rows: Vec<StatsRow> = readings.into_iter().map(row).collect();
    Table::new(&COLUMNS, &rows).print_as(format)
}

/// Prints the processes of a container. The options of `ps` choose the columns.
pub(super) async fn processes(
    client: &Client,
    container: &str,
    options: &[String],
    format: Option<&str>,
) -> Result<()> {
    let top = client.containers().top(container, &options.join(" ")).await?;
    let (titles, rows) = (top.titles.unwrap_or_default(), top.processes.unwrap_or_default());
    if matches!(format, None | Some("" | "table")) {
        // Like `ps`, cut long commands at the edge of a terminal.
        let text = match output::terminal_width().filter(|_| format.is_none()) {
            Some(width) => table::narrow(titles, rows, width),
            None => table::plain(titles, rows),
        };
        return output::raw(text.as_bytes());
    }
    let named = |row: &Vec<String>| serde_json::to_value(titles.iter().zip(row).collect::<BTreeMap<_, _>>());
    output::inspect(&rows.iter().map(named).collect::<Result<Vec<_>, _>>()?, format)
}

#[expect(clippy::cast_precision_loss, reason = "a few digits are shown")]
fn row(reading: ContainerStatsResponse) -> StatsRow {
    let number = |counter: Option<u64>| counter.unwrap_or(0) as f64;
    let percent = |part: f64, whole: f64| format!("{:.2}%", if whole > 0.0 { part / whole * 100.0 } else { 0.0 });
    let sizes = |a: u64, b: u64| format!("{} / {}", human::decimal_size(a as f64), human::decimal_size(b as f64));

    let (now, before) = (reading.cpu_stats.unwrap_or_default(), reading.precpu_stats.unwrap_or_default());
    let own = |stats: &ContainerCpuStats| number(stats.cpu_usage.as_ref().and_then(|usage| usage.total_usage));
    // The machine's time is the sum of all its CPUs, and 100% is one of them.
    let used = (own(&now) - own(&before)) * f64::from(now.online_cpus.unwrap_or(0));
    let memory = reading.memory_stats.unwrap_or_default();
    let (memory, limit) = (number(memory.usage), number(memory.limit));
    let links = reading.networks.unwrap_or_default();
    let network = |bytes: fn(&ContainerNetworkStats) -> Option<u64>| links.values().filter_map(bytes).sum();
    let devices = reading.blkio_stats.and_then(|stats| stats.io_service_bytes_recursive).unwrap_or_default();
    let blocks = |operation: &str| {
        devices.iter().filter(|entry| entry.op.as_deref() == Some(operation)).filter_map(|entry| entry.value).sum()
    };
    StatsRow {
        id: human::short_id(&reading.id.unwrap_or_default()).to_owned(),
        name: reading.name.unwrap_or_default().trim_start_matches('/').to_owned(),
        cpu_perc: percent(used, number(now.system_cpu_usage) - number(before.system_cpu_usage)),
        mem_usage: format!("{} / {}", human::binary_size(memory), human::binary_size(limit)),
        mem_perc: percent(memory, limit),
        net_io: sizes(network(|link| link.rx_bytes), network(|link| link.tx_bytes)),
        block_io: sizes(blocks("read"), blocks("write")),
        pids: reading.pids_stats.and_then(|stats| stats.current).unwrap_or(0).to_string(),
    }
}
