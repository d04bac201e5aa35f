//! `skep stats` and `skep top` for containers that the user has named.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::future::try_join_all;
use skep_client::Client;
use skep_model::docker::{ContainerCpuStats, ContainerStatsResponse};

use crate::ui::table::{self, Table};
use crate::ui::{human, output};

/// Prints what containers use.
pub(super) async fn resources(client: &Client, containers: &[String], format: Option<&str>) -> Result<()> {
    let readings = try_join_all(containers.iter().map(|container| client.containers().stats(container))).await?;
    // The fields have the names of `docker stats`.
    let mut table = Table::new(&readings);
    table.column("ID", "CONTAINER ID", |stats| stats.id.as_deref().map(human::short_id)).low_priority();
    table.column("Name", "NAME", name).essential().shortens_to(16);
    table.column("CPUPerc", "CPU %", cpu).essential();
    table
        .column("MemUsage", "MEM USAGE / LIMIT", |stats| memory(stats).map(human::binary_size).join(" / "))
        .essential();
    table.column("MemPerc", "MEM %", |stats| percent(memory(stats)));
    table.column("NetIO", "NET I/O", network);
    table.column("BlockIO", "BLOCK I/O", blocks);
    table.column("PIDs", "PIDS", |stats| stats.pids_stats.as_ref().and_then(|pids| pids.current).unwrap_or(0));
    table.print_as(format)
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
        let rows: Vec<Vec<String>> =
            rows.iter().map(|row| row.iter().map(|cell| table::one_line(cell)).collect()).collect();
        // Like `ps`, cut long commands at the edge of a terminal.
        let text = match output::terminal_width().filter(|_| format.is_none()) {
            Some(width) => table::narrow(titles, rows, width),
            None => table::plain(titles, rows),
        };
        return output::text(&text);
    }
    let named = |row: &Vec<String>| serde_json::to_value(titles.iter().zip(row).collect::<BTreeMap<_, _>>());
    output::inspect(&rows.iter().map(named).collect::<Result<Vec<_>, _>>()?, format)
}

fn name(reading: &ContainerStatsResponse) -> Option<&str> {
    reading.name.as_deref().map(|name| name.trim_start_matches('/'))
}

fn cpu(reading: &ContainerStatsResponse) -> String {
    let [now, before] = [&reading.cpu_stats, &reading.precpu_stats].map(|stats| stats.clone().unwrap_or_default());
    let own = |stats: &ContainerCpuStats| number(stats.cpu_usage.as_ref().and_then(|usage| usage.total_usage));
    // The machine's time is the sum of all its CPUs, and 100% is one of them.
    let used = (own(&now) - own(&before)) * f64::from(now.online_cpus.unwrap_or(0));
    percent([used, number(now.system_cpu_usage) - number(before.system_cpu_usage)])
}

/// The used bytes and the limit.
fn memory(reading: &ContainerStatsResponse) -> [f64; 2] {
    reading.memory_stats.as_ref().map_or([0.0; 2], |memory| [memory.usage, memory.limit].map(number))
}

fn network(reading: &ContainerStatsResponse) -> String {
    let links = || reading.networks.iter().flat_map(|links| links.values());
    sizes([
        links().filter_map(|link| link.rx_bytes).fold(0, u64::saturating_add),
        links().filter_map(|link| link.tx_bytes).fold(0, u64::saturating_add),
    ])
}

fn blocks(reading: &ContainerStatsResponse) -> String {
    let entries = || reading.blkio_stats.iter().flat_map(|stats| &stats.io_service_bytes_recursive).flatten();
    let sum = |op| {
        entries()
            .filter(|entry| entry.op.as_deref() == Some(op))
            .filter_map(|entry| entry.value)
            .fold(0, u64::saturating_add)
    };
    sizes(["read", "write"].map(sum))
}

fn number(counter: Option<u64>) -> f64 {
    counter.unwrap_or(0) as f64
}

fn percent([part, whole]: [f64; 2]) -> String {
    format!("{:.2}%", if whole > 0.0 { part / whole * 100.0 } else { 0.0 })
}

fn sizes(bytes: [u64; 2]) -> String {
    bytes.map(|bytes| human::decimal_size(bytes as f64)).join(" / ")
}
