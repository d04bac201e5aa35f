//! Tests of links, addresses, routes, policy rules, neighbours and forwarding entries.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use skep_net_kernel::link::{
    ALL_V4, Address, Bridge, Change, Error, Fdb, FdbTarget, Handle, IpNet, Kind, Mac, Neighbour, Port, Route,
    RouteScope, Rule, VethEnd, Vxlan, absent_is_fine, present_is_fine,
};
use skep_net_kernel::ns::Namespace;

const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const FAR: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 12);
const REMOTE: Ipv4Addr = Ipv4Addr::new(10, 99, 60, 2);

async fn bridge(handle: &Handle) -> Result<u32> {
    let bridge = Bridge { name: "br0", mac: Some(Mac::of(OWN)), mtu: Some(1450), up: true, ..Bridge::default() };
    handle.add_bridge(&bridge).await?;
    Ok(handle.index("br0").await?)
}

fn vxlan(vni: u32, local: Ipv4Addr, namespace: &Namespace) -> Vxlan<'_> {
    let (local, namespace) = (local.into(), Some(namespace));
    Vxlan { name: "vx0", vni, port: 4789, local, learning: false, fragments: true, mac: None, mtu: None, namespace }
}

#[tokio::test]
async fn a_created_bridge_is_read_back() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let index = bridge(&handle).await?;
    let link = handle.link("br0").await?;
    assert_eq!((link.index, link.mac, link.mtu, link.up), (index, Some(Mac::of(OWN)), 1450, true));
    assert_eq!(link.kind, Kind::Bridge);
    assert!(matches!(bridge(&handle).await.unwrap_err().downcast_ref(), Some(Error::AlreadyExists(_))));
    let change = Change {
        name: Some("br1"),
        mtu: Some(1400),
        mac: Some(Mac::of(FAR)),
        alias: Some("skep"),
        ..Change::default()
    };
    handle.change(index, &change).await?;
    let link = handle.link("br1").await?;
    assert_eq!((link.mac, link.mtu, link.alias.as_deref()), (Some(Mac::of(FAR)), 1400, Some("skep")));
    handle.set_down(index).await?;
    assert!(!handle.link("br1").await?.up);
    handle.delete_link(index).await?;
    assert!(matches!(handle.link("br1").await, Err(Error::NotFound(_))));
    assert!(matches!(handle.delete_link_named("br1").await, Err(Error::NotFound(_))));
    absent_is_fine(handle.delete_link_named("br1").await)?;
    Ok(())
}

#[tokio::test]
async fn links_are_deleted_together_also_beside_one_that_has_to_stay() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let (loopback, absent) = (handle.index("lo").await?, 999);
    handle.delete_links(&[bridge(&handle).await?, absent]).await?;
    // This leaves it in the group.
    assert!(handle.delete_links(&[loopback]).await.is_err());
    handle.delete_links(&[bridge(&handle).await?]).await?;
    assert!(matches!(handle.link("br0").await, Err(Error::NotFound(_))));
    Ok(())
}

