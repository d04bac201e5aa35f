//! The addresses at which a task must accept connections before it counts as ready. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use skep_engine::HttpEndpoint;
use skep_proto::network::shown;
use skep_proto::v1::{PortConfig, Protocol, PublishMode, Task};

use crate::assignments::Assignments;

/// The addresses of the task's published TCP ports, in its own network namespace. Empty: the task has none, so it is
/// ready when it runs. `bound_ports`: those of its assignment.
pub(crate) fn targets(assignments: &Assignments, task: &Task, bound_ports: &[PortConfig]) -> Vec<SocketAddr> {
    let service: Vec<_> =
        assignments.service(task.service_id()).into_iter().flat_map(|service| service.all_ports()).collect();
    let service = &service;
    let meshed = ingress_address(assignments, task).into_iter().flat_map(|address| {
        service.iter().copied().filter(|port| port.mode() == PublishMode::Ingress).map(move |port| (address, port))
    });
    // For host-mode ports, only the network driver knows the container's address. A server with published ports listens
    // on all addresses, so localhost is checked.
    let own = task.host_ports.iter().chain(bound_ports).map(|port| (IpAddr::V4(Ipv4Addr::LOCALHOST), port));
    meshed.chain(own).filter_map(|(address, port)| Some(SocketAddr::new(address, tcp_target(port)?))).collect()
}

fn tcp_target(port: &PortConfig) -> Option<u16> {
    (port.protocol() == Protocol::Tcp).then(|| u16::try_from(port.target_port).ok())?
}

/// The address to which routers connect. Port 0: the one that the image exposes.
pub(crate) fn routed_at(assignments: &Assignments, task: &Task) -> Option<HttpEndpoint> {
    // After a restart of the daemon, the image may be gone.
    let port = task.http_port.map(|port| if port == 0 { task.status().http_port } else { port })?;
    let address = SocketAddr::new(ingress_address(assignments, task)?, port.try_into().ok()?);
    Some(HttpEndpoint::new(address, task.http_listeners.as_deref()))
}

fn ingress_address(assignments: &Assignments, task: &Task) -> Option<IpAddr> {
    task.networks.iter().find_map(|attached| {
        let network = assignments.network(attached.network_id()).filter(|network| network.ingress)?;
        Some(shown(network.ipv6.as_ref(), &network.subnet, &attached.address).first()?.addr())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_proto::v1::assignment::Kind;
    use skep_proto::v1::{Assignment, AssignmentChange, NetworkAssignment, ServiceAssignment, TaskNetwork};

    use super::*;

    #[test]
    fn ready_addresses_of_published_tcp_ports() {
        let port = |target_port, protocol: Protocol, mode: PublishMode| PortConfig {
            target_port,
            protocol: protocol.into(),
            mode: mode.into(),
            ..PortConfig::default()
        };
        let (ingress, host) = (PublishMode::Ingress, PublishMode::Host);
        let kinds = vec![
            Kind::Network(NetworkAssignment {
                id: "mesh".into(),
                subnet: "10.0.0.0/24".into(),
                ingress: true,
                ..Default::default()
            }),
            Kind::Network(NetworkAssignment { id: "other".into(), ..Default::default() }),
            Kind::Service(ServiceAssignment {
                id: "web".into(),
                ports: vec![port(80, Protocol::Tcp, ingress), port(53, Protocol::Udp, ingress)],
                ..Default::default()
            }),
        ];
        let put = kinds.into_iter().map(|kind| Assignment { kind: Some(kind) }).collect();
        let change = AssignmentChange { generation: 1, put, ..AssignmentChange::default() };
        let assignments = Assignments::default().take(change).unwrap();
        let on = |network: &str, address: &str| TaskNetwork {
            network_id: network.into(),
            address: address.into(),
            ..TaskNetwork::default()
        };
        let task = |service: &str, networks: Vec<TaskNetwork>, host_ports: Vec<PortConfig>| Task {
            service_id: service.into(),
            networks,
            host_ports,
            ..Task::default()
        };
        let both = vec![on("other", "10.0.1.5"), on("mesh", "10.0.0.5")];
        for (task, expected) in [
            (task("web", both, vec![]), vec!["10.0.0.5:80"]),
            (task("web", vec![], vec![port(22, Protocol::Tcp, host)]), vec!["127.0.0.1:22"]),
            (task("quiet", vec![on("mesh", "10.0.0.6")], vec![port(53, Protocol::Udp, host)]), vec![]),
        ] {
            let found: Vec<String> = targets(&assignments, &task, &[]).iter().map(ToString::to_string).collect();
            assert_eq!(found, expected);
        }
    }
}
