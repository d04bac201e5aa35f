//! The mesh, the DNS resolver and the router of a node.

use skep_netdrv::SandboxState;
use skep_resolver::QueryCounts;
use skep_router::LATENCY_BOUNDS;

use super::NodeMetrics;
use super::families::Families;

pub(super) fn add(families: &mut Families, NodeMetrics { network, queries, traffic, .. }: &NodeMetrics) {
    for (name, help, value) in [
        ("skep_mesh_generation", "The log index that the kernel's network has", network.applied as f64),
        ("skep_mesh_failing", "1 while the kernel's network can't be configured", network.last_error.is_some().into()),
        ("skep_mesh_narrow_paths", "Nodes to which the path has a smaller MTU", network.narrow_paths.len() as f64),
    ] {
        families.gauge(name, help).add(&[], value);
    }
    families
        .counter("skep_mesh_repairs", "Steps that undid changes of other programs")
        .add(&[], network.repaired as f64);
    let sandboxes = families.gauge("skep_mesh_sandboxes", "Network namespaces of containers by state");
    for sandbox in network.sandboxes.values() {
        let state = match sandbox {
            SandboxState::Pending => "pending",
            SandboxState::Ready { .. } => "ready",
            SandboxState::Failed { .. } => "failed",
        };
        sandboxes.add(&[("state", state)], 1.0);
    }
    if let Some(QueryCounts { local, forwarded, failed }) = *queries {
        let family = families.counter("skep_dns_queries", "DNS queries of containers by result");
        for (result, count) in [("local", local), ("forwarded", forwarded), ("failed", failed)] {
            family.add(&[("result", result)], count as f64);
        }
    }
    for (service, traffic) in traffic {
        let requests = families.counter("skep_router_requests", "Requests by service and class of the status");
        for (code, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(traffic.statuses) {
            requests.add(&[("code", code), ("service", service)], count as f64);
        }
        let bounds = LATENCY_BOUNDS.iter().map(|bound| bound.as_secs_f64()).chain([f64::INFINITY]);
        let (sum, buckets) = (traffic.waited_us as f64 / 1e6, bounds.zip(traffic.latencies).collect());
        let durations = families.histogram("skep_router_request_duration_seconds", "Time from a request to its status");
        durations.set_buckets(&[("service", service)], sum, buckets);
    }
}
