//! The machine under the names of node-exporter, and the daemon's process. What can't be read is left out.

use std::collections::BTreeSet;
use std::path::Path;

use procfs::process::{MountInfo, Process};
use procfs::{Current as _, CurrentSI as _, KernelStats, LoadAverage, Meminfo};
use skep_proto::time::UnixTime;

use super::families::Families;

/// The kernel counts the data of block devices in this unit, whatever their sectors are.
const SECTOR: f64 = 512.0;

pub(super) fn add(families: &mut Families, data_dir: &Path, now: UnixTime) {
    let uname = rustix::system::uname();
    let texts = [uname.machine(), uname.nodename(), uname.release(), uname.sysname(), uname.version()];
    let texts = texts.map(|text| text.to_string_lossy());
    let names = ["machine", "nodename", "release", "sysname", "version"];
    let labels: Vec<_> = names.into_iter().zip(texts.iter().map(AsRef::as_ref)).collect();
    families.gauge("node_uname_info", "The result of uname").add(&labels, 1.0);
    families.gauge("node_time_seconds", "Unix time").add(&[], now.since(UnixTime::EPOCH).as_secs_f64());
    let _ = [processors(families), memory(families), disks(families), links(families), process(families)];
    let _ = file_systems(families, data_dir);
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

fn processors(families: &mut Families) -> procfs::ProcResult<()> {
    let kernel = KernelStats::current()?;
    for (number, cpu) in kernel.cpu_time.iter().enumerate() {
        let basic = [("user", cpu.user), ("nice", cpu.nice), ("system", cpu.system), ("idle", cpu.idle)];
        let others = [("iowait", cpu.iowait), ("irq", cpu.irq), ("softirq", cpu.softirq), ("steal", cpu.steal)];
        for (mode, ticks) in basic.into_iter().chain(others.map(|(mode, ticks)| (mode, ticks.unwrap_or(0)))) {
            let labels = [("cpu", &*number.to_string()), ("mode", mode)];
            families.counter("node_cpu_seconds", "Time of each CPU in each mode").add(&labels, seconds(ticks));
        }
    }
    families.counter("node_context_switches", "Context switches").add(&[], kernel.ctxt as f64);
    let load = LoadAverage::current()?;
    for (name, help, value) in [
        ("machine_cpu_cores", "The number of CPUs", kernel.cpu_time.len() as f64),
        ("node_boot_time_seconds", "Unix time of the boot", kernel.btime as f64),
        ("node_load1", "Load average of one minute", load.one.into()),
        ("node_load5", "Load average of five minutes", load.five.into()),
        ("node_load15", "Load average of 15 minutes", load.fifteen.into()),
    ] {
        families.gauge(name, help).add(&[], value);
    }
    Ok(())
}

fn memory(families: &mut Families) -> procfs::ProcResult<()> {
    let memory = Meminfo::current()?;
    families.gauge("machine_memory_bytes", "The memory of the machine").add(&[], memory.mem_total as f64);
    for (field, bytes) in [
        ("MemTotal", memory.mem_total),
        ("MemFree", memory.mem_free),
        ("MemAvailable", memory.mem_available.unwrap_or(memory.mem_free)),
        ("Buffers", memory.buffers),
        ("Cached", memory.cached),
        ("Active", memory.active),
        ("Inactive", memory.inactive),
        ("Dirty", memory.dirty),
        ("Slab", memory.slab),
        ("SReclaimable", memory.s_reclaimable.unwrap_or(0)),
        ("SwapTotal", memory.swap_total),
        ("SwapFree", memory.swap_free),
    ] {
        families.gauge(&format!("node_memory_{field}_bytes"), "A field of /proc/meminfo").add(&[], bytes as f64);
    }
    Ok(())
}

fn disks(families: &mut Families) -> procfs::ProcResult<()> {
    // Partitions are not in this directory. Their figures are part of those of their disks.
    let is_disk = |name: &str| {
        !["loop", "ram", "zram"].iter().any(|kind| name.starts_with(kind))
            && Path::new("/sys/block").join(name).exists()
    };
    for disk in procfs::diskstats()?.into_iter().filter(|disk| is_disk(&disk.name)) {
        for (name, help, value) in [
            ("node_disk_reads_completed", "Completed reads", disk.reads as f64),
            ("node_disk_writes_completed", "Completed writes", disk.writes as f64),
            ("node_disk_read_bytes", "Bytes that were read", disk.sectors_read as f64 * SECTOR),
            ("node_disk_written_bytes", "Bytes that were written", disk.sectors_written as f64 * SECTOR),
            ("node_disk_read_time_seconds", "Time of all reads", disk.time_reading as f64 / 1e3),
            ("node_disk_write_time_seconds", "Time of all writes", disk.time_writing as f64 / 1e3),
            ("node_disk_io_time_seconds", "Time with requests in progress", disk.time_in_progress as f64 / 1e3),
        ] {
            families.counter(name, help).add(&[("device", &disk.name)], value);
        }
    }
    Ok(())
}

fn links(families: &mut Families) -> procfs::ProcResult<()> {
    for link in procfs::net::dev_status()?.into_values().filter(|link| !link.name.starts_with("veth")) {
        for (name, help, value) in [
            ("node_network_receive_bytes", "Received bytes", link.recv_bytes),
            ("node_network_receive_errs", "Errors while receiving", link.recv_errs),
            ("node_network_transmit_bytes", "Sent bytes", link.sent_bytes),
            ("node_network_transmit_errs", "Errors while sending", link.sent_errs),
        ] {
            families.counter(name, help).add(&[("device", &link.name)], value as f64);
        }
    }
    Ok(())
}

fn process(families: &mut Families) -> procfs::ProcResult<()> {
    let daemon = Process::myself()?;
    let stat = daemon.stat()?;
    families.counter("process_cpu_seconds", "CPU time of the daemon").add(&[], seconds(stat.utime + stat.stime));
    let started = procfs::boot_time_secs()? as f64 + seconds(stat.starttime);
    for (name, help, value) in [
        ("process_resident_memory_bytes", "Resident memory of the daemon", (stat.rss * procfs::page_size()) as f64),
        ("process_open_fds", "Open files of the daemon", daemon.fd_count()? as f64),
        ("process_start_time_seconds", "Unix time of the daemon's start", started),
    ] {
        families.gauge(name, help).add(&[], value);
    }
    Ok(())
}

/// The root, the file system of the data directory, and one mount of each block device. Those of servers are left out:
/// they may hang.
fn file_systems(families: &mut Families, data_dir: &Path) -> procfs::ProcResult<()> {
    let (mounts, mut devices) = (Process::myself()?.mountinfo()?.0, BTreeSet::new());
    let above = |path: &Path| {
        let containing = mounts.iter().filter(|mount| path.starts_with(&mount.mount_point));
        containing.max_by_key(|mount| mount.mount_point.as_os_str().len())
    };
    let is_local = |mount: &&MountInfo| {
        mount.mount_source.as_ref().is_some_and(|source| source.starts_with("/dev/")) && mount.fs_type != "squashfs"
    };
    let wanted = [Path::new("/"), data_dir].into_iter().filter_map(above).chain(mounts.iter().filter(is_local));
    for mount in wanted.filter(|mount| devices.insert(&mount.majmin)) {
        let Ok(counts) = rustix::fs::statvfs(&mount.mount_point) else { continue };
        let (device, path) = (mount.mount_source.as_deref().unwrap_or_default(), mount.mount_point.to_string_lossy());
        let bytes = |blocks: u64| blocks as f64 * counts.f_frsize as f64;
        for (name, help, value) in [
            ("node_filesystem_size_bytes", "The size of the file system", bytes(counts.f_blocks)),
            ("node_filesystem_free_bytes", "Free bytes", bytes(counts.f_bfree)),
            ("node_filesystem_avail_bytes", "Free bytes for users other than root", bytes(counts.f_bavail)),
            ("node_filesystem_files", "Inodes", counts.f_files as f64),
            ("node_filesystem_files_free", "Free inodes", counts.f_ffree as f64),
        ] {
            families
                .gauge(name, help)
                .add(&[("device", device), ("fstype", &mount.fs_type), ("mountpoint", &path)], value);
        }
    }
    Ok(())
}
