//! Networks with IPv6: the same connections as with IPv4.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_net_kernel::link::{Handle, IpNet};
use skep_net_testkit::{Node, eventually, http_get};

use crate::common::*;

/// The virtual address of `web` on the network `app`.
const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 250);

fn app6(number: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, number)
}

/// Assigns an address on the network between the machines.
pub(crate) async fn address(node: &Node, number: u16) -> Result<IpAddr> {
    let address = IpAddr::from(Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, number));
    node.sysctls(&[("net/ipv6/conf/eth0/accept_dad", "0"), ("net/ipv6/conf/eth0/disable_ipv6", "0")])?;
    node.link.add_address(node.link.index("eth0").await?, IpNet::new_assert(address, 64)).await?;
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_with_ipv6() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(3, &[("t1", 0), ("t2", 1)]).await?;
    if c.topology.client.sysctls(&[("net/ipv6/conf/all/disable_ipv6", "0")]).is_err() {
        println!("UNTESTED: networks with IPv6 (the kernel has none)");
        return Ok(());
    }
    let client = address(&c.topology.client, 100).await?;
    let mut nodes = Vec::new();
    for (machine, number) in c.machines.iter().zip(1..) {
        nodes.push(address(&machine.node, number).await?);
    }
    // Networks with both address families, then with IPv6 alone, between nodes with IPv6 addresses.
    for only in [false, true] {
        c.ipv6 = Some(only);
        c.underlay = if only { nodes.clone() } else { Vec::new() };
        c.apply().await?;
        let both = |client: IpAddr| vec![format!("t1 {client}"), format!("t2 {client}")];
        for (machine, at) in c.machines.iter().zip(&nodes) {
            for (udp, port) in [(false, PORT), (true, UDP_PORT)] {
                let outside = &c.topology.client.namespace;
                let what = format!("only={only} udp={udp} {at}");
                let wanted = both(client);
                eventually(&what, || expect("from outside", outside, (*at, port), udp, &wanted)).await?;
                expect("from the node", &machine.node.namespace, (*at, port), udp, &both(*at)).await?;
            }
        }
        let (t1, t2) = (c.inside("t1")?, c.inside("t2")?);
        let text = |server: &str, client: Ipv6Addr| format!("{server} {client}");
        expect("direct", &t1, (app6(12), 80), false, &[text("t2", app6(11))]).await?;
        for (udp, port) in [(false, 80), (true, 5353)] {
            // A task that reaches itself sees its balancer; the other one sees the task.
            expect("t1 to the service", &t1, (VIP6, port), udp, &[text("t1", app6(2)), text("t2", app6(11))]).await?;
            expect("t2 to the service", &t2, (VIP6, port), udp, &[text("t1", app6(12)), text("t2", app6(3))]).await?;
        }
        let by_ipv4 = http_get(&t1, (VIP, 80).into(), Duration::from_secs(1)).await;
        ensure!(by_ipv4.is_ok() != only, "{by_ipv4:?}");
        // The driver recognises its objects in the kernel: one removed object causes exactly one repair.
        let (before, balancer) = (c.status(0).repaired, Handle::open(&c.balancer(0, "id-app")?)?);
        let virtual_address = IpNet::from(IpAddr::from(VIP6));
        balancer.delete_address(balancer.index("br0").await?, virtual_address).await?;
        eventually("the address is back", || async {
            ensure!(balancer.addresses().await?.iter().any(|address| address.net == virtual_address));
            ensure!(c.status(0).repaired == before + 1, "{:?}", c.status(0));
            Ok(())
        })
        .await?;
    }
    Ok(())
}
