//! Translates the plan's nftables rules and operations into expressions and batches for the kernel.
//!
//! Registers: a concatenated key is loaded into consecutive registers starting at 0. The result of a map lookup
//! replaces it.

pub(crate) mod content;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_net_kernel::nft::{
    self, Base, Batch, CmpOp, CtDirection, CtKey, Element, ElementData, Expr, Meta, NatKind, Numgen, Reg, Type,
    Verdict, ct_state, ct_status,
};
use skep_net_plan::{ChainKind, Data, Family, Field, Hook, IpNet, Ipv4Net, NftOp, Protocol, Rule, Value, key};

const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
const DNS: u16 = 53;
/// EtherTypes.
const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
/// Protocol number of ICMPv6, and the type of neighbour advertisements.
const ICMPV6: u8 = 58;
const ADVERTISEMENT: u8 = 136;
/// Every IPv6 link has addresses in this range.
const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);
/// The first two bytes of every endpoint's MAC address.
const OUI: [u8; 2] = [0x02, 0x42];

/// Translates the operations into one batch.
pub(crate) fn batch(ops: &[NftOp]) -> Batch {
    let mut batch = Batch::new();
    for op in ops {
        add(&mut batch, op);
    }
    batch
}

/// A transaction without effect. It only succeeds if the kernel can filter frames on bridges.
pub(crate) fn probe_bridge_filter() -> Batch {
    let table = nft::Table::new(nft::Family::Bridge, format!("skep-probe-{}", std::process::id()));
    let mut batch = Batch::new();
    batch.create_table(&table);
    batch.add_chain(&table, &nft::Chain::base("probe", nft::ChainType::Filter, nft::Hook::Prerouting, 0));
    batch.delete_table(&table);
    batch
}

/// The table with this family and name.
pub(crate) fn table(id: &(Family, String)) -> nft::Table {
    let family = match id.0 {
        Family::Ip => nft::Family::Ip,
        Family::Ip6 => nft::Family::Ip6,
        Family::Inet => nft::Family::Inet,
        Family::Netdev => nft::Family::Netdev,
        Family::Bridge => nft::Family::Bridge,
    };
    nft::Table::new(family, id.1.clone())
}

/// Translates the value of an element; `None`: a verdict that Skep doesn't use.
pub(crate) fn value(data: Option<ElementData>) -> Option<Value> {
    match data {
        None => Some(Value::None),
        Some(ElementData::Value(v)) => Some(Value::Bytes(v.bytes().to_vec())),
        Some(ElementData::Verdict(Verdict::Goto(chain))) => Some(Value::Goto(chain)),
        Some(ElementData::Verdict(_)) => None,
    }
}

fn add(batch: &mut Batch, op: &NftOp) {
    match op {
        NftOp::AddTable { table: t } => batch.add_table(&table(t)),
        NftOp::DelTable { table: t } => batch.delete_table(&table(t)),
        NftOp::AddChain { table: t, chain, base } => batch.add_chain(&table(t), &chain_of(chain, base.as_ref())),
        NftOp::FlushChain { table: t, chain } => batch.flush_chain(&table(t), chain),
        NftOp::DelChain { table: t, chain } => batch.delete_chain(&table(t), chain),
        NftOp::AddRule { table: t, chain, rule } => {
            let packets = Packets::of(t.0);
            let translated = expressions(rule, packets);
            let comment = content::comment(rule, &translated);
            batch.add_rule(&table(t), chain, &translated.comment(comment))
        }
        NftOp::AddSet { table: t, set, key, data } => batch.add_set(&table(t), &set_of(set, key, data)),
        NftOp::DelSet { table: t, set } => batch.delete_set(&table(t), set),
        NftOp::AddElements { table: t, set, elements } => {
            let elements: Vec<_> = elements.iter().map(|(key, value)| element(key, value)).collect();
            batch.add_elements(&table(t), set, &elements)
        }
        NftOp::DelElements { table: t, set, elements } => {
            let elements: Vec<_> = elements.iter().map(|(key, _)| element(key, &Value::None)).collect();
            batch.delete_elements(&table(t), set, &elements)
        }
    };
}

fn set_of(name: &str, key: &[Field], data: &Data) -> nft::Set {
    let data = match data {
        Data::None => None,
        Data::Value(fields) => Some(nft::Data::Values(types(fields))),
        Data::Verdict => Some(nft::Data::Verdict),
    };
    nft::Set { name: name.to_owned(), key: types(key), data, size: None }
}

