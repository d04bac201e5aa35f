//! Repair of changes by an administrator.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_net_kernel::link::Handle;
use skep_net_kernel::nft;
use skep_net_testkit::eventually;

use crate::common::*;

/// Checks that all connections work again.
async fn healed(c: &Cluster, what: &str) -> Result<()> {
    let (client, t1) = (&c.topology.client, c.inside("t1")?);
    eventually(what, || async {
        for host in 0..2 {
            let answers = ask(&client.namespace, (c.address(host), PORT), false, 4).await?;
            ensure!(answers.len() == 2, "h{host}: {answers:?}");
        }
        ensure!(ask(&t1, (VIP, 80), false, 4).await?.len() == 2);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drift_is_repaired_and_counted() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let c = Cluster::new(2, &[("t1", 0), ("t2", 1)]).await?;
    let namespaces = [
        ("node", c.machines[0].node.namespace.clone()),
        ("ingress balancer", c.balancer(0, "id-ing")?),
        ("app balancer", c.balancer(0, "id-app")?),
        ("container", c.inside("t1")?),
    ];
    let repaired = async |before: u64, what: String| {
        c.repairs_after(before, &what).await?;
        healed(&c, &what).await
    };
    for (name, namespace) in &namespaces {
        let before = c.status(0).repaired;
        delete_tables(namespace)?;
        repaired(before, format!("ruleset of {name} flushed")).await?;
    }
    for (name, namespace, link) in [
        ("VXLAN", &namespaces[1].1, "vx0"),
        ("bridge", &namespaces[2].1, "br0"),
        ("container's link", &namespaces[3].1, "eth0"),
        ("gateway bridge", &namespaces[0].1, "skep-gw"),
        ("uplink", &namespaces[1].1, "gw0"),
    ] {
        let before = c.status(0).repaired;
        Handle::open(namespace)?.delete_link_named(link).await.with_context(|| name.to_owned())?;
        repaired(before, format!("{name} deleted")).await?;
    }
    let before = c.status(0).repaired;
    let balancer = Handle::open(&namespaces[1].1)?;
    for neighbour in balancer.neighbours().await? {
        balancer.delete_neighbour(neighbour.device, neighbour.address).await?;
    }
    for entry in balancer.fdb().await? {
        balancer.delete_fdb(&entry).await?;
    }
    repaired(before, "neighbours and forwarding entries deleted".into()).await?;
    let before = c.status(0).repaired;
    // The kernel passes only a change of this setting on to the links.
    namespaces[0].1.set_sysctls(&[("net/ipv4/ip_forward", "1"), ("net/ipv4/ip_forward", "0")])?;
    repaired(before, "forwarding switched off".into()).await
}

/// Without scheduled resyncs: the kernel's notifications cause these repairs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_cause_repairs() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::verified_every(2, &[("t1", 0), ("t2", 1)], Duration::from_secs(3600)).await?;
    // The driver ignores notifications about its own changes.
    for flipped in [1, 1, 1, 1] {
        c.tasks[flipped].ready ^= true;
        c.apply().await?;
    }
    let gone = c.tasks.pop().context("t2")?;
    c.apply().await?;
    c.tasks.push(gone);
    c.apply().await?;
    c.machines[0].node.link.add_bridge(&skep_net_kernel::link::Bridge { name: "others", ..Default::default() }).await?;
    ensure!(c.status(0).woken == 0, "woken by its own changes: {:?}", c.status(0));

    let node = c.machines[0].node.namespace.clone();
    let (ingress, app) = (c.balancer(0, "id-ing")?, c.balancer(0, "id-app")?);
    let t1 = c.inside("t1")?;
    let mended = async |before: Arc<skep_netdrv::Status>, what: &'static str| {
        let start = std::time::Instant::now();
        reports(c.driver(0), what, |now| now.repaired > before.repaired && now.woken > before.woken).await?;
        println!("{what}: mended after {:?}", start.elapsed());
        healed(&c, what).await
    };
    for (what, namespace) in [("node's ruleset", &node), ("ingress ruleset", &ingress), ("app ruleset", &app)] {
        let before = c.status(0);
        delete_tables(namespace)?;
        mended(before, what).await?;
    }
    for (what, namespace, link) in [
        ("bridge", &app, "br0"),
        ("VXLAN", &ingress, "vx0"),
        ("gateway", &node, "skep-gw"),
        ("container's link", &t1, "eth0"),
    ] {
        let before = c.status(0);
        Handle::open(namespace)?.delete_link_named(link).await.with_context(|| what.to_owned())?;
        mended(before, what).await?;
    }
    let handle = Handle::open(&app)?;
    let before = c.status(0);
    let bridge = handle.index("br0").await?;
    handle.set_down(bridge).await?;
    mended(before, "bridge set down").await?;
    let before = c.status(0);
    for neighbour in handle.neighbours().await? {
        handle.delete_neighbour(neighbour.device, neighbour.address).await?;
    }
    mended(before, "neighbours").await?;
    let before = c.status(0);
    for entry in handle.fdb().await? {
        handle.delete_fdb(&entry).await?;
    }
    mended(before, "forwarding entries").await
}

