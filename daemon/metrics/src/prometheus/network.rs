//! The mesh, the DNS resolver and the router of a node.

use skep_netdrv::SandboxState;
use skep_resolver::QueryCounts;
use skep_router::{LATENCY_BOUNDS, ServiceTraffic, Traffic};

use super::NodeMetrics;
use super::families::Families;

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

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
    for (service, ServiceTraffic { total, routes }) in traffic {
        add_service(families, service, total);
        for (route, traffic) in routes {
            add_route(families, service, route, traffic);
        }
    }
}

fn add_service(families: &mut Families, service: &str, traffic: &Traffic) {
    let requests = families.counter("skep_router_requests", "Requests by service and class of the status");
    for (code, count) in STATUS_CLASSES.into_iter().zip(traffic.statuses) {
        requests.add(&[("code", code), ("service", service)], count as f64);
    }
    let bounds = LATENCY_BOUNDS.iter().map(|bound| bound.as_secs_f64()).chain([f64::INFINITY]);
    let (sum, buckets) = (traffic.waited_us as f64 / 1e6, bounds.zip(traffic.latencies).collect());
    let durations = families.histogram("skep_router_request_duration_seconds", "Time from a request to its status");
    durations.set_buckets(&[("service", service)], sum, buckets);
}

/// A service has many routes, so each gets few series: no histogram, and no class without a request.
fn add_route(families: &mut Families, service: &str, route: &str, traffic: &Traffic) {
    let requests = families.counter("skep_router_route_requests", "Requests by route and class of the status");
    for (code, count) in STATUS_CLASSES.into_iter().zip(traffic.statuses).filter(|(_, count)| *count > 0) {
        requests.add(&[("code", code), ("route", route), ("service", service)], count as f64);
    }
    families
        .counter("skep_router_route_duration_seconds", "Sum of the times from a request to its status")
        .add(&[("route", route), ("service", service)], traffic.waited_us as f64 / 1e6);
}
