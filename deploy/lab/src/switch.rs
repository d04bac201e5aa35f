//! Builds the lab's [`Network`]: a bridge for each segment in the switch machine, and a veth pair for each interface.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;

use anyhow::{Context, Result};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkUnspec, LinkVeth};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl::{self, Handle};

use crate::machine::Init;
use crate::netlink::{add_address, add_bridge, run};
use crate::topology::{Host, Network, interface_name};

/// Creates the bridges of the switch, and makes it the gateway of the public segments.
pub(crate) fn make(switch: &Init, lab_network: &Network) -> Result<()> {
    network(switch)?.set_sysctls(&[
        ("net/ipv4/ip_forward", "1"),
        // Machines with /32 addresses reach each other through the gateway.
        ("net/ipv4/conf/all/send_redirects", "0"),
        ("net/ipv4/conf/default/send_redirects", "0"),
    ])?;
    on(switch, async |handle| {
        for segment in &lab_network.segments {
            let bridge = add_bridge(handle, &segment.name).await?;
            if segment.is_public {
                // A bridge without its own MAC address takes that of a port, which changes when machines boot.
                let with_mac = LinkUnspec::new_with_ifindex(bridge).address(mac(segment.gateway().addr())).build();
                handle.link().set(with_mac).execute().await.context("failed to set the MAC address of the gateway")?;
                add_address(handle, &segment.name, segment.gateway()).await?;
            }
        }
        Ok(())
    })
}

/// Connects each interface of a machine to its segment. The interfaces get no addresses yet.
pub(crate) fn plug_in(switch: &Init, machine: &Init, host: &Host) -> Result<()> {
    let far = network(machine)?;
    on(switch, async |handle| {
        for (index, (port, interface)) in ports(host).zip(&host.interfaces).enumerate() {
            let name = interface_name(index);
            // The veth pair of a killed machine still exists for a moment.
            rtnl::remove_link(handle, &port).await?;
            let peer = LinkUnspec::new_with_name(&name).address(mac(interface.address.addr()));
            let peer = peer.setns_by_fd(far.as_fd().as_raw_fd()).build();
            let bridge = rtnl::index(handle, &interface.segment).await?;
            let pair = LinkVeth::new(&port, &name).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
            let added = handle.link().add(pair.mtu(interface.mtu).controller(bridge).up().build()).execute().await;
            added.with_context(|| format!("failed to add veth pair {port} and {name}"))?;
        }
        Ok(())
    })
}

/// The names of a machine's ports on the switch, in the order of its interfaces.
pub(crate) fn ports(host: &Host) -> impl Iterator<Item = String> {
    (0..host.interfaces.len()).map(|index| format!("{}-{index}", host.name))
}

/// A restarted machine keeps its MAC address, because the other machines have cached it.
fn mac(address: Ipv4Addr) -> Vec<u8> {
    [&[0x02, 0x53][..], &address.octets()].concat()
}

pub(crate) fn network(machine: &Init) -> Result<Namespace> {
    let path = PathBuf::from(format!("/proc/{}/ns/net", machine.pid));
    Namespace::open(&path).context("failed to enter the machine's network namespace; is it still running?")
}

/// Talks to the kernel about the links of one machine.
pub(crate) fn on<T>(machine: &Init, requests: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    run(Some(&network(machine)?), requests)
}
