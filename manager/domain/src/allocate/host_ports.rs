//! Ports that are published on the node of each task (`mode=host`). If the specification has no published port, each
//! task gets a different one. The scheduler does not place two tasks with the same port on a node.

use skep_proto::id::TaskId;
use skep_proto::v1::{PortConfig, PublishMode, Service};
use skep_state::State;

/// Range of allocated ports: above those that the kernel uses for outgoing connections (`ip_local_port_range`).
const ALLOCATED: std::ops::RangeInclusive<u32> = 61_000..=65_535;

/// The host ports in the specification of a service.
pub fn in_spec(service: &Service) -> impl Iterator<Item = &PortConfig> {
    service.spec().endpoint().ports.iter().filter(|port| port.mode() == PublishMode::Host)
}

/// The host ports of a new task. Allocated ports depend on the task id: if another process of the node uses the port,
/// the next task gets a different one.
pub fn allocate(state: &State, service: &Service, task_id: &TaskId) -> Vec<PortConfig> {
    let mut ports: Vec<PortConfig> = in_spec(service).cloned().collect();
    for at in 0..ports.len() {
        if ports[at].published_port == 0 {
            let taken = |candidate: &u32| {
                let same = |port: &PortConfig| port.published_port == *candidate;
                let mut others = state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal());
                ports.iter().any(same) || others.any(|task| task.host_ports.iter().any(same))
            };
            let first = ALLOCATED.start() + hash(task_id.as_str()) % (ALLOCATED.end() - ALLOCATED.start() + 1);
            let free = (first..=*ALLOCATED.end()).chain(*ALLOCATED.start()..first).find(|candidate| !taken(candidate));
            // If all ports are in use, the scheduler finds a node on which this one is free.
            ports[at].published_port = free.unwrap_or(first);
        }
    }
    ports
}

/// Whether the ports of a task match the specification, in any order.
pub(crate) fn match_spec<'a>(ports: &[PortConfig], spec: impl Iterator<Item = &'a PortConfig>) -> bool {
    let same = |has: &PortConfig, wanted: &PortConfig| {
        let published_port = if wanted.published_port == 0 { has.published_port } else { wanted.published_port };
        has.target_port == wanted.target_port && *has == PortConfig { published_port, ..wanted.clone() }
    };
    // A port without a number matches any, so it gets what the others leave.
    let mut spec: Vec<&PortConfig> = spec.collect();
    spec.sort_by_key(|port| port.published_port == 0);
    let mut left: Vec<&PortConfig> = ports.iter().collect();
    ports.len() == spec.len()
        && spec.iter().all(|wanted| left.iter().position(|has| same(has, wanted)).map(|at| left.remove(at)).is_some())
}

fn hash(text: &str) -> u32 {
    text.bytes().fold(0, |sum: u32, byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{EndpointSpec, ServiceSpec};

    #[test]
    fn each_task_gets_a_different_port_if_the_specification_has_none() {
        let port = |target_port, published_port, mode: PublishMode| PortConfig {
            target_port,
            published_port,
            mode: mode.into(),
            ..PortConfig::default()
        };
        let ports = vec![
            port(80, 0, PublishMode::Host),
            port(81, 0, PublishMode::Host),
            port(82, 9000, PublishMode::Host),
            port(83, 0, PublishMode::Ingress),
        ];
        let endpoint = Some(EndpointSpec { ports, ..EndpointSpec::default() });
        let service = Service { spec: Some(ServiceSpec { endpoint, ..ServiceSpec::default() }), ..Service::default() };
        let given = allocate(&State::default(), &service, TaskId::new("task"));
        assert_eq!(given.iter().map(|port| port.target_port).collect::<Vec<_>>(), [80, 81, 82]);
        assert!(ALLOCATED.contains(&given[0].published_port) && ALLOCATED.contains(&given[1].published_port));
        assert_ne!(given[0].published_port, given[1].published_port);
        assert_eq!(given[2].published_port, 9000);
        assert!(match_spec(&given, in_spec(&service)));
        assert!(!match_spec(&given[..2], in_spec(&service)));
        let other = PortConfig { published_port: 9001, ..given[2].clone() };
        assert!(!match_spec(&[given[0].clone(), given[1].clone(), other], in_spec(&service)));
        assert_ne!(
            allocate(&State::default(), &service, TaskId::new("other"))[0].published_port,
            given[0].published_port
        );
    }
}