/// A program that changes the network permanently must not keep the driver busy. Without changes, the driver sleeps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn netlink_events_are_debounced_and_an_idle_driver_sleeps() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let c = Cluster::verified_every(1, &[("t1", 0)], Duration::from_secs(3600)).await?;
    let node = &c.machines[0].node.namespace;
    let mut socket = nft::Socket::open(node)?;
    let table = nft::TableId::new(nft::Family::Ip, "others");
    // Creating the cluster caused notifications, too.
    let earlier = c.status(0).woken;
    let (start, mut changes) = (std::time::Instant::now(), 0);
    while start.elapsed() < Duration::from_secs(3) {
        let mut batch = nft::Batch::new();
        batch.remove_table(&table);
        batch.commit(&mut socket)?;
        changes += 1;
        tokio::task::yield_now().await;
    }
    reports(c.driver(0), "a look", |now| now.woken > earlier).await?;
    let woken = c.status(0).woken - earlier;
    // One resync each half second, and one more for the remaining notifications.
    let most = 2 + u64::try_from(start.elapsed().as_millis() / 500)?;
    ensure!(woken <= most, "woken {woken} times by {changes} changes in {:?}", start.elapsed());
    ensure!(c.status(0).repaired == 0 && changes > 20, "{changes}: {:?}", c.status(0));
    // The driver handles the remaining notifications, and then stays idle.
    eventually("silence", || async {
        let mut status = c.driver(0).status();
        status.borrow_and_update();
        let before = cpu();
        let change = tokio::time::timeout(Duration::from_secs(2), status.changed()).await;
        let spent = cpu() - before;
        ensure!(change.is_err() && spent < Duration::from_millis(100), "still busy: {change:?}, {spent:?} of 2 s");
        Ok(())
    })
    .await
}

/// The CPU time that this process has used.
fn cpu() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(now.tv_sec).unwrap(), u32::try_from(now.tv_nsec).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_other_programs_are_kept() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let c = Cluster::new(1, &[("t1", 0)]).await?;
    let node = &c.machines[0].node;
    let bridge = skep_net_kernel::link::Bridge { name: "skepfoo", ..Default::default() };
    node.link.add_bridge(&bridge).await?;
    let table = nft::TableId::new(nft::Family::Ip, "others");
    let mut socket = nft::Socket::open(&node.namespace)?;
    let mut batch = nft::Batch::new();
    batch.add_table(&table);
    batch.commit(&mut socket)?;
    let before = c.status(0).repaired;
    // Breaks something of Skep, to detect when a complete resync is done.
    node.link.delete_link_named("skep-gw").await?;
    c.repairs_after(before, "repaired").await?;
    node.link.index("skepfoo").await?;
    ensure!(socket.tables()?.iter().any(|found| found.table == table), "a table of others is gone");
    Ok(())
}

/// Closing a sandbox must not discard pending notifications.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_sandbox_keeps_notifications() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::verified_every(2, &[("t1", 0), ("t2", 1), ("t3", 0)], Duration::from_secs(3600)).await?;
    // Closing a sandbox alone doesn't cause a resync.
    let t3 = c.tasks.pop().context("t3")?;
    let (woken, driver) = (c.status(0).woken, c.driver(0).clone());
    driver.close_sandbox("t3").await?;
    c.apply().await?;
    ensure!(c.status(0).woken == woken, "woken by its own doing: {:?}", c.status(0));
    // Without balancing to this task, its end changes no ruleset. A changed ruleset would reveal the damage.
    c.serve(&t3).await?;
    c.tasks.push(Task { ready: false, ingress: false, ..t3 });
    c.apply().await?;

    let (node, ingress) = (c.machines[0].node.namespace.clone(), c.balancer(0, "id-ing")?);
    let before = c.status(0).repaired;
    delete_tables(&node)?;
    c.repairs_after(before, "node's ruleset").await?;
    // The next resync is half a second later. Until then, notifications wait in the sockets.
    let before = c.status(0).repaired;
    Handle::open(&node)?.delete_link_named("skep-gw").await?;
    tokio::task::yield_now().await;
    delete_tables(&ingress)?;
    delete_tables(&node)?;
    driver.close_sandbox("t3").await?;
    eventually("node and balancer", || async {
        ensure!(c.status(0).repaired > before);
        for (what, namespace) in [("node", &node), ("ingress", &ingress)] {
            ensure!(!nft::Socket::open(namespace)?.tables()?.is_empty(), "{what}: {:?}", c.status(0));
        }
        Ok(())
    })
    .await?;
    healed(&c, "after a container closed").await
}
