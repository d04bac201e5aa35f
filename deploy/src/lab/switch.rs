//! The lab's network: all machines connect to a bridge in the switch machine. A partition uses one bridge per side.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use skep_net_kernel::link::{Bridge, Handle, IpNet, Mac, VethEnd, absent_is_fine, present_is_fine};
use skep_net_kernel::nft::{Batch, Chain, ChainType, Family, Hook, Rule, Socket, TableId, Verdict};
use skep_net_kernel::ns::Namespace;

use super::layout::PREFIX;
use super::machine::Init;

/// The bridge that connects all machines while there is no partition.
const MAIN_BRIDGE: &str = "sw0";

/// The end of a machine's cable, on the machine.
const INTERFACE: &str = "eth0";

/// Makes the switch.
pub(super) fn make(switch: &Init) -> Result<()> {
    on(switch, async |handle: Handle| add_bridge(&handle, MAIN_BRIDGE).await.map(|_| ()))
}

/// Connects a machine to the switch with a veth pair, and gives the machine its address.
pub(super) fn plug_in(switch: &Init, machine: &Init, name: &str, address: Ipv4Addr) -> Result<()> {
    let far = network(machine)?;
    let inside = far.clone();
    // A restarted machine keeps its MAC address, because the other machines have cached it.
    let [a, b, c, d] = address.octets();
    let mac = Some(Mac([0x02, 0x53, a, b, c, d]));
    on(switch, async move |handle: Handle| {
        let port = port(name);
        // The veth pair of a killed machine still exists for a moment.
        absent_is_fine(handle.delete_link_named(&port).await)?;
        let end =
            VethEnd { name: &port, master: Some(handle.index(MAIN_BRIDGE).await?), up: true, ..VethEnd::default() };
        let other = VethEnd { name: INTERFACE, mac, up: true, namespace: Some(&far), ..VethEnd::default() };
        Ok(handle.add_veth(&end, &other).await?)
    })?;
    run(async move {
        let handle = Handle::open(&inside)?;
        for device in ["lo", INTERFACE] {
            handle.set_up(handle.index(device).await?).await?;
        }
        let device = handle.index(INTERFACE).await?;
        Ok(handle.add_address(device, IpNet::new_assert(address.into(), PREFIX)).await?)
    })
}

/// Gives every side a bridge of its own; the first side keeps the old one.
pub(super) fn partition(switch: &Init, sides: &[BTreeSet<String>]) -> Result<()> {
    let sides = sides.to_vec();
    on(switch, async move |handle: Handle| {
        for (i, side) in sides.iter().enumerate() {
            let bridge = add_bridge(&handle, &format!("sw{i}")).await?;
            for machine in side {
                // A stopped machine has no link. It connects to the main bridge when it starts.
                let Ok(port) = handle.index(&port(machine)).await else { continue };
                handle.set_master(port, Some(bridge)).await?;
            }
        }
        Ok(())
    })
}

/// Drops frames from any machine of the first group to any of the second, and undoes what was dropped before.
pub(super) fn drop_between(switch: &Init, [from, to]: &[BTreeSet<String>; 2]) -> Result<()> {
    let (table, mut batch) = (dropped(), Batch::new());
    batch.reset_table(&table).add_chain(
        &table,
        "forward",
        &Chain::base(ChainType::Filter, Hook::Forward, 0, Vec::new()),
    );
    for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (from, to))) {
        let rule = Rule::new().iif_name(&port(from)).oif_name(&port(to)).verdict(Verdict::Drop);
        batch.add_rule(&table, "forward", &rule);
    }
    Ok(batch.commit(&mut Socket::open(&network(switch)?)?)?)
}

/// Undoes [`drop_between`].
pub(super) fn drop_nothing(switch: &Init) -> Result<()> {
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

async fn add_bridge(handle: &Handle, name: &str) -> Result<u32> {
    present_is_fine(handle.add_bridge(&Bridge { name, up: true, ..Bridge::default() }).await)?;
    Ok(handle.index(name).await?)
}

fn network(machine: &Init) -> Result<Namespace> {
    let path = PathBuf::from(format!("/proc/{}/ns/net", machine.pid));
    Namespace::open(&path).context("the machine's network can't be entered; did it end?")
}

/// Talks to the kernel about the links of one machine.
pub(super) fn on<F>(machine: &Init, work: F) -> Result<()>
where
    F: AsyncFnOnce(Handle) -> Result<()>,
{
    let namespace = network(machine)?;
    run(async move { work(Handle::open(&namespace)?).await })
}

/// The lab's commands are synchronous; netlink is not.
fn run(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}
