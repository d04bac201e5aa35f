//! Properties: after any sequence of changes, the steps lead to the planned state, in an order that the kernel accepts,
//! and a second round has no steps. Damage is repaired, and objects of other programs are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::common::*;
use proptest::prelude::*;
use skep_common::Mac;
use skep_net_plan::*;

/// Desired values. Each endpoint is absent, draining or ready; networks, ports and callers vary too.
fn desired_values() -> impl Strategy<Value = Desired> {
    (proptest::collection::vec(0..3_u8, 6), any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(states, app, peer, port)| {
            let there = (0_u8..)
                .zip(states)
                .filter(|(_, state)| *state > 0)
                .map(|(number, state)| endpoint(number, state == 2));
            let mut d = desired(there.collect());
            if !app {
                d.networks.remove("app");
            }
            if port && d.networks.contains_key("app") {
                overlay(&mut d, "app").ipv6 = Some(ipv6("fd00:1::/64", "10.0.1.0/24", peer));
            }
            if !peer {
                overlay(&mut d, "ing").peers.clear();
            }
            for sandbox in d.attachments.values_mut().take(1).filter(|_| port) {
                Arc::make_mut(sandbox).host_ports.push(HostPort { protocol: Protocol::Udp, published: 99, target: 9 });
            }
            for id in d.attachments.keys().take(1).filter(|_| port != peer) {
                let port = HostPort { protocol: Protocol::Udp, published: 98, target: 9 };
                d.bound_ports.insert(id.clone(), vec![BoundPort { address: OWN, port }]);
            }
            for id in d.attachments.keys().take(1).filter(|_| peer) {
                let callers = Callers { addresses: [ip(1, 10), ip(1, 11)].into(), only: port };
                d.callers.insert(id.clone(), callers);
            }
            d
        },
    )
}

fn advance(kernel: &mut Kernel, cached: &mut Kernel, wanted: &NodePlan) {
    kernel.retain(|namespace, _| wanted.namespaces.contains_key(namespace));
    cached.retain(|namespace, _| wanted.namespaces.contains_key(namespace));
    // Removing a namespace removes its veth devices and their other ends.
    for (namespace, planned) in &wanted.namespaces {
        for (name, link) in &planned.links {
            if let LinkKind::Veth { peer } = &link.kind
                && !kernel.get(&peer.namespace).is_some_and(|state| state.links.contains_key(&peer.name))
                && kernel.get(namespace).is_some_and(|state| state.links.contains_key(name))
            {
                del_link(kernel, namespace, name);
                cached.get_mut(namespace).unwrap().links.remove(name);
            }
        }
    }
    let steps = steps_from(kernel, cached, wanted);
    // When a veth device is removed, the model has to remove its other end.
    for step in &steps {
        if let Op::DelLink { name } = &step.op
            && !matches!(step.namespace, NamespaceId::Sandbox(_))
        {
            let hash = name.get(name.len().saturating_sub(10)..).unwrap_or_default().to_owned();
            let ids: Vec<_> = kernel.keys().cloned().collect();
            for namespace in ids {
                let NamespaceId::Sandbox(id) = &namespace else { continue };
                if Config::port_link(id).ends_with(&hash) {
                    for end in kernel[&namespace].links.keys().cloned().collect::<Vec<_>>() {
                        if !wanted.namespaces[&namespace].links.contains_key(&end) {
                            del_link(kernel, &namespace, &end);
                        }
                    }
                }
            }
        }
    }
    apply(kernel, &steps);
    for (namespace, planned) in &wanted.namespaces {
        let observed = kernel.entry(namespace.clone()).or_default();
        let expected = ObservedState::of(planned);
        assert_eq!(
            observed.links.keys().collect::<BTreeSet<_>>(),
            expected.links.keys().collect(),
            "links of {namespace}"
        );
        let ports = |observed: &ObservedState| {
            observed.links.iter().map(|(name, link)| (name.clone(), link.port)).collect::<Vec<_>>()
        };
        assert_eq!(ports(observed), ports(&expected), "flags of ports of {namespace}");
        assert_eq!(observed.addresses, expected.addresses, "addresses of {namespace}");
        assert_eq!(observed.neighbours, expected.neighbours, "neighbours of {namespace}");
        assert_eq!(observed.fdb, expected.fdb, "forwarding entries of {namespace}");
        assert_eq!(observed.routes, expected.routes, "routes of {namespace}");
        assert_eq!(observed.tables, expected.tables, "tables of {namespace}");
        assert_eq!(observed.virtual_services, expected.virtual_services, "virtual services of {namespace}");
    }
    assert_eq!(steps_from(kernel, kernel, wanted), [], "a second round has nothing to do");
    *cached = kernel.clone();
}

