//! `/containers/{id}/stats`: the resource usage of one container.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use procfs::net::DeviceStatus;
use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats};
use serde_json::{Map, Value, json};
use skep_engine::{ContainerInfo, Engine, Phase};
use skep_proto::time::duration_ns;
use skep_proto::v1::LocalContainer;
use tokio_util::sync::CancellationToken;

use crate::ApiError;
use crate::backends::NodeInfo;
use crate::protocol::clock;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::json_stream;

/// Interval between two messages of the statistics stream.
const STATS_PERIOD: Duration = Duration::from_secs(1);

/// Resource usage of one container.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stats {
    /// The counters of its control group.
    pub(crate) used: skep_runtime::Stats,
    /// CPU time of the host so far, nanoseconds, summed over all CPUs.
    system_cpu_ns: u64,
    /// Online CPUs.
    cpus: usize,
    /// Memory limit in bytes; without a limit, the host's memory.
    pub(crate) memory_limit_bytes: u64,
    /// Traffic by interface.
    pub(crate) networks: BTreeMap<String, NetworkUse>,
}

/// Traffic of an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkUse {
    /// Received bytes, packets, errors and drops.
    pub(crate) received: [u64; 4],
    /// Sent bytes, packets, errors and drops.
    pub(crate) sent: [u64; 4],
}

impl Stats {
    /// Reads the current counters; `None` if the container does not run.
    pub(crate) async fn read(
        engine: &Engine,
        node: &dyn NodeInfo,
        container: &ContainerInfo,
    ) -> Result<Option<Self>, ApiError> {
        let Phase::Running { pid, .. } = container.run_state.phase else { return Ok(None) };
        let used = engine.runtime().stats(&container.record.id).await.map_err(ApiError::internal)?;
        let of_machine = u64::try_from(node.facts().await.resources.memory_bytes).unwrap_or_default();
        Ok(Some(Self {
            system_cpu_ns: system_cpu_ns(),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_limit_bytes: used.memory_limit.unwrap_or(of_machine),
            networks: network_use(pid),
            used,
        }))
    }
}

/// Clients show a stopped container with zeros.
pub(crate) async fn stats(
    State(engine): State<Engine>,
    State(node): State<Arc<dyn NodeInfo>>,
    State(ending): State<CancellationToken>,
    Path(name): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let container = engine.containers().inspect(&name)?.record;
    // Streaming is the default.
    let stream = params.get("stream").is_none() || params.flag("stream");
    let first = reading(&engine, &*node, &container, None).await?;
    if !stream {
        let line = if params.flag("one-shot") {
            first.1
        } else {
            tokio::time::sleep(STATS_PERIOD).await;
            reading(&engine, &*node, &container, Some(first.0)).await?.1
        };
        return Ok(Json(line).into_response());
    }
    let lines = futures::stream::unfold(Some((engine, node, container, first)), |state| async move {
        let (engine, node, container, (before, line)) = state?;
        tokio::time::sleep(STATS_PERIOD).await;
        let next =
            reading(&engine, &*node, &container, Some(before)).await.ok().map(|next| (engine, node, container, next));
        Some((format!("{line}\n"), next))
    });
    Ok(json_stream(lines.take_until(ending.cancelled_owned())))
}

/// Current statistics together with the previous ones: clients compute percentages from the difference.
async fn reading(
    engine: &Engine,
    node: &dyn NodeInfo,
    container: &LocalContainer,
    before: Option<Stats>,
) -> Result<(Stats, Value), ApiError> {
    let now = Stats::read(engine, node, &engine.containers().inspect(&container.id)?).await?.unwrap_or_default();
    let cpu = |stats: &Stats| {
        let used = &stats.used;
        let mut usage = json!({
            "total_usage": used.cpu_ns, "usage_in_kernelmode": used.kernel_cpu_ns, "usage_in_usermode": used.user_cpu_ns,
        });
        if !used.per_cpu_ns.is_empty() {
            usage["percpu_usage"] = json!(used.per_cpu_ns);
        }
        json!({
            "cpu_usage": usage,
            "system_cpu_usage": stats.system_cpu_ns, "online_cpus": stats.cpus,
            "throttling_data": {
                "periods": used.periods, "throttled_periods": used.throttled_periods, "throttled_time": used.throttled_ns,
            },
        })
    };
    let networks = now.networks.iter().map(|(link, used)| {
        let ([rx, rx_packets, rx_errors, rx_dropped], [tx, tx_packets, tx_errors, tx_dropped]) =
            (used.received, used.sent);
        let used = json!({
            "rx_bytes": rx, "rx_packets": rx_packets, "rx_errors": rx_errors, "rx_dropped": rx_dropped,
            "tx_bytes": tx, "tx_packets": tx_packets, "tx_errors": tx_errors, "tx_dropped": tx_dropped,
        });
        (link.clone(), used)
    });
    let networks: Map<String, Value> = networks.collect();
    let devices = now.used.devices.iter().flat_map(|device| {
        let entry = |operation: &str, bytes: u64| {
            json!({ "major": device.major, "minor": device.minor, "op": operation, "value": bytes })
        };
        [entry("read", device.read_bytes), entry("write", device.written_bytes)]
    });
    let devices: Vec<Value> = devices.collect();
    let line = json!({
        "id": container.id, "name": format!("/{}", container.name), "read": clock::rfc3339(clock::now_ns()),
        "preread": clock::rfc3339(before.as_ref().map_or(0, |_| clock::now_ns() - duration_ns(STATS_PERIOD))),
        "pids_stats": { "current": now.used.pids }, "num_procs": 0,
        "cpu_stats": cpu(&now), "precpu_stats": cpu(&before.unwrap_or_default()),
        "memory_stats": { "usage": now.used.memory_bytes, "limit": now.memory_limit_bytes, "stats": {} },
        "blkio_stats": { "io_service_bytes_recursive": devices }, "networks": networks, "storage_stats": {},
    });
    Ok((now, line))
}

/// The traffic counters of a process's network namespace, without loopback.
fn network_use(pid: i32) -> BTreeMap<String, NetworkUse> {
    let links = Process::new(pid).and_then(|process| process.dev_status()).unwrap_or_default();
    let counters = |link: DeviceStatus| NetworkUse {
        received: [link.recv_bytes, link.recv_packets, link.recv_errs, link.recv_drop],
        sent: [link.sent_bytes, link.sent_packets, link.sent_errs, link.sent_drop],
    };
    links.into_iter().filter(|(name, _)| name != "lo").map(|(name, link)| (name, counters(link))).collect()
}

/// CPU time of the whole machine so far: what `docker stats` divides by.
fn system_cpu_ns() -> u64 {
    // USER_HZ is 100 on every architecture that Linux runs containers on.
    const NS_PER_TICK: u64 = 10_000_000;
    let Ok(KernelStats { total: cpu, .. }) = KernelStats::current() else { return 0 };
    let others: u64 = [cpu.iowait, cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
    (cpu.user + cpu.nice + cpu.system + cpu.idle + others).saturating_mul(NS_PER_TICK)
}
