//! Drops some of the packets between nodes: a random share, or the large ones. As with partitions, the rules are at the
//! ports of the switch, and [`Lab::heal`] removes them. They need no network emulator.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use skep_net_kernel::nft::{Base, Batch, Expr, Field, Hook, Numgen, Reg, Rule, Set, Type, Value, Verdict, concatenate};

use crate::partition::{LOSS, MTU, UDP, filter, ipv4, table};
use crate::topology::{Host, interface_name};
use crate::{Lab, netlink, switch};

/// No interface of a lab sends larger packets.
const MAX_PACKET: u16 = 1500;
/// The offset of the total length in an IPv4 header.
const LENGTH_OFFSET: u32 = 2;
/// The set of the values for which a packet is dropped.
const DROPPED: &str = "dropped";

impl Lab {
    /// Drops `percent` of the packets in each of these directions, given as sender and receiver. Replaces an earlier
    /// loss.
    pub fn lose_packets(&self, directions: &[(&str, &str)], percent: u8) -> Result<()> {
        let mut rules = Rules::default();
        for (sender, receiver) in directions {
            rules.add_direction(self.host(sender)?, self.host(receiver)?)?;
        }
        let numbers = (0..u32::from(percent)).map(|number| (number.to_ne_bytes().to_vec(), Value::None));
        let dropped = Set { elements: numbers.collect(), ..Set::keys(&[Type::Mark]) };
        let random = Expr::Numgen { to: Reg(0), kind: Numgen::Random, modulus: 100, offset: 0 };
        self.apply(&rules.batch(LOSS, &dropped, |rule| rule.expr(random.clone())))
    }

    /// Drops the UDP packets from and to a node that have more than `mtu` bytes, and sends no ICMP error. TCP passes,
    /// as on a link whose router clamps the MSS. Replaces an earlier limit.
    pub fn limit_mtu(&self, node: &str, mtu: u16) -> Result<()> {
        for sender in self.nodes() {
            let link = interface_name(self.host(&sender)?.swarm_interface());
            switch::on(&self.init(&sender)?, async |handle| {
                netlink::disable_segmentation_offload(handle, &link).await
            })?;
        }
        let port = swarm_port(self.host(node)?);
        let rules = Rules { sent: vec![ipv4().iif_name(&port)], received: vec![ipv4().oif_name(&port)] };
        let lengths = (mtu..=MAX_PACKET).skip(1).map(|length| (concatenate(&[Field::Port(length)]), Value::None));
        let dropped = Set { elements: lengths.collect(), ..Set::keys(&[Type::Port]) };
        self.apply(&rules.batch(MTU, &dropped, |rule| rule.l4proto(UDP).load_payload(Base::Network, LENGTH_OFFSET, 2)))
    }
}

/// Matches for the packets that enter the switch from a node, and for those that leave it to a node.
#[derive(Debug, Default)]
struct Rules {
    sent: Vec<Rule>,
    received: Vec<Rule>,
}

impl Rules {
    /// Matches each packet once, at the end where the address of the other end identifies that node.
    fn add_direction(&mut self, sender: &Host, receiver: &Host) -> Result<()> {
        let address = |host: &Host| IpAddr::from(host.swarm_address()).into();
        if receiver.is_visible_to(sender) {
            self.sent.push(ipv4().iif_name(&swarm_port(sender)).destination_in(address(receiver)));
            return Ok(());
        }
        ensure!(sender.is_visible_to(receiver), "{} has no direct network path to {}", sender.name, receiver.name);
        self.received.push(ipv4().oif_name(&swarm_port(receiver)).source_in(address(sender)));
        Ok(())
    }

    /// Replaces the content of a table. It drops a matched packet if `load` puts a value of `dropped` into register 0.
    fn batch(self, name: &str, dropped: &Set, load: impl Fn(Rule) -> Rule) -> Batch {
        let (table, mut batch) = (table(name), Batch::new());
        batch.reset_table(&table);
        batch.add_set(&table, DROPPED, dropped);
        for (chain, hook, rules) in
            [("sent", Hook::Prerouting, self.sent), ("received", Hook::Postrouting, self.received)]
        {
            let rules = rules.into_iter().map(|rule| load(rule).in_set(DROPPED, Reg(0)).verdict(Verdict::Drop));
            batch.add_chain(&table, chain, &filter(hook, rules.collect()));
        }
        batch
    }
}

/// The port of the switch that carries a node's traffic to the other nodes.
fn swarm_port(host: &Host) -> String {
    switch::ports(host).nth(host.swarm_interface()).unwrap_or_default()
}
