//! Drops traffic between the machines of a lab. The rules are at the ports of the switch, so they don't show on a node,
//! and they outlast its reboot.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::Result;
use skep_net_kernel::nft::{
    Batch, Chain, ChainType, CmpOp, Element, Expr, Family, Field, Hook, Meta, Reg, Rule, Set, Socket, TableId, Type,
    Value, Verdict, concatenate, link_name,
};

use crate::Lab;
use crate::layout::{self, OUTSIDE, SWITCH};
use crate::switch;
use crate::topology::Host;

/// The nftables tables. A new fault replaces the one in its table, and adds to those in the other tables.
const PARTITION: &str = "partition";
const FIREWALL: &str = "firewall";
pub(crate) const LOSS: &str = "loss";
pub(crate) const MTU: &str = "mtu";

/// The UDP ports of VXLAN and of the tunnel.
const OVERLAY_PORTS: [u16; 2] = [4789, 4790];
pub(crate) const UDP: u8 = 17;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
/// The register after a link's name in a key.
const AFTER_LINK: Reg = Reg(4);

impl Lab {
    /// Cuts the network between groups of machines, each written `n1,n2`, and returns the resulting sides.
    pub fn partition(&self, groups: &[String]) -> Result<Vec<BTreeSet<String>>> {
        let sides = layout::partition(groups, self.record.nodes)?;
        let mut blocked = Blocked::default();
        for from in &sides {
            for to in sides.iter().filter(|to| *to != from) {
                self.block(from, to, &mut blocked)?;
            }
        }
        self.apply(&blocked.batch(&table(PARTITION)))?;
        Ok(sides)
    }

    /// Drops what the machines of one group (`n1,n2`) send to those of another one; the other direction works. An empty
    /// group stands for all other machines.
    pub fn partition_one_way(&self, from: &str, to: &str) -> Result<[BTreeSet<String>; 2]> {
        let [from, to] = layout::one_way(from, to, self.record.nodes)?;
        let mut blocked = Blocked::default();
        self.block(&from, &to, &mut blocked)?;
        self.apply(&blocked.batch(&table(FIREWALL)))?;
        Ok([from, to])
    }

    /// Drops the packets of overlay networks from and to these nodes, as a firewall does that lets only the managers'
    /// ports pass.
    pub fn block_overlay(&self, nodes: &[String]) -> Result<()> {
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        for node in nodes {
            self.known_node(node)?;
            for port in switch::ports(self.host(node)?) {
                for udp_port in OVERLAY_PORTS {
                    let drop = |rule: Rule| rule.l4proto(UDP).destination_port(udp_port).verdict(Verdict::Drop);
                    sent.push(drop(Rule::new().iif_name(&port)));
                    received.push(drop(Rule::new().oif_name(&port)));
                }
            }
        }
        let (table, mut batch) = (table(FIREWALL), Batch::new());
        batch.reset_table(&table);
        batch.add_chain(&table, "sent", &filter(Hook::Prerouting, sent));
        batch.add_chain(&table, "received", &filter(Hook::Postrouting, received));
        self.apply(&batch)
    }

    /// Removes all partitions, packet loss and MTU limits. Returns the machines that are connected again.
    pub fn heal(&self) -> Result<BTreeSet<String>> {
        let mut batch = Batch::new();
        for name in [PARTITION, FIREWALL, LOSS, MTU] {
            batch.remove_table(&table(name));
        }
        self.apply(&batch)?;
        Ok(layout::nodes(self.record.nodes).chain([OUTSIDE.to_owned()]).collect())
    }

    fn block(&self, senders: &BTreeSet<String>, receivers: &BTreeSet<String>, blocked: &mut Blocked) -> Result<()> {
        for sender in senders {
            for receiver in receivers {
                blocked.add(self.host(sender)?, self.host(receiver)?);
            }
        }
        Ok(())
    }

    pub(crate) fn apply(&self, batch: &Batch) -> Result<()> {
        Ok(batch.commit(&mut Socket::open(&switch::network(&self.init(SWITCH)?)?)?)?)
    }
}

/// What the switch drops. Routed packets pass several bridges, and NAT changes one of their addresses on the way, so
/// they are matched both where they start and where they end.
#[derive(Debug, Default)]
struct Blocked {
    /// `sender's port . receiver's port`: all frames within a segment.
    frames: BTreeSet<Element>,
    /// `sender's port . destination address`.
    sent: BTreeSet<Element>,
    /// `receiver's port . source address`.
    received: BTreeSet<Element>,
}

impl Blocked {
    fn add(&mut self, sender: &Host, receiver: &Host) {
        let link = |port: &str| Field::LinkName(link_name(port));
        let element = |port: &str, second| (concatenate(&[link(port), second]), Value::None);
        let with_address = |port: &str, address: Ipv4Addr| element(port, Field::Address(address.into()));
        for port in switch::ports(sender) {
            self.frames.extend(switch::ports(receiver).map(|other| element(&port, link(&other))));
            self.sent
                .extend(receiver.addresses_seen_by(sender).into_iter().map(|address| with_address(&port, address)));
        }
        for port in switch::ports(receiver) {
            self.received
                .extend(sender.addresses_seen_by(receiver).into_iter().map(|address| with_address(&port, address)));
        }
    }

    /// Replaces the content of a table.
    fn batch(self, table: &TableId) -> Batch {
        let load = |key, to| Expr::Meta { key, to };
        let ipv4_at = |port| ipv4().expr(load(port, Reg(0)));
        let frames = Rule::new().expr(load(Meta::IifName, Reg(0))).expr(load(Meta::OifName, AFTER_LINK));
        let sent = ipv4_at(Meta::IifName).load_destination(Family::Ip, AFTER_LINK);
        let received = ipv4_at(Meta::OifName).load_source(Family::Ip, AFTER_LINK);
        let mut batch = Batch::new();
        batch.reset_table(table);
        for (name, hook, second_field, key, elements) in [
            ("frames", Hook::Forward, Type::LinkName, frames, self.frames),
            ("sent", Hook::Prerouting, Type::Ipv4, sent, self.sent),
            ("received", Hook::Postrouting, Type::Ipv4, received, self.received),
        ] {
            let set = Set { elements: elements.into_iter().collect(), ..Set::keys(&[Type::LinkName, second_field]) };
            batch.add_set(table, name, &set);
            batch.add_chain(table, name, &filter(hook, vec![key.in_set(name, Reg(0)).verdict(Verdict::Drop)]));
        }
        batch
    }
}

/// Matches frames with an IPv4 packet.
pub(crate) fn ipv4() -> Rule {
    Rule::new().meta(Meta::Protocol, CmpOp::Eq, &ETHERTYPE_IPV4)
}

pub(crate) fn table(name: &str) -> TableId {
    TableId::new(Family::Bridge, name)
}

pub(crate) fn filter(hook: Hook, rules: Vec<Rule>) -> Chain {
    Chain::base(ChainType::Filter, hook, 0, rules)
}