/// A second service that shares names, ports and addresses with the first one, as can happen during changes.
fn second_service(which: u8) -> Option<Service> {
    let mut service = Service::clone(&desired(vec![endpoint(7, true), endpoint(2, which > 2)]).services["s1"]);
    service.id = "s2".into();
    service.endpoints[0].underlay = if which.is_multiple_of(2) { OWN } else { FAR };
    match which {
        0 => return None,
        1 => service.ports.clear(),
        2 => service.networks.clear(),
        3 => service.ports[0].target = 8080,
        4 => service.networks.get_mut("app").unwrap().vip = None,
        _ => service.name = "other".into(),
    }
    Some(service)
}

/// Desired values with matching facts. They differ more than successive values of a real cluster.
fn inputs() -> impl Strategy<Value = (Desired, Facts)> {
    (desired_values(), 0..6_u8, 0..4_u8, any::<bool>(), any::<bool>()).prop_map(
        |(mut desired, second, odd, thinner, alias)| {
            desired.services.extend(second_service(second).map(|service| (service.id.clone(), Arc::new(service))));
            let mut facts = facts(&desired, &Slots::new());
            for (id, lease) in facts.sandboxes.iter_mut().take(usize::from(odd)) {
                *lease = if id == "t0" { None } else { lease.map(|address| (u32::from(address) + 7).into()) };
            }
            if odd % 2 == 1 {
                add_bridge(&mut desired, odd == 1);
                facts.sandboxes.insert("u0".into(), None);
            }
            if odd == 3 {
                facts.sandboxes.pop_first();
                facts.sandboxes.insert("stranger".into(), None);
            }
            facts.mtu = if thinner { 1400 } else { 1500 };
            facts.bridged = thinner && alias;
            for sandbox in desired.attachments.values_mut().filter(|_| alias) {
                Arc::make_mut(sandbox).networks.values_mut().for_each(|at| at.aliases.push("web".into()));
            }
            (desired, facts)
        },
    )
}

/// Configurations with each kind of balancing.
fn configs() -> impl Strategy<Value = Config> {
    any::<bool>().prop_map(|by_ipvs| Config {
        balancing: if by_ipvs { Balancing::Ipvs } else { Balancing::Nftables },
        ..Config::default()
    })
}