fn types(fields: &[Field]) -> Vec<Type> {
    let type_of = |field: &Field| match field {
        Field::Proto => Type::Proto,
        Field::Port => Type::Port,
        Field::Ipv4 => Type::Ipv4,
        Field::Ipv6 => Type::Ipv6,
        Field::Slot => Type::Mark,
    };
    fields.iter().map(type_of).collect()
}

fn element(key: &[u8], value: &Value) -> Element {
    let data = match value {
        Value::None => None,
        Value::Bytes(bytes) => Some(ElementData::Value(nft::Value::raw(bytes.as_slice()))),
        Value::Goto(chain) => Some(ElementData::Verdict(Verdict::Goto(chain.clone()))),
    };
    Element { key: nft::Value::raw(key), data }
}

fn chain_of(name: &str, base: Option<&skep_net_plan::Base>) -> nft::Chain {
    let Some(base) = base else { return nft::Chain::regular(name) };
    let kind = match base.kind {
        ChainKind::Nat => nft::ChainType::Nat,
        ChainKind::Filter => nft::ChainType::Filter,
        ChainKind::Route => nft::ChainType::Route,
    };
    let hook = match base.hook {
        Hook::Prerouting => nft::Hook::Prerouting,
        Hook::Input => nft::Hook::Input,
        Hook::Forward => nft::Hook::Forward,
        Hook::Output => nft::Hook::Output,
        Hook::Postrouting => nft::Hook::Postrouting,
        Hook::Ingress => nft::Hook::Ingress(base.device.clone().unwrap_or_default()),
        Hook::Egress => nft::Hook::Egress(base.device.clone().unwrap_or_default()),
    };
    nft::Chain::base(name, kind, hook, base.priority)
}

/// The address family of a rule's packets: addresses have 4 or 16 bytes, and registers 4.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Packets {
    Ipv4,
    Ipv6,
}

impl Packets {
    /// The packets of a table's family.
    fn of(family: Family) -> Self {
        if family == Family::Ip6 { Self::Ipv6 } else { Self::Ipv4 }
    }

    /// The register `n` after an address that starts at register 0.
    fn after_address(self, n: u8) -> Reg {
        Reg(n + if self == Self::Ipv6 { 4 } else { 1 })
    }

    fn load_source(self, rule: nft::Rule, to: Reg) -> nft::Rule {
        let (offset, len) = if self == Self::Ipv6 { (8, 16) } else { (12, 4) };
        rule.expr(Expr::Payload { base: Base::Network, offset, len, to })
    }

    fn load_destination(self, rule: nft::Rule, to: Reg) -> nft::Rule {
        let (offset, len) = if self == Self::Ipv6 { (24, 16) } else { (16, 4) };
        rule.expr(Expr::Payload { base: Base::Network, offset, len, to })
    }

    /// Translates the connection's source or destination to the address in register 0, and optionally the port after
    /// it.
    fn translate(self, rule: nft::Rule, kind: NatKind, with_port: bool) -> nft::Rule {
        let port = with_port.then(|| self.after_address(0));
        rule.expr(Expr::Nat { kind, v6: self == Self::Ipv6, address: Some(Reg(0)), port })
    }
}

