//! Random histories of a cluster, and their invariants.

use std::collections::BTreeMap;

use proptest::prelude::*;
use skep_proto::v1::*;

use super::{World, attach, container, published, spec};

pub const NODES: usize = 4;

/// One thing that happens to a cluster.
#[derive(Debug, Clone)]
pub enum Op {
    Create { service: u8, replicas: u8, global: bool, network: bool, port: bool, start_first: bool, volume: bool },
    Scale { service: u8, replicas: u8 },
    Update { service: u8, image: u8, parallelism: u8, action: u8 },
    Remove { service: u8 },
    Availability { node: u8, availability: u8 },
    Partition { node: u8, answer: i32 },
    Heal { node: u8 },
    Slow { node: u8, slow: bool },
    Fail { pick: u16 },
    Turn { ms: u16, steps: u8 },
}

pub fn op() -> impl Strategy<Value = Op> {
    let service = 0..4_u8;
    prop_oneof![
        3 => (service.clone(), 0..6_u8, any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
            |(service, replicas, global, network, port, start_first, volume)|
            Op::Create { service, replicas, global: global && replicas > 3, network, port, start_first, volume }),
        2 => (service.clone(), 0..8_u8).prop_map(|(service, replicas)| Op::Scale { service, replicas }),
        2 => (service.clone(), 0..4_u8, 0..3_u8, 0..3_u8).prop_map(
            |(service, image, parallelism, action)| Op::Update { service, image, parallelism, action }),
        1 => service.prop_map(|service| Op::Remove { service }),
        1 => (0..4_u8, 0..3_u8).prop_map(|(node, availability)| Op::Availability { node, availability }),
        1 => (0..4_u8, 0..4_i32).prop_map(|(node, answer)| Op::Partition { node, answer }),
        2 => (0..4_u8).prop_map(|node| Op::Heal { node }),
        1 => (0..4_u8, any::<bool>()).prop_map(|(node, slow)| Op::Slow { node, slow }),
        2 => any::<u16>().prop_map(|pick| Op::Fail { pick }),
        10 => (1..3000_u16, 1..6_u8).prop_map(|(ms, steps)| Op::Turn { ms, steps }),
    ]
}

pub fn run(world: &mut World, op: Op) {
    match op {
        Op::Create { service, replicas, global, network, port, start_first, volume } => {
            let id = format!("service{service}-{}", world.index);
            let mut wanted = spec(&format!("s{service}"), u64::from(replicas));
            if global {
                wanted.mode = Some(service_spec::Mode::Global(Global {}));
            }
            if network {
                attach(&mut wanted, "net-id");
            }
            if volume {
                // Services that share a name may have to wait until a user chooses a copy.
                container(&mut wanted).mounts.push(super::volume(&format!("data{service}")));
            }
            if port {
                wanted.endpoint = published(0, PublishMode::Ingress);
            }
            let order = if start_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
            wanted.update = Some(UpdateConfig { parallelism: 1, order: order.into(), ..UpdateConfig::default() });
            // A name in use is fine.
            let _ = world.create(&id, wanted);
        }
        Op::Scale { service, replicas } => with(world, service, |s| {
            if let Some(service_spec::Mode::Replicated(r)) = &mut s.mode {
                r.replicas = u64::from(replicas);
            }
        }),
        Op::Update { service, image, parallelism, action } => with(world, service, |s| {
            container(s).image = format!("image:{image}");
            let update = s.update.as_mut().unwrap();
            update.parallelism = u64::from(parallelism);
            update.failure_action = i32::from(action);
        }),
        Op::Remove { service } => {
            if let Ok(found) = world.state.find_service(&format!("s{service}")) {
                world.remove(&found.id);
            }
        }
        Op::Availability { node, availability } => {
            world.node(&format!("node{node}"), |s| s.availability = i32::from(availability));
        }
        Op::Partition { node, answer } => {
            let worker = world.worker(&format!("node{node}"));
            (worker.connected, worker.answer) = (false, PortAnswer::try_from(answer).unwrap());
        }
        Op::Heal { node } => world.worker(&format!("node{node}")).connected = true,
        Op::Slow { node, slow } => world.worker(&format!("node{node}")).slow = slow,
        Op::Fail { pick } => {
            let running: Vec<_> =
                world.state.tasks().filter(|t| t.observed() == TaskState::Running).map(|t| t.id.clone()).collect();
            if let Some(at) = usize::from(pick).checked_rem(running.len()) {
                world.fail(&running[at].clone());
            }
        }
        Op::Turn { ms, steps } => world.turn(i64::from(ms), usize::from(steps)),
    }
    check(world);
}

fn with(world: &mut World, service: u8, change: impl FnOnce(&mut ServiceSpec)) {
    if let Ok(found) = world.state.find_service(&format!("s{service}")) {
        world.update(&found.id, change);
    }
}

/// Checks that no slot runs twice and that no address has two owners.
pub fn check(world: &World) {
    world.check_addresses();
    let mut serving: BTreeMap<(String, u64, String), u32> = BTreeMap::new();
    for task in world.state.tasks().filter(|t| t.is_ready()) {
        let service = world.state.service(task.service_id()).unwrap();
        let update = service.spec().update.unwrap_or_default();
        let node = if task.slot == 0 { task.node_id.clone() } else { String::new() };
        let count = serving.entry((task.service_id.clone(), task.slot, node)).or_default();
        *count += 1;
        assert!(
            *count <= 1 || update.order() == UpdateOrder::StartFirst,
            "slot {} of {} is served twice",
            task.slot,
            task.service_id
        );
        assert!(*count <= 2);
    }
}