#[tokio::test]
async fn invalid_link_names_are_refused() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    for name in ["", "0123456789abcdef", "a/b", "a b", "..", "a%d"] {
        let made = handle.add_bridge(&Bridge { name, ..Bridge::default() }).await;
        assert!(matches!(made, Err(Error::Invalid { .. })), "{name:?}: {made:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_vxlan_device_is_created_in_another_namespace_and_joins_a_bridge() -> Result<()> {
    let (host, balancer) = (Namespace::create_unnamed()?, Namespace::create_unnamed()?);
    let (outside, inside) = (Handle::open(&host)?, Handle::open(&balancer)?);
    let vxlan = Vxlan { mtu: Some(1450), ..vxlan(4096, REMOTE, &balancer) };
    outside.add_vxlan(&vxlan).await?;
    assert!(matches!(outside.link("vx0").await, Err(Error::NotFound(_))));
    let bridge = bridge(&inside).await?;
    let index = inside.index("vx0").await?;
    inside.change(index, &Change { master: Some(bridge), up: Some(true), ..Change::default() }).await?;
    let flags = Port { learning: Some(false), neigh_suppress: Some(true), flood: Some(false), ..Port::default() };
    inside.set_port(index, &flags).await?;
    let link = inside.link("vx0").await?;
    assert_eq!(link.kind, Kind::Vxlan { vni: 4096, port: 4789, local: Some(REMOTE.into()), learning: false });
    assert_eq!((link.master, link.mtu, link.up), (Some(bridge), 1450, true));
    let port = link.port.expect("it is a bridge port");
    assert_eq!(
        (port.learning, port.neigh_suppress, port.flood, port.hairpin),
        (Some(false), Some(true), Some(false), Some(false))
    );
    inside.set_master(index, None).await?;
    assert_eq!(inside.link("vx0").await?.master, None);
    let too_big = Vxlan { vni: 1 << 24, name: "vx1", ..vxlan };
    assert!(matches!(outside.add_vxlan(&too_big).await, Err(Error::Invalid { .. })));
    Ok(())
}

#[tokio::test]
async fn a_veth_pair_is_created_completely_or_not_at_all() -> Result<()> {
    let (one, other) = (Namespace::create_unnamed()?, Namespace::create_unnamed()?);
    let (left, right) = (Handle::open(&one)?, Handle::open(&other)?);
    let bridge = bridge(&left).await?;
    let port = VethEnd { name: "port", mtu: Some(1450), master: Some(bridge), up: true, ..VethEnd::default() };
    let end = VethEnd {
        name: "eth0",
        mac: Some(Mac::of(FAR)),
        mtu: Some(1450),
        up: true,
        namespace: Some(&other),
        ..VethEnd::default()
    };
    left.add_veth(&port, &end).await?;
    let (a, b) = (left.link("port").await?, right.link("eth0").await?);
    assert_eq!((a.kind, a.master, a.mtu, a.up), (Kind::Veth, Some(bridge), 1450, true));
    assert_eq!((b.kind, b.mac, b.mtu, b.up), (Kind::Veth, Some(Mac::of(FAR)), 1450, true));
    assert_eq!(a.peer, Some(b.index));
    // The name of the peer exists in the other namespace.
    let port2 = VethEnd { name: "port2", ..port.clone() };
    assert!(matches!(left.add_veth(&port2, &end).await, Err(Error::AlreadyExists(_))));
    assert!(matches!(left.link("port2").await, Err(Error::NotFound(_))));
    // The bridge for the peer does not exist in the other namespace.
    let lost = VethEnd { name: "eth1", master: Some(9999), namespace: Some(&other), ..VethEnd::default() };
    assert!(left.add_veth(&port2, &lost).await.is_err());
    assert!(matches!(left.link("port2").await, Err(Error::NotFound(_))));
    // A moved link keeps its name. Removing one end removes the other.
    left.move_to(a.index, &other).await?;
    assert!(matches!(left.link("port").await, Err(Error::NotFound(_))));
    right.delete_link_named("port").await?;
    assert!(matches!(right.link("eth0").await, Err(Error::NotFound(_))));
    Ok(())
}

#[tokio::test]
async fn addresses_and_routes_are_read_back() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let device = bridge(&handle).await?;
    let net = IpNet::new_assert(OWN.into(), 24);
    handle.add_address(device, net).await?;
    assert!(matches!(handle.add_address(device, net).await, Err(Error::AlreadyExists(_))));
    assert!(handle.addresses().await?.contains(&Address { device, net }));
    assert!(matches!(handle.add_address(9999, net).await, Err(Error::NotFound(_))));

    let gateway = Some(IpAddr::from([10, 0, 0, 1]));
    let routes = [
        Route { via: gateway, device: Some(device), ..Route::to(ALL_V4) },
        Route { via: Some([10, 9, 9, 9].into()), device: Some(device), onlink: true, table: 100, ..Route::to(ALL_V4) },
        Route {
            device: Some(device),
            scope: RouteScope::Link,
            table: 300,
            source: Some(OWN.into()),
            ..Route::to(IpNet::new_assert([10, 7, 0, 0].into(), 16))
        },
        Route { via: gateway, device: Some(device), metric: Some(7), ..Route::to(IpNet::from(IpAddr::from(FAR))) },
    ];
    for route in &routes {
        handle.add_route(route).await?;
        assert!(matches!(handle.add_route(route).await, Err(Error::AlreadyExists(_))), "{route:?}");
        let found = handle.routes(Some(route.table)).await?;
        assert!(found.contains(route), "{route:?} is not among {found:?}");
    }
    let better = Route { source: Some(OWN.into()), ..routes[0] };
    handle.replace_route(&better).await?;
    let defaults = handle.routes(Some(254)).await?.into_iter().filter(|route| route.destination == ALL_V4);
    assert_eq!(defaults.collect::<Vec<_>>(), [better]);
    for route in &routes {
        handle.delete_route(route).await?;
        assert!(matches!(handle.delete_route(route).await, Err(Error::NotFound(_))));
    }
    handle.delete_address(device, net).await?;
    assert!(matches!(handle.delete_address(device, net).await, Err(Error::NotFound(_))));
    Ok(())
}

