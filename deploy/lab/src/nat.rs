//! The rules of a lab's NAT routers, and their faults. A router answers no packet itself, and has no hairpinning: a
//! node can't reach its own public address.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use skep_net_kernel::conntrack;
use skep_net_kernel::nft::{
    Batch, Chain, ChainType, Expr, Family, Hook, NatKind, Numgen, Reg, Rule, Socket, TableId, Verdict,
};

use crate::layout::SWITCH;
use crate::machine::Init;
use crate::topology::{Host, Nat, interface_name};
use crate::{Lab, netlink, switch};

/// More connections than the kernel tracks by default.
const MAX_CONNECTIONS: usize = 1 << 20;

impl Lab {
    /// Whether a machine is behind masquerading NAT, so that nothing outside of its home can connect to it.
    pub fn is_at_home(&self, machine: &str) -> bool {
        self.home_router(machine).is_ok()
    }

    /// The public address with which the router of a node's home boots.
    pub fn home_address(&self, node: &str) -> Result<Ipv4Addr> {
        Ok(self.home_router(node)?.address)
    }

    /// Makes the router of a node's home forget all connections. Their next packets from inside get other ports.
    pub fn flush_nat(&self, node: &str) -> Result<()> {
        let router = self.init(&self.home_router(node)?.name)?;
        let mut table = conntrack::Socket::open(&switch::network(&router)?)?;
        table.delete_where(&conntrack::Filter::default(), |_| true, MAX_CONNECTIONS)?;
        Ok(())
    }

    /// Reconnects the router of a node's home with another public address, which ends with `last_byte`. The router has
    /// that address until it reboots.
    pub fn change_home_address(&self, node: &str, last_byte: u8) -> Result<()> {
        let host = self.home_router(node)?.renumbered(last_byte);
        let router = self.init(&host.name)?;
        switch::plug_in(&self.init(SWITCH)?, &router, &host)?;
        switch::on(&router, async |handle| netlink::configure(handle, &host.interfaces).await)?;
        translate(&router, Nat::Masquerade, host.address)?;
        self.flush_nat(node)
    }

    fn home_router(&self, node: &str) -> Result<&Host> {
        let router = self.host(node)?.home_router.as_ref();
        self.host(router.with_context(|| format!("{node} is not behind masquerading NAT"))?)
    }
}

/// Makes a machine forward and translate the packets between its two interfaces. `address` is its public one.
pub(crate) fn translate(router: &Init, nat: Nat, address: Ipv4Addr) -> Result<()> {
    let public = interface_name(0);
    let (incoming, outgoing) = (Rule::new().iif_name(&public), Rule::new().oif_name(&public));
    let (from_outside, outgoing) = match nat {
        Nat::OneToOne(private) => {
            let to_private = incoming.dnat_to(private.into());
            (Chain::base(ChainType::Nat, Hook::Prerouting, -100, vec![to_private]), outgoing.masquerade())
        }
        Nat::Masquerade => {
            let only_replies = incoming.ct_direction(false).verdict(Verdict::Drop);
            (Chain::base(ChainType::Filter, Hook::Forward, 0, vec![only_replies]), from_random_port(outgoing, address))
        }
    };
    let to_outside = Chain::base(ChainType::Nat, Hook::Postrouting, 100, vec![outgoing]);
    let to_router = Chain::base(ChainType::Filter, Hook::Input, 0, vec![Rule::new().verdict(Verdict::Drop)]);
    let (table, mut batch) = (TableId::new(Family::Ip, "nat"), Batch::new());
    batch.reset_table(&table);
    for (name, chain) in [("in", from_outside), ("out", to_outside), ("own", to_router)] {
        batch.add_chain(&table, name, &chain);
    }
    let network = switch::network(router)?;
    batch.commit(&mut Socket::open(&network)?)?;
    Ok(network.set_sysctl("net/ipv4/ip_forward", "1")?)
}

/// Translates the source of each connection to `address` and a random port from 32768 on. Hole punching fails with
/// such a router, because each peer sees another port.
fn from_random_port(rule: Rule, address: Ipv4Addr) -> Rule {
    let (source, port) = (Reg(0), Reg(1));
    rule.load(source, &address.octets())
        .expr(Expr::Numgen { to: port, kind: Numgen::Random, modulus: u32::MAX, offset: 0 })
        .expr(Expr::Bitwise { from: port, to: port, mask: vec![0x7f, 0xff], xor: vec![0x80, 0] })
        .expr(Expr::Nat { kind: NatKind::Snat, v6: false, address: Some(source), port: Some(port) })
}
