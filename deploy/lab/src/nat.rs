//! Nodes behind 1:1 NAT, as on most clouds. Each has a router of its own, which has the node's address on the lab's
//! network. The node has a private address only, and can't reach itself at its public one.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};

use anyhow::{Context, Result, ensure};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_net_kernel::nft::{Batch, Chain, ChainType, Family, Hook, Rule, Socket, TableId, Verdict};
use skep_net_kernel::rtnl;

use crate::layout::{self, PREFIX, SWITCH};
use crate::machine::Init;
use crate::switch::{self, INTERFACE};
use crate::{Lab, Plan};

/// The private address of each router. That of its node ends in the node's number.
const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 78, 254);
/// The router's link to its node.
const INSIDE: &str = "inside";

/// Checks that these nodes of a lab can be behind NAT.
pub(crate) fn check(plan: &Plan, behind_nat: &BTreeSet<String>) -> Result<()> {
    for node in behind_nat {
        let is_node = layout::nodes(plan.nodes).any(|known| known == *node);
        ensure!(is_node, "{node:?} can't be behind NAT: the nodes of this lab are n1 to n{}", plan.nodes);
        ensure!(!plan.virtual_machines, "virtual machines can't be behind NAT; make the lab without --vm");
    }
    Ok(())
}

impl Lab {
    /// Connects a node to the switch through a new router.
    pub(crate) fn plug_in_behind_nat(&self, node: &str, public: Ipv4Addr) -> Result<()> {
        let ([a, b, c, _], [.., number]) = (ROUTER.octets(), public.octets());
        let private = Ipv4Addr::new(a, b, c, number);
        let (machine, router) = (self.init(node)?, self.boot_router(node)?);
        translate(&router, public, private)?;
        switch::plug_in(&self.init(SWITCH)?, &router, node, public)?;
        let far = switch::network(&router)?;
        switch::on(&machine, async |handle| {
            // The veth pair of a killed router still exists for a moment.
            rtnl::remove_link(handle, INTERFACE).await?;
            let peer = LinkUnspec::new_with_name(INSIDE).setns_by_fd(far.as_fd().as_raw_fd()).build();
            let pair = LinkVeth::new(INTERFACE, INSIDE).set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
            handle.link().add(pair.build()).execute().await.context("add the veth pair to the router")?;
            switch::set_up(handle, "lo").await?;
            switch::set_up_with_address(handle, INTERFACE, private.into(), PREFIX).await?;
            let route = RouteMessageBuilder::<Ipv4Addr>::new().gateway(ROUTER).build();
            handle.route().add(route).execute().await.context("add the default route")
        })?;
        switch::on(&router, async |handle| switch::set_up_with_address(handle, INSIDE, ROUTER.into(), PREFIX).await)
    }

    /// Replaces the router of a node.
    fn boot_router(&self, node: &str) -> Result<Init> {
        let name = format!("router-{node}");
        if let Ok(old) = self.init(&name) {
            old.kill()?;
        }
        fs::create_dir_all(self.layout.run_dir().join(&name))?;
        Init::boot(&self.record.exe, &self.layout.init_file(&name), &name)
    }
}

/// Makes the router translate between the two addresses. It answers no packet itself.
fn translate(router: &Init, public: Ipv4Addr, private: Ipv4Addr) -> Result<()> {
    let (table, mut batch) = (TableId::new(Family::Ip, "nat"), Batch::new());
    batch.reset_table(&table);
    for (name, kind, hook, priority, rule) in [
        ("in", ChainType::Nat, Hook::Prerouting, -100, Rule::new().iif_name(INTERFACE).dnat_to(private.into())),
        ("out", ChainType::Nat, Hook::Postrouting, 100, Rule::new().oif_name(INTERFACE).snat_to(public.into())),
        ("own", ChainType::Filter, Hook::Input, 0, Rule::new().verdict(Verdict::Drop)),
    ] {
        batch.add_chain(&table, name, &Chain::base(kind, hook, priority, Vec::new())).add_rule(&table, name, &rule);
    }
    Ok(batch.commit(&mut Socket::open(&switch::network(router)?)?)?)
}
