//! The rules of a lab's NAT routers. A router answers no packet itself, and has no hairpinning: a node can't reach its
//! own public address.

use anyhow::Result;
use skep_net_kernel::nft::{Batch, Chain, ChainType, Family, Hook, Rule, Socket, TableId, Verdict};

use crate::machine::Init;
use crate::switch;
use crate::topology::{Nat, interface_name};

/// Makes a machine forward and translate the packets between its two interfaces.
pub(crate) fn translate(router: &Init, nat: Nat) -> Result<()> {
    let public = interface_name(0);
    let (incoming, outgoing) = (Rule::new().iif_name(&public), Rule::new().oif_name(&public));
    let from_outside = match nat {
        Nat::OneToOne(private) => {
            Chain::base(ChainType::Nat, Hook::Prerouting, -100, vec![incoming.dnat_to(private.into())])
        }
        Nat::Masquerade => {
            Chain::base(ChainType::Filter, Hook::Forward, 0, vec![incoming.ct_direction(false).verdict(Verdict::Drop)])
        }
    };
    let to_outside = Chain::base(ChainType::Nat, Hook::Postrouting, 100, vec![outgoing.masquerade()]);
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