/// Adds missing sandboxes, so that all values have the same ones. Removing the namespace of a sandbox is not part of
/// the steps.
fn with_all_sandboxes(mut d: Desired) -> Desired {
    for n in [0, 2, 4] {
        d.attachments.entry(format!("t{n}")).or_insert_with(|| sandbox(n).into());
    }
    add_bridge(&mut d, true);
    d
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn every_change_converges(values in proptest::collection::vec(desired_values(), 1..5), config in configs()) {
        let (mut kernel, mut cached, mut slots) = (Kernel::new(), Kernel::new(), Slots::new());
        // The networks of a container do not change while it exists.
        let app = values[0].networks.contains_key("app");
        for mut value in values.into_iter().map(with_all_sandboxes) {
            if value.networks.contains_key("app") != app {
                if app { value.networks.insert("app".into(), network("app", 1, false).into()); } else { value.networks.remove("app"); }
            }
            let wanted = plan(&value, &config, &facts(&value, &slots));
            slots = wanted.slots.clone();
            advance(&mut kernel, &mut cached, &wanted);
        }
    }

    #[test]
    fn the_plan_does_not_depend_on_earlier_plans(inputs in proptest::collection::vec(inputs(), 1..8), lost_slots in 0..8_usize, config in configs()) {
        let mut planner = Planner::new(config.clone());
        let (mut slots, mut last) = (Slots::new(), NodePlan::default());
        // The table of the resolver's process, which receives only the changes.
        let mut copy = NameTable::default();
        for (n, (desired, mut facts)) in inputs.into_iter().enumerate() {
            // After a failure, the driver passes the slots of an earlier plan.
            facts.slots = if n == lost_slots { Slots::new() } else { slots.clone() };
            let desired = Arc::new(desired);
            let next = planner.next(&desired, &facts);
            let from_scratch = plan(&desired, &config, &facts);
            prop_assert_eq!(&next, &from_scratch, "step {}", n);
            prop_assert_eq!(&next.names, &NameTable::new(&desired));
            copy.apply(next.names.changes_since(&last.names));
            let all = |names: &NameTable| names.changes_since(&NameTable::default());
            prop_assert_eq!(all(&copy), all(&next.names));
            prop_assert_eq!(&planner.next(&desired, &Facts { slots: next.slots.clone(), ..facts.clone() }), &next);
            // `diff` must skip only what is shared with the last plan's image.
            let shared = last.namespaces.iter().map(|(p, s)| (p.clone(), s.image().clone())).collect();
            let read = last.namespaces.iter().map(|(p, s)| (p.clone(), reread(s.image()))).collect();
            prop_assert_eq!(diff(&shared, &shared, &next.namespaces, &Config::default()), steps_from(&read, &read, &next));
            for (namespace, planned) in &next.namespaces {
                prop_assert_eq!(&**planned.image(), &ObservedState::of(planned), "image of {}", namespace);
                let same = last.namespaces.get(namespace).is_some_and(|before| **before == **planned);
                let shared = last.namespaces.get(namespace).is_some_and(|before| Arc::ptr_eq(before.image(), planned.image()));
                prop_assert_eq!(same, shared, "{} is shared if it is the same", namespace);
            }
            slots = next.slots.clone();
            last = next;
        }
    }

    #[test]
    fn damage_is_repaired(value in desired_values(), which in any::<prop::sample::Index>(), how in 0..7_u8) {
        let value = with_all_sandboxes(value);
        let wanted = plan(&value, &Config::default(), &facts(&value, &Slots::new()));
        let (mut kernel, mut cached) = (Kernel::new(), Kernel::new());
        advance(&mut kernel, &mut cached, &wanted);
        let namespaces: Vec<_> = kernel.keys().cloned().collect();
        let namespace = which.get(&namespaces).clone();
        match how {
            0 => kernel.get_mut(&namespace).unwrap().tables.clear(),
            1 => kernel.get_mut(&namespace).unwrap().neighbours.clear(),
            2 => kernel.get_mut(&namespace).unwrap().fdb.clear(),
            3 => kernel.get_mut(&namespace).unwrap().links.values_mut().for_each(|l| l.up = false),
            4 => kernel.get_mut(&namespace).unwrap().addresses.clear(),
            5 => kernel.get_mut(&namespace).unwrap().links.values_mut().for_each(|l| l.port = PortFlags::default()),
            _ => {
                let names: Vec<_> = kernel[&namespace].links.keys().cloned().collect();
                if !names.is_empty() {
                    let name = which.get(&names).clone();
                    let ends = peers(&wanted);
                    if let Some((other, end)) = ends.get(&(namespace.clone(), name.clone())) {
                        del_link(&mut kernel, other, end);
                    }
                    // Ports remain when their bridge is removed.
                    for link in kernel.get_mut(&namespace).unwrap().links.values_mut() {
                        link.master = link.master.take().filter(|m| *m != name);
                        if link.master.is_none() {
                            link.port = PortFlags::default();
                        }
                    }
                    del_link(&mut kernel, &namespace, &name);
                }
            }
        }
        // Only the damaged namespace is observed, as after a notification.
        let images: BTreeMap<_, _> = wanted.namespaces.iter().map(|(p, s)| (p.clone(), s.image().clone())).collect();
        let mut observed = images.clone();
        observed.insert(namespace.clone(), Arc::new(kernel[&namespace].clone()));
        let mut repaired = kernel.clone();
        apply(&mut repaired, &diff(&observed, &images, &wanted.namespaces, &Config::default()));
        prop_assert_eq!(steps_from(&repaired, &repaired, &wanted), []);
        advance(&mut kernel, &mut cached, &wanted);
    }

    #[test]
    fn objects_of_other_programs_are_kept(value in desired_values()) {
        let value = with_all_sandboxes(value);
        let wanted = plan(&value, &Config::default(), &facts(&value, &Slots::new()));
        let mut kernel: Kernel = wanted.namespaces.iter().map(|(p, s)| (p.clone(), ObservedState::of(s))).collect();
        let cached = kernel.clone();
        let foreign = ObservedLink { kind: ObservedLinkKind::Bridge, mac: None, mtu: 1500, up: false, master: None, port: PortFlags::default() };
        let address: Ipv4Net = "198.51.100.1/24".parse().unwrap();
        for (namespace, observed) in &mut kernel {
            let dev = match namespace {
                NamespaceId::Host => "docker0",
                NamespaceId::Sandbox(_) => "eth0",
                NamespaceId::Balancer(_) | NamespaceId::Tunnel => continue,
            };
            observed.links.entry(dev.into()).or_insert_with(|| foreign.clone());
            observed.addresses.insert((dev.into(), address.into()));
            observed.rules.insert(PolicyRule { v6: false, mark: 1, mask: 1, table: 7 });
            observed.neighbours.insert((dev.into(), address.addr().into()), Mac::of(address.addr()));
        }
        prop_assert_eq!(steps_from(&kernel, &cached, &wanted), []);
    }

    #[test]
    fn slots_change_as_little_as_possible(previous in proptest::collection::btree_set(0..40_u8, 0..20), gone in 0..40_u8, joined in 0..40_u8) {
        let b = |n: &u8| Backend { address: ip(0, *n), port: 80 };
        let held: Vec<_> = previous.iter().map(b).collect();
        let less: BTreeSet<_> = previous.iter().filter(|n| **n != gone).map(b).collect();
        let after = assign_slots(&held, &less);
        prop_assert_eq!(after.iter().copied().collect::<BTreeSet<_>>(), less.clone());
        prop_assert!(after.iter().zip(&held).filter(|(a, b)| a != b).count() <= 1);
        let more: BTreeSet<_> = less.iter().copied().chain([b(&joined)]).collect();
        let grown = assign_slots(&after, &more);
        prop_assert_eq!(grown.len(), more.len());
        prop_assert_eq!(&grown[..after.len()], &after[..]);
    }
}
