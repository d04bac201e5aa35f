//! Reads the counters of containers and of the machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use procfs::net::DeviceStatus;
use procfs::process::Process;
use procfs::{CpuTime, Current as _, CurrentSI as _, KernelStats, Meminfo};
use rustix::fs::StatVfs;
use skep_engine::{Engine, Phase};
use skep_proto::v1::LocalContainer;

/// The label of a task's container with the name of its service.
pub(crate) const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// The counters of a running container.
#[derive(Debug, Clone, Default)]
pub struct ContainerReading {
    /// Its specification.
    pub record: Arc<LocalContainer>,
    /// When its process started, in Unix nanoseconds. The counters begin again with each start.
    pub started_ns: i64,
    /// The counters of its cgroup.
    pub used: skep_runtime::Stats,
    /// Its links by name, without loopback.
    pub(crate) links: BTreeMap<String, DeviceStatus>,
    /// Only a task has a service: users may give their containers any label.
    pub(crate) service: Option<String>,
}

impl ContainerReading {
    /// The bytes that it has received and sent.
    pub fn traffic(&self) -> [u64; 2] {
        let add = |[received, sent]: [u64; 2], link: &DeviceStatus| {
            [received.saturating_add(link.recv_bytes), sent.saturating_add(link.sent_bytes)]
        };
        self.links.values().fold([0, 0], add)
    }
}

/// The running containers. One that ends meanwhile is left out.
pub(crate) async fn containers(engine: &Engine) -> Vec<ContainerReading> {
    let mut readings = Vec::new();
    for container in engine.containers().list() {
        if let Phase::Running { pid, started_ns } = container.run_state.phase
            && let Ok(used) = engine.runtime().stats(&container.record.id).await
        {
            let links = Process::new(pid).and_then(|process| process.dev_status()).unwrap_or_default();
            let links = links.into_iter().filter(|(name, _)| name != "lo").collect();
            let spec = container.record.spec.as_ref().filter(|_| container.owner.is_task());
            let service = spec.and_then(|spec| spec.labels.get(SERVICE_LABEL).cloned());
            readings.push(ContainerReading { record: container.record, started_ns, used, links, service });
        }
    }
    readings
}

/// What the history keeps of the machine. What can't be read is zero.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MachineReading {
    pub(crate) cpus: usize,
    /// Ticks of all CPUs since the boot: those with work, and all.
    pub(crate) ticks: [u64; 2],
    /// Used and all bytes.
    pub(crate) memory: [u64; 2],
    pub(crate) disk: [u64; 2],
}

impl MachineReading {
    /// Blocks while the file system of `data_dir` hangs.
    pub(crate) fn read(data_dir: &Path) -> Self {
        let (cpus, ticks) =
            KernelStats::current().map(|stats| (stats.cpu_time.len(), ticks(&stats.total))).unwrap_or_default();
        let memory = |info: Meminfo| {
            [info.mem_total.saturating_sub(info.mem_available.unwrap_or(info.mem_free)), info.mem_total]
        };
        // As `df` counts: the blocks that are reserved for root are left out.
        let disk = |stats: StatVfs| {
            let used = stats.f_blocks.saturating_sub(stats.f_bfree);
            [used, used.saturating_add(stats.f_bavail)].map(|blocks| blocks.saturating_mul(stats.f_frsize))
        };
        Self {
            cpus,
            ticks,
            memory: Meminfo::current().map(memory).unwrap_or_default(),
            disk: rustix::fs::statvfs(data_dir).map(disk).unwrap_or_default(),
        }
    }
}

fn ticks(cpu: &CpuTime) -> [u64; 2] {
    let busy = cpu.user + cpu.nice + cpu.system + [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum::<u64>();
    [busy, busy + cpu.idle + cpu.iowait.unwrap_or(0)]
}
