//! Containers, under the names of cAdvisor.

use skep_proto::STACK_LABEL;
use skep_proto::time::UnixTime;

use super::families::Families;
use crate::reading::{ContainerReading, SERVICE_LABEL};

/// The labels of containers that become labels of their metrics. Others may contain secrets, or change often.
const LABELS: [(&str, &str); 6] = [
    ("container_label_com_docker_stack_namespace", STACK_LABEL),
    ("container_label_com_docker_swarm_node_id", "com.docker.swarm.node.id"),
    ("container_label_com_docker_swarm_service_id", "com.docker.swarm.service.id"),
    ("container_label_com_docker_swarm_service_name", SERVICE_LABEL),
    ("container_label_com_docker_swarm_task_id", "com.docker.swarm.task.id"),
    ("container_label_com_docker_swarm_task_name", "com.docker.swarm.task.name"),
];

pub(super) fn add(families: &mut Families, containers: &[ContainerReading], now: UnixTime) {
    for container in containers {
        let Some(spec) = &container.record.spec else { continue };
        // Dashboards select containers with `id=~"/docker/.*"`.
        let id = format!("/docker/{}", container.record.id);
        let own = LABELS.into_iter().filter_map(|(name, label)| Some((name, spec.labels.get(label)?.as_str())));
        let labels: Vec<_> =
            own.chain([("id", &*id), ("image", &spec.image), ("name", &container.record.name)]).collect();
        cgroup(families, &labels, container, now);
        devices(families, &labels, container);
    }
}

#[rustfmt::skip]
fn cgroup(families: &mut Families, labels: &[(&'static str, &str)], container: &ContainerReading, now: UnixTime) {
    let (used, seconds) = (&container.used, |ns: u64| ns as f64 / 1e9);
    for (name, help, value) in [
        ("container_cpu_user_seconds", "CPU time in user mode", seconds(used.user_cpu_ns)),
        ("container_cpu_system_seconds", "CPU time in the kernel", seconds(used.kernel_cpu_ns)),
        ("container_cpu_cfs_periods", "Periods of the CPU limit in which the container ran", used.periods as f64),
        ("container_cpu_cfs_throttled_periods", "Periods in which it reached its CPU limit", used.throttled_periods as f64),
        ("container_cpu_cfs_throttled_seconds", "Time that it waited because of its CPU limit", seconds(used.throttled_ns)),
        ("container_oom_events", "Processes that were killed because memory ran out", used.oom_kills as f64),
    ] {
        families.counter(name, help).add(labels, value);
    }
    families.counter("container_cpu_usage_seconds", "CPU time").add(&[labels, &[("cpu", "total")]].concat(), seconds(used.cpu_ns));
    for (name, help, value) in [
        ("container_last_seen", "Unix time of this reading", now.as_secs() as f64),
        ("container_start_time_seconds", "Unix time of the start", UnixTime::from_ns(container.started_ns).as_secs() as f64),
        ("container_memory_usage_bytes", "Memory with the whole page cache", used.charged_bytes as f64),
        ("container_memory_working_set_bytes", "Memory without the inactive page cache", used.memory_bytes as f64),
        ("container_memory_cache", "Bytes of the page cache", used.cache_bytes as f64),
        ("container_memory_rss", "Bytes of anonymous memory", used.anonymous_bytes as f64),
        ("container_spec_memory_limit_bytes", "The memory limit, or 0", used.memory_limit.unwrap_or(0) as f64),
        ("container_threads", "Processes and threads", used.pids as f64),
        ("container_threads_max", "The limit of processes and threads, or 0", used.pids_limit.unwrap_or(0) as f64),
    ] {
        families.gauge(name, help).add(labels, value);
    }
    if let Some((quota, period)) = used.cpu_limit {
        families.gauge("container_spec_cpu_quota", "Microseconds of CPU time for each period").add(labels, quota as f64);
        families.gauge("container_spec_cpu_period", "The period of the CPU limit in microseconds").add(labels, period as f64);
    }
}

fn devices(families: &mut Families, labels: &[(&'static str, &str)], container: &ContainerReading) {
    for (interface, link) in &container.links {
        for (name, help, value) in [
            ("container_network_receive_bytes", "Received bytes", link.recv_bytes),
            ("container_network_receive_packets", "Received packets", link.recv_packets),
            ("container_network_receive_errors", "Errors while receiving", link.recv_errs),
            ("container_network_receive_packets_dropped", "Received packets that were dropped", link.recv_drop),
            ("container_network_transmit_bytes", "Sent bytes", link.sent_bytes),
            ("container_network_transmit_packets", "Sent packets", link.sent_packets),
            ("container_network_transmit_errors", "Errors while sending", link.sent_errs),
            ("container_network_transmit_packets_dropped", "Packets that were dropped before sending", link.sent_drop),
        ] {
            families.counter(name, help).add(&[labels, &[("interface", interface)]].concat(), value as f64);
        }
    }
    let named = container.used.devices.iter().map(|device| (format!("{}:{}", device.major, device.minor), *device));
    // Panels would show "no data" instead of zero for a container that has used no device yet.
    for (device, used) in named.chain([(String::new(), Default::default())]) {
        for (name, help, value) in [
            ("container_fs_reads", "Completed reads of block devices", used.reads),
            ("container_fs_writes", "Completed writes to block devices", used.writes),
            ("container_fs_reads_bytes", "Bytes read from block devices", used.read_bytes),
            ("container_fs_writes_bytes", "Bytes written to block devices", used.written_bytes),
        ] {
            families.counter(name, help).add(&[labels, &[("device", &device)]].concat(), value as f64);
        }
    }
}
