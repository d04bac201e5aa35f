//! The machine under the names of node-exporter, and the daemon's process. What can't be read is left out.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use procfs::process::{MountInfo, Process};
use procfs::{
    CpuPressure, Current as _, CurrentSI as _, IoPressure, KernelStats, LoadAverage, Meminfo, MemoryPressure,
};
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
    let _ = [cpus(families), memory(families), disks(families), links(families), process(families)];
    let _ = [pressure(families), file_systems(families, data_dir)];
    tables(families);
    clock(families);
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

fn cpus(families: &mut Families) -> procfs::ProcResult<()> {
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
        ("node_procs_running", "Threads that run or wait for a CPU", kernel.procs_running.unwrap_or(0).into()),
        ("node_procs_blocked", "Threads that wait for I/O", kernel.procs_blocked.unwrap_or(0).into()),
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
    // The library has no list of the fields, and they depend on the kernel.
    for line in fs::read_to_string("/proc/meminfo")?.lines() {
        if let [field, size, "kB"] = line.split_whitespace().collect::<Vec<_>>()[..]
            && let Ok(size) = size.parse::<f64>()
        {
            let field = field.replace('(', "_").replace([')', ':'], "");
            families.gauge(&format!("node_memory_{field}_bytes"), "A field of /proc/meminfo").add(&[], size * 1024.0);
        }
    }
    let counters = procfs::vmstat()?;
    for field in ["oom_kill", "pgfault", "pgmajfault", "pgpgin", "pgpgout", "pswpin", "pswpout"] {
        // These are counters, but their usual names lack `_total`.
        if let Some(count) = counters.get(field) {
            families.gauge(&format!("node_vmstat_{field}"), "A counter of /proc/vmstat").add(&[], *count as f64);
        }
    }
    Ok(())
}

fn pressure(families: &mut Families) -> procfs::ProcResult<()> {
    let (cpu, memory, io) = (CpuPressure::current()?, MemoryPressure::current()?, IoPressure::current()?);
    for (name, record) in [
        ("cpu_waiting", cpu.some),
        ("memory_waiting", memory.some),
        ("memory_stalled", memory.full),
        ("io_waiting", io.some),
        ("io_stalled", io.full),
    ] {
        let help = "Time in which some processes (waiting) or all (stalled) lacked the resource";
        families.counter(&format!("node_pressure_{name}_seconds"), help).add(&[], record.total as f64 / 1e6);
    }
    Ok(())
}

/// Tables of the kernel that can become full.
fn tables(families: &mut Families) {
    for (name, help, file, column) in [
        ("node_filefd_allocated", "Open files", "fs/file-nr", 0),
        ("node_filefd_maximum", "The limit of open files", "fs/file-nr", 2),
        ("node_nf_conntrack_entries", "Tracked connections", "net/netfilter/nf_conntrack_count", 0),
        ("node_nf_conntrack_entries_limit", "The limit of tracked connections", "net/netfilter/nf_conntrack_max", 0),
    ] {
        let text = fs::read_to_string(Path::new("/proc/sys").join(file)).unwrap_or_default();
        if let Some(value) = text.split_whitespace().nth(column).and_then(|word| word.parse().ok()) {
            families.gauge(name, help).add(&[], value);
        }
    }
}

fn clock(families: &mut Families) {
    let Some(clock) = skep_net_kernel::clock::synchronization() else { return };
    for (name, help, value) in [
        ("node_timex_sync_status", "1 if the clock follows a time server", clock.is_active.into()),
        ("node_timex_offset_seconds", "The difference that the kernel still has to correct", clock.offset),
        ("node_timex_maxerror_seconds", "The largest possible error of the clock", clock.max_error),
    ] {
        families.gauge(name, help).add(&[], value);
    }
}

fn disks(families: &mut Families) -> procfs::ProcResult<()> {
    // Partitions are not in this directory. Their metrics are part of those of their disks.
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
            ("node_disk_io_time_weighted_seconds", "Time of all requests", disk.weighted_time_in_progress as f64 / 1e3),
        ] {
            families.counter(name, help).add(&[("device", &disk.name)], value);
        }
    }
    Ok(())
}

fn links(families: &mut Families) -> procfs::ProcResult<()> {
    // Each task would add series, and has its own ones.
    let names = skep_netdrv::plan::Config::default();
    let is_of_container = |name: &str| name.starts_with("veth") || names.is_sandbox_link(name);
    for link in procfs::net::dev_status()?.into_values().filter(|link| !is_of_container(&link.name)) {
        for (name, help, value) in [
            ("node_network_receive_bytes", "Received bytes", link.recv_bytes),
            ("node_network_receive_errs", "Errors while receiving", link.recv_errs),
            ("node_network_receive_packets", "Received packets", link.recv_packets),
            ("node_network_receive_drop", "Received packets that were dropped", link.recv_drop),
            ("node_network_transmit_bytes", "Sent bytes", link.sent_bytes),
            ("node_network_transmit_errs", "Errors while sending", link.sent_errs),
            ("node_network_transmit_packets", "Sent packets", link.sent_packets),
            ("node_network_transmit_drop", "Packets that were dropped before sending", link.sent_drop),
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

/// The root, the file system of the data directory, and one mount of each block device and ZFS data set. Those of
/// servers are left out: they may hang.
fn file_systems(families: &mut Families, data_dir: &Path) -> procfs::ProcResult<()> {
    let (mounts, mut devices) = (Process::myself()?.mountinfo()?.0, BTreeSet::new());
    let above = |path: &Path| {
        let containing = mounts.iter().filter(|mount| path.starts_with(&mount.mount_point));
        containing.max_by_key(|mount| mount.mount_point.as_os_str().len())
    };
    let is_local = |mount: &&MountInfo| {
        let is_on_device = mount.mount_source.as_ref().is_some_and(|source| source.starts_with("/dev/"));
        (is_on_device && mount.fs_type != "squashfs") || mount.fs_type == "zfs"
    };
    let wanted = [Path::new("/"), data_dir].into_iter().filter_map(above).chain(mounts.iter().filter(is_local));
    for mount in wanted.filter(|mount| devices.insert(&mount.majmin)) {
        let (device, path) = (mount.mount_source.as_deref().unwrap_or_default(), mount.mount_point.to_string_lossy());
        let labels = [("device", device), ("fstype", &mount.fs_type), ("mountpoint", &path)];
        // After an error, ext4 shows `emergency_ro` instead of `ro` since Linux 6.15.
        let mut options = mount.mount_options.keys().chain(mount.super_options.keys());
        let is_read_only = options.any(|option| option == "ro" || option == "emergency_ro");
        families.gauge("node_filesystem_readonly", "1 if it can't be written").add(&labels, is_read_only.into());
        let counts = rustix::fs::statvfs(&mount.mount_point);
        let errors = families.gauge("node_filesystem_device_error", "1 if its metrics can't be read");
        errors.add(&labels, counts.is_err().into());
        let Ok(counts) = counts else { continue };
        let bytes = |blocks: u64| blocks as f64 * counts.f_frsize as f64;
        for (name, help, value) in [
            ("node_filesystem_size_bytes", "The size of the file system", bytes(counts.f_blocks)),
            ("node_filesystem_free_bytes", "Free bytes", bytes(counts.f_bfree)),
            ("node_filesystem_avail_bytes", "Free bytes for users other than root", bytes(counts.f_bavail)),
            ("node_filesystem_files", "Inodes", counts.f_files as f64),
            ("node_filesystem_files_free", "Free inodes", counts.f_ffree as f64),
        ] {
            families.gauge(name, help).add(&labels, value);
        }
    }
    Ok(())
}