/// The kernel's expressions for a rule.
fn expressions(rule: &Rule, packets: Packets) -> nft::Rule {
    let new = nft::Rule::new;
    let dnat = |rule, with_port| packets.translate(rule, NatKind::Dnat, with_port);
    let next = |to, n: u32| Expr::Numgen { to, kind: Numgen::Incremental, modulus: n.max(1), offset: 0 };
    let load = |base, offset, len| Expr::Payload { base, offset, len, to: Reg(0) };
    let compare = |op, value: &[u8]| Expr::Cmp { reg: Reg(0), op, value: value.to_vec() };
    let of_type = |ethertype: [u8; 2]| new().expr(load(Base::Link, 12, 2)).expr(compare(CmpOp::Eq, &ethertype));
    match rule {
        Rule::KeepLoopback => {
            let value = Ipv6Addr::LOCALHOST.octets().to_vec();
            let to_loopback =
                packets.load_destination(new(), Reg(0)).expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Eq, value });
            to_loopback.verdict(Verdict::Accept)
        }
        Rule::PublishedPorts => dnat(proto_port(new().to_local_address()).map("mesh", Reg(0), Reg(0)), false),
        Rule::HostPorts => dnat(proto_port(new().to_local_address()).map("hostports", Reg(0), Reg(0)), true),
        Rule::BoundPorts { own } => {
            let to_node = new().to_local_address();
            let first_byte = Expr::Payload { base: Base::Network, offset: 16, len: 1, to: Reg(0) };
            let is_loopback = LOOPBACK.addr().octets()[..1].to_vec();
            // For IPv6, the kernel already drops packets from outside to the loopback address.
            let allowed = match *own || packets == Packets::Ipv6 {
                true => to_node,
                false => to_node.expr(first_byte).expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: is_loopback }),
            };
            dnat(destination(allowed, packets).map("boundports", Reg(0), Reg(0)), true)
        }
        Rule::OnlyFrom { protocol, port, from } => {
            let to_port = new().to_local_address().meta(Meta::L4Proto, CmpOp::Eq, [protocol.number()]);
            let strangers = from.iter().fold(to_port.destination_port(*port), |rule, range| rule.source_not_in(*range));
            strangers.verdict(Verdict::Drop)
        }
        Rule::LoopbackSource { out, to } => {
            snat(new().oif_name(out).ip_source(LOOPBACK.addr(), LOOPBACK.prefix_len()), *to)
        }
        Rule::GatewaySource { out, from, to } => snat(new().oif_name(out).source_in(*from), *to),
        Rule::BridgeHairpin { bridge, from } => {
            new().oif_name(bridge).source_in(*from).ct_bits(CtKey::Status, ct_status::DST_NAT).masquerade()
        }
        Rule::Egress { bridge, from } => {
            new().source_in(*from).meta(Meta::OifName, CmpOp::Ne, name(bridge)).masquerade()
        }
        Rule::EgressFrom { bridge, from, to } => {
            snat(new().source_in(*from).meta(Meta::OifName, CmpOp::Ne, name(bridge)), *to)
        }
        Rule::DropLoopback { link } => {
            new().iif_name(link).ip_destination(LOOPBACK.addr(), LOOPBACK.prefix_len()).verdict(Verdict::Drop)
        }
        Rule::Resolver { to, port } => new()
            .ip_destination(*to, 32)
            .destination_port(DNS)
            .load(Reg(0), to.octets())
            .load(Reg(1), port.to_be_bytes())
            .dnat(Reg(0), Some(Reg(1))),
        Rule::Confine { link } => {
            new().iif_name(link).meta(Meta::OifName, CmpOp::Ne, name(link)).verdict(Verdict::Drop)
        }
        Rule::AcceptWithin { link } => new().iif_name(link).oif_name(link).verdict(Verdict::Accept),
        Rule::AcceptAnswers { out } => new().oif_name(out).ct_direction(true).verdict(Verdict::Accept),
        Rule::AcceptTranslated { out } => {
            new().oif_name(out).ct_bits(CtKey::Status, ct_status::DST_NAT).verdict(Verdict::Accept)
        }
        Rule::AcceptOut { out } => new().oif_name(out).verdict(Verdict::Accept),
        Rule::AcceptOpenPorts { from, out } => {
            let passing = from.iter().fold(new().oif_name(out), |rule, from| rule.iif_name(from));
            destination(passing, packets).in_set("openports", Reg(0)).verdict(Verdict::Accept)
        }
        Rule::DropOut { out } => new().oif_name(out).verdict(Verdict::Drop),
        Rule::AcceptBridges { incoming } => {
            let kind = if *incoming { Meta::IifKind } else { Meta::OifKind };
            new().meta(kind, CmpOp::Eq, name("bridge")).verdict(Verdict::Accept)
        }
        Rule::DropBetweenOthers { prefix, bridge } => {
            let others = [Meta::IifName, Meta::OifName].into_iter().fold(new(), |rule, link| {
                // If the value is shorter than a name, the kernel only compares the prefix.
                rule.meta(link, CmpOp::Ne, prefix.as_bytes().to_vec()).meta(link, CmpOp::Ne, name(bridge))
            });
            others.verdict(Verdict::Drop)
        }
        // Isolation of containers on a bridge.
        Rule::ArpToGatewayOnly { ports } => {
            let kind = Expr::Payload { base: Base::Link, offset: 12, len: 2, to: Reg(0) };
            let is_arp = Expr::Cmp { reg: Reg(0), op: CmpOp::Eq, value: ARP.to_vec() };
            let ours = new().meta(Meta::IifName, CmpOp::Eq, ports.as_bytes().to_vec());
            ours.expr(kind).expr(is_arp).verdict(Verdict::Drop)
        }
        Rule::GatewayOnly { ports, gateway } => {
            let link = |offset, len| Expr::Payload { base: Base::Link, offset, len, to: Reg(0) };
            let differs = |value: &[u8]| Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: value.to_vec() };
            // If the value is shorter than a name, the kernel only compares the prefix.
            let ours = new().meta(Meta::IifName, CmpOp::Eq, ports.as_bytes().to_vec());
            let others = ours.expr(link(12, 2)).expr(differs(&ARP)).expr(link(0, 6)).expr(differs(&gateway.0));
            others.verdict(Verdict::Drop)
        }
        // VXLAN between the nodes.
        Rule::VxlanFrom { link, port } => udp_to(new().iif_name(link), *port).verdict(Verdict::Drop),
        Rule::AllowFragments { port } => {
            let udp = new().meta(Meta::Protocol, CmpOp::Eq, IPV4).l4proto(Protocol::Udp.number());
            let others = [*port, port.saturating_add(1)].iter().fold(udp, |rule, port| {
                let differs = Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: port.to_be_bytes().to_vec() };
                rule.load_destination_port(Reg(0)).expr(differs)
            });
            let field = (Base::Network, 6, 2);
            let whole = Expr::Payload { base: field.0, offset: field.1, len: field.2, to: Reg(0) };
            // Clears the "don't fragment" bit.
            let allowed = Expr::Bitwise { from: Reg(0), to: Reg(0), mask: vec![0xbf, 0xff], xor: vec![0, 0] };
            packets.load_source(others, Reg(0)).in_set("peers", Reg(0)).expr(whole).expr(allowed).expr(
                Expr::PayloadSet {
                    base: field.0,
                    offset: field.1,
                    len: field.2,
                    from: Reg(0),
                    checksum: Some(nft::Checksum { offset: 10, pseudo_header: false }),
                },
            )
        }
        Rule::VxlanFromStrangers { port } => packets
            .load_source(udp_to(new(), *port), Reg(0))
            .expr(Expr::Lookup { set: "peers".into(), key: Reg(0), invert: true })
            .verdict(Verdict::Drop),
        Rule::VxlanToPeers { link, port } => packets
            .load_destination(udp_to(new().iif_name(link), *port), Reg(0))
            .in_set("peers", Reg(0))
            .verdict(Verdict::Drop),
        Rule::ServedAt { link, subnet, to } => {
            let others = new().iif_name(link).meta(Meta::L4Proto, CmpOp::Ne, [Protocol::Tcp.number()]);
            let beyond = others.source_not_in(*subnet).load(Reg(0), key::addr(*to));
            packets.translate(beyond, NatKind::Dnat, false)
        }
        Rule::SourceOf { link, keep } => packets
            .load_source(new().oif_name(link), Reg(0))
            .expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: key::addr(*keep) })
            .masquerade(),
        // Balancers, and replies of containers to them.
        Rule::PortFront { link } => proto_port(new().iif_name(link)).verdict_map("ports", Reg(0)),
        Rule::VipFront { link } => packets.load_destination(new().iif_name(link), Reg(0)).verdict_map("vips", Reg(0)),
        Rule::MarkPort { link } => {
            let marked = proto_port(new().iif_name(link)).map("port-marks", Reg(0), Reg(0));
            marked.expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
        }
        Rule::MarkVip { link } => {
            let called = packets.load_destination(new().iif_name(link), Reg(0)).load_l4proto(packets.after_address(0));
            called.map("vip-marks", Reg(0), Reg(0)).expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
        }
        Rule::PickPort { n } => {
            let chosen = proto_port(new()).expr(next(Reg(2), *n)).map("port-slots", Reg(0), Reg(0));
            packets.translate(chosen, NatKind::Dnat, true)
        }
        Rule::PickVip { n } => {
            let key = packets.load_destination(new(), Reg(0)).expr(next(packets.after_address(0), *n));
            packets.translate(key.map("vip-slots", Reg(0), Reg(0)), NatKind::Dnat, false)
        }
        Rule::Hairpin { link, to } => {
            let source = packets.load_source(new().oif_name(link), Reg(0));
            snat(packets.load_destination(source, packets.after_address(0)).in_set("hairpin", Reg(0)), *to)
        }
        Rule::AcceptReplies { from, to } => {
            new().iif_name(from).oif_name(to).ct_direction(true).verdict(Verdict::Accept)
        }
        Rule::DropForward { from, to } => new().iif_name(from).oif_name(to).verdict(Verdict::Drop),
        Rule::ZoneFromMac { link } => from_endpoint(new().iif_name(link))
            .expr(Expr::Payload { base: Base::Link, offset: 10, len: 2, to: Reg(0) })
            .expr(Expr::CtZone { from: Reg(0), direction: CtDirection::Original }),
        Rule::Callers { link, only } => {
            let new_connection = new().iif_name(link).ct_direction(false).ct_bits(CtKey::State, ct_state::NEW);
            packets
                .load_source(new_connection, Reg(0))
                .expr(Expr::Lookup { set: "callers".into(), key: Reg(0), invert: *only })
                .verdict(Verdict::Drop)
        }
        Rule::MarkFromMac { link } => {
            from_endpoint(new().iif_name(link).ct_direction(false).ct_bits(CtKey::State, ct_state::NEW))
                .expr(Expr::Payload { base: Base::Link, offset: 8, len: 4, to: Reg(0) })
                .expr(Expr::CtSet { key: CtKey::Mark, from: Reg(0) })
        }
        Rule::MarkReply => new()
            .ct_direction(true)
            .expr(Expr::Ct { key: CtKey::Mark, direction: None, to: Reg(0) })
            .expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: vec![0; 4] })
            .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) }),
        Rule::MacFromMark => new().meta(Meta::Mark, CmpOp::Ne, [0; 4]).expr(Expr::PayloadSet {
            base: Base::Link,
            offset: 2,
            len: 4,
            from: Reg(0),
            checksum: None,
        }),
        // Source addresses of frames from a container.
        Rule::OtherMac { mac } => {
            new().expr(load(Base::Link, 6, 6)).expr(compare(CmpOp::Ne, &mac.0)).verdict(Verdict::Drop)
        }
        Rule::OtherSource { address: IpAddr::V4(address) } => {
            of_type(IPV4).source_not_in(IpNet::from(IpAddr::from(*address))).verdict(Verdict::Drop)
        }
        Rule::OtherSource { address } => {
            let ranges = [IpNet::from(*address), LINK_LOCAL, IpNet::from(IpAddr::from(Ipv6Addr::UNSPECIFIED))];
            ranges.into_iter().fold(of_type(IPV6), nft::Rule::source_not_in).verdict(Verdict::Drop)
        }
        Rule::OtherFrame => {
            let ethertype = new().expr(load(Base::Link, 12, 2));
            let others = [IPV4, ARP, IPV6].iter().fold(ethertype, |rule, known| rule.expr(compare(CmpOp::Ne, known)));
            others.verdict(Verdict::Drop)
        }
        Rule::OtherNeighbour { address } => {
            let message = of_type(IPV6).l4proto(ICMPV6).expr(load(Base::Transport, 0, 1));
            let target = message.expr(compare(CmpOp::Eq, &[ADVERTISEMENT])).expr(load(Base::Transport, 8, 16));
            let others = target.expr(compare(CmpOp::Ne, &address.octets())).expr(load(Base::Transport, 8, 2));
            others.expr(compare(CmpOp::Ne, &[0xfe, 0x80])).verdict(Verdict::Drop)
        }
        Rule::OtherArp { address } => {
            let sender = of_type(ARP).expr(load(Base::Network, 14, 4));
            sender.expr(compare(CmpOp::Ne, &address.octets())).verdict(Verdict::Drop)
        }
    }
}

