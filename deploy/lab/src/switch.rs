//! The lab's network: all machines connect to a bridge in the switch machine. A partition uses one bridge per side.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;

use anyhow::{Context, Result};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth};
use skep_net_kernel::nft::{Batch, Chain, ChainType, Family, Hook, Rule, Socket, TableId, Verdict};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl::{self, Handle};

use crate::layout::PREFIX;
use crate::machine::Init;

/// The bridge that connects all machines while there is no partition.
const MAIN_BRIDGE: &str = "sw0";

/// The end of a machine's cable, on the machine.
pub(crate) const INTERFACE: &str = "eth0";

/// The UDP ports of VXLAN and of the tunnel for encrypted networks.
const OVERLAY_PORTS: [u16; 2] = [4789, 4790];
const UDP: u8 = 17;

/// Makes the switch.
pub(crate) fn make(switch: &Init) -> Result<()> {
    on(switch, async |handle| add_bridge(handle, MAIN_BRIDGE).await.map(|_| ()))
}

/// Connects a machine to the switch with a veth pair, and gives the machine its address.
pub(crate) fn plug_in(switch: &Init, machine: &Init, name: &str, address: Ipv4Addr) -> Result<()> {
    let far = network(machine)?;
    // A restarted machine keeps its MAC address, because the other machines have cached it.
    let [a, b, c, d] = address.octets();
    let mac = vec![0x02, 0x53, a, b, c, d];
    on(switch, async |handle| {
        let port = port(name);
        // The veth pair of a killed machine still exists for a moment.
        rtnl::remove_link(handle, &port).await?;
        let peer = LinkUnspec::new_with_name(INTERFACE).address(mac).setns_by_fd(far.as_fd().as_raw_fd()).build();
        let bridge = rtnl::index(handle, MAIN_BRIDGE).await?;
        let pair = LinkVeth::new(&port, INTERFACE).set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
        let added = handle.link().add(pair.controller(bridge).up().build()).execute().await;
        added.with_context(|| format!("add veth pair {port} and {INTERFACE}"))
    })?;
    on(machine, async |handle| {
        set_up(handle, "lo").await?;
        set_up_with_address(handle, INTERFACE, address.into(), PREFIX).await
    })
}

/// Gives every side a bridge of its own; the first side keeps the old one.
pub(crate) fn partition(switch: &Init, sides: &[BTreeSet<String>]) -> Result<()> {
    on(switch, async |handle| {
        for (i, side) in sides.iter().enumerate() {
            let bridge = add_bridge(handle, &format!("sw{i}")).await?;
            for machine in side {
                // A stopped machine has no link. It connects to the main bridge when it starts.
                let port = port(machine);
                if rtnl::index(handle, &port).await.is_ok() {
                    attach(handle, &port, bridge).await?;
                }
            }
        }
        Ok(())
    })
}

/// Drops frames from any machine of the first group to any of the second, and undoes what was dropped before.
pub(crate) fn drop_between(switch: &Init, [from, to]: &[BTreeSet<String>; 2]) -> Result<()> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (port(from), port(to))));
    let rules = pairs.map(|(from, to)| Rule::new().iif_name(&from).oif_name(&to).verdict(Verdict::Drop));
    drop_only(switch, rules.collect())
}

/// Drops the packets of overlay networks from and to these machines, and undoes what was dropped before.
pub(crate) fn drop_overlay(switch: &Init, machines: &[String]) -> Result<()> {
    let directions =
        machines.iter().flat_map(|name| [Rule::new().iif_name(&port(name)), Rule::new().oif_name(&port(name))]);
    let to_ports =
        |rule: Rule| OVERLAY_PORTS.map(|to| rule.clone().l4proto(UDP).destination_port(to).verdict(Verdict::Drop));
    drop_only(switch, directions.flat_map(to_ports).collect())
}

fn drop_only(switch: &Init, rules: Vec<Rule>) -> Result<()> {
    let chain = Chain::base(ChainType::Filter, Hook::Forward, 0, rules);
    let mut batch = Batch::new();
    batch.reset_table(&dropped()).add_chain(&dropped(), "forward", &chain);
    Ok(batch.commit(&mut Socket::open(&network(switch)?)?)?)
}

/// Undoes [`drop_between`] and [`drop_overlay`].
pub(crate) fn drop_nothing(switch: &Init) -> Result<()> {
    let mut batch = Batch::new();
    batch.remove_table(&dropped());
    Ok(batch.commit(&mut Socket::open(&network(switch)?)?)?)
}

/// What the switch drops.
fn dropped() -> TableId {
    TableId::new(Family::Bridge, "dropped")
}

fn port(machine: &str) -> String {
    format!("p-{machine}")
}

/// Creates a bridge, unless it exists. Returns its index.
pub(crate) async fn add_bridge(handle: &Handle, name: &str) -> Result<u32> {
    let bridge = LinkBridge::new(name).mcast_snooping(false).up().build();
    match handle.link().add(bridge).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.to_io().kind() == ErrorKind::AlreadyExists => {}
        added => added.with_context(|| format!("add bridge {name}"))?,
    }
    Ok(rtnl::index(handle, name).await?)
}

/// Makes a link a port of the bridge with this index.
pub(crate) async fn attach(handle: &Handle, link: &str, bridge: u32) -> Result<()> {
    let attached = handle.link().set(LinkUnspec::new_with_name(link).controller(bridge).build()).execute().await;
    attached.with_context(|| format!("add link {link} to a bridge"))
}

pub(crate) async fn set_up(handle: &Handle, link: &str) -> Result<()> {
    let changed = handle.link().set(LinkUnspec::new_with_name(link).up().build()).execute().await;
    changed.with_context(|| format!("set link {link} up"))
}

pub(crate) async fn set_up_with_address(handle: &Handle, link: &str, address: IpAddr, prefix: u8) -> Result<()> {
    set_up(handle, link).await?;
    let added = handle.address().add(rtnl::index(handle, link).await?, address, prefix).execute().await;
    added.with_context(|| format!("add address {address}/{prefix} to link {link}"))
}

pub(crate) fn network(machine: &Init) -> Result<Namespace> {
    let path = PathBuf::from(format!("/proc/{}/ns/net", machine.pid));
    Namespace::open(&path).context("the machine's network can't be entered; did it end?")
}

/// Talks to the kernel about the links of one machine.
pub(crate) fn on<T>(machine: &Init, requests: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    run(Some(&network(machine)?), requests)
}

/// Blocks until the requests are answered, because the lab's commands are synchronous. `None` = the caller's namespace.
pub(crate) fn run<T>(namespace: Option<&Namespace>, requests: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(rtnl::connect(namespace, requests))
}