#[tokio::test]
async fn rules_are_read_back() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let rules = [
        Rule { invert: true, mark: Some((0, u32::MAX)), priority: Some(100), ..Rule::to(100) },
        Rule {
            mark: Some((0x0a00_0002, 0xffff_ffff)),
            input: Some("gw0".into()),
            priority: Some(101),
            ..Rule::to(1000)
        },
        Rule { source: Some(IpNet::new_assert([10, 1, 0, 0].into(), 16)), priority: Some(102), ..Rule::to(101) },
    ];
    for rule in &rules {
        handle.add_rule(rule).await?;
        assert!(matches!(handle.add_rule(rule).await, Err(Error::AlreadyExists(_))), "{rule:?}");
        present_is_fine(handle.add_rule(rule).await)?;
        let found = handle.rules().await?;
        assert!(found.contains(rule), "{rule:?} is not among {found:?}");
    }
    for rule in &rules {
        handle.delete_rule(rule).await?;
        assert!(matches!(handle.delete_rule(rule).await, Err(Error::NotFound(_))));
    }
    Ok(())
}

#[tokio::test]
async fn neighbours_and_forwarding_entries_are_read_back() -> Result<()> {
    let (host, balancer) = (Namespace::create_unnamed()?, Namespace::create_unnamed()?);
    let handle = Handle::open(&balancer)?;
    let bridge = bridge(&handle).await?;
    Handle::open(&host)?.add_vxlan(&vxlan(1, OWN, &balancer)).await?;
    let vxlan = handle.index("vx0").await?;
    handle.set_master(vxlan, Some(bridge)).await?;

    let entry = Neighbour { device: bridge, address: FAR.into(), mac: Mac::of(FAR) };
    handle.add_neighbour(&entry).await?;
    assert!(matches!(handle.add_neighbour(&entry).await, Err(Error::AlreadyExists(_))));
    let moved = Neighbour { mac: Mac::of(OWN), ..entry };
    handle.replace_neighbour(&moved).await?;
    assert_eq!(handle.neighbours().await?, [moved]);
    handle.delete_neighbour(bridge, FAR.into()).await?;
    assert_eq!(handle.neighbours().await?, []);
    assert!(matches!(handle.delete_neighbour(bridge, FAR.into()).await, Err(Error::NotFound(_))));

    let mac = Mac::of(FAR);
    let mut entries = [
        Fdb { device: vxlan, mac, target: FdbTarget::Tunnel { remote: REMOTE.into() } },
        Fdb { device: vxlan, mac, target: FdbTarget::Bridge },
    ];
    for entry in &entries {
        handle.add_fdb(entry).await?;
        assert!(matches!(handle.add_fdb(entry).await, Err(Error::AlreadyExists(_))), "{entry:?}");
    }
    entries[0].target = FdbTarget::Tunnel { remote: [10, 99, 60, 3].into() };
    handle.replace_fdb(&entries[0]).await?;
    let mut found = handle.fdb().await?;
    found.sort();
    entries.sort();
    assert_eq!(found, entries);
    for entry in &entries {
        handle.delete_fdb(entry).await?;
        assert!(matches!(handle.delete_fdb(entry).await, Err(Error::NotFound(_))), "{entry:?}");
    }
    assert_eq!(handle.fdb().await?, []);
    Ok(())
}

#[tokio::test]
async fn concurrent_calls_on_one_handle_keep_their_order() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let device = bridge(&handle).await?;
    let net = IpNet::new_assert(OWN.into(), 24);
    let route = Route { via: Some([10, 0, 0, 1].into()), device: Some(device), ..Route::to(ALL_V4) };
    // The kernel accepts the route only if the address exists.
    let (address, route) = tokio::join!(biased; handle.add_address(device, net), handle.add_route(&route));
    address?;
    route?;
    Ok(())
}

/// Only the last of several requests is acknowledged, but each call must get its own result.
#[tokio::test]
async fn concurrent_calls_get_their_own_results() -> Result<()> {
    let handle = Handle::open(&Namespace::create_unnamed()?)?;
    let device = bridge(&handle).await?;
    let net = |number: u8| IpNet::new_assert([10, 0, number, 1].into(), 24);
    handle.add_address(device, net(7)).await?;
    let outcomes = futures::future::join_all((0..100).map(|number| handle.add_address(device, net(number)))).await;
    for (n, outcome) in outcomes.into_iter().enumerate() {
        assert_eq!(matches!(outcome, Err(Error::AlreadyExists(_))), n == 7, "{n}");
        assert_eq!(outcome.is_ok(), n != 7, "{n}");
    }
    let found = handle
        .addresses()
        .await?
        .into_iter()
        .filter(|address| address.net.addr().is_ipv4() && address.device == device);
    assert_eq!(found.count(), 100);
    // A call that is cancelled before its request is sent does not affect later calls.
    {
        let cancelled = handle.delete_address(device, net(200));
        let mut cancelled = std::pin::pin!(cancelled);
        assert!(futures::poll!(cancelled.as_mut()).is_pending());
    }
    handle.delete_address(device, net(7)).await?;
    assert!(matches!(handle.delete_address(device, net(7)).await, Err(Error::NotFound(_))));
    Ok(())
}