/// Loads protocol and destination port: the first fields of all keys with a port.
fn proto_port(rule: nft::Rule) -> nft::Rule {
    rule.load_l4proto(Reg(0)).load_destination_port(Reg(1))
}

/// Loads destination address, protocol and destination port.
fn destination(rule: nft::Rule, packets: Packets) -> nft::Rule {
    let address = packets.load_destination(rule, Reg(0)).load_l4proto(packets.after_address(0));
    address.load_destination_port(packets.after_address(1))
}

fn udp_to(rule: nft::Rule, port: u16) -> nft::Rule {
    rule.l4proto(Protocol::Udp.number()).destination_port(port)
}

/// Matches source MAC addresses that start with 02:42.
fn from_endpoint(rule: nft::Rule) -> nft::Rule {
    rule.expr(Expr::Payload { base: Base::Link, offset: 6, len: 2, to: Reg(0) }).expr(Expr::Cmp {
        reg: Reg(0),
        op: CmpOp::Eq,
        value: OUI.to_vec(),
    })
}

fn snat(rule: nft::Rule, to: IpAddr) -> nft::Rule {
    let packets = if to.is_ipv4() { Packets::Ipv4 } else { Packets::Ipv6 };
    packets.translate(rule.load(Reg(0), key::addr(to)), NatKind::Snat, false)
}

/// A link's name in the kernel's format: 16 bytes, padded with zeros.
fn name(link: &str) -> Vec<u8> {
    let mut bytes = link.as_bytes().to_vec();
    bytes.resize(16, 0);
    bytes
}
