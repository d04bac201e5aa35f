//! What the rules of other programs do with packets, and what Skep adds to them.

use std::collections::BTreeMap;

use skep_nftables::Verdict::{Accept, Drop, Goto, Jump, Return};
use skep_nftables::{Base, CtKey, ForeignChain, Instruction, Meta, TableId, Verdict, ct_state};

use super::*;

/// A rule: its conditions and its verdict.
type Line = Vec<Instruction>;

fn index(link: &str) -> Option<u32> {
    [("lo", 1), ("eth0", 2), ("eth1", 3)].into_iter().find(|(name, _)| *name == link).map(|(_, index)| index)
}

fn meta(key: Meta, value: &[u8]) -> Line {
    let equal = Instruction::Equal { from: 0, value: value.to_vec(), invert: false };
    vec![Instruction::Meta { key: key as u32, to: 0 }, equal]
}

fn tcp_port(port: u16) -> Line {
    let load = Instruction::Payload { base: Base::Transport as u32, offset: 2, len: 2, to: 0 };
    let equal = Instruction::Equal { from: 0, value: port.to_be_bytes().to_vec(), invert: false };
    [meta(Meta::L4Proto, &[6]), vec![load, equal]].concat()
}

fn established() -> Line {
    vec![
        Instruction::Ct { key: CtKey::State as u32, to: 0 },
        Instruction::Bitwise { from: 0, to: 0, mask: ct_state::ESTABLISHED.to_ne_bytes().to_vec(), xor: vec![0; 4] },
        Instruction::Equal { from: 0, value: vec![0; 4], invert: true },
    ]
}

fn when(conditions: Line, verdict: Verdict) -> Line {
    [conditions, always(verdict)].concat()
}

fn always(verdict: Verdict) -> Line {
    vec![Instruction::Verdict(verdict)]
}

/// The table of iptables with one base chain. The handles of each chain count from 0.
fn table(hook: Hook, drops: bool, base: Vec<Line>, others: Vec<(&str, Vec<Line>)>) -> ForeignTable {
    let name = if hook == Hook::Input { iptables::INPUT } else { iptables::FORWARD };
    let chain = |rules: Vec<Line>| ForeignChain { rules: (0..).zip(rules).collect(), ..ForeignChain::default() };
    let mut chains: BTreeMap<_, _> = others.into_iter().map(|(name, rules)| (name.to_owned(), chain(rules))).collect();
    chains.insert(name.to_owned(), ForeignChain { hook: Some(hook), drops, ..chain(base) });
    ForeignTable { id: TableId::new(Family::Ip, "filter"), chains, sets: BTreeMap::new() }
}

fn links() -> Links {
    Links::new(&Config::default(), "172.19.0.0/16".parse().ok())
}

#[test]
fn a_packet_counts_as_dropped_only_if_no_way_accepts_it() {
    let unknown = |verdict| when(vec![Instruction::Unknown], verdict);
    let (jump, goto) = (always(Jump("other".into())), always(Goto("other".into())));
    let from_index = |index: u32| when(meta(Meta::Iif, &index.to_ne_bytes()), Accept);
    // The policy drops, the base chain, the other chain, and the packet is dropped.
    let cases = [
        ("the policy", true, vec![], vec![], true),
        ("no rule", false, vec![], vec![], false),
        ("its port", true, vec![when(tcp_port(2377), Accept)], vec![], false),
        ("another port", true, vec![when(tcp_port(22), Accept)], vec![], true),
        ("replies", true, vec![when(established(), Accept)], vec![], true),
        ("the index of another link", true, vec![from_index(1)], vec![], true),
        ("the index of its link", true, vec![from_index(2)], vec![], false),
        ("a prefix of its link", true, vec![when(meta(Meta::IifName, b"eth"), Accept)], vec![], false),
        ("an unknown acceptance", true, vec![unknown(Accept)], vec![], false),
        ("an unknown drop", false, vec![unknown(Drop)], vec![], false),
        ("a drop in another chain", false, vec![jump.clone(), always(Accept)], vec![always(Drop)], true),
        ("a jump returns", true, vec![jump.clone(), always(Accept)], vec![always(Return), always(Drop)], false),
        ("a goto does not", true, vec![goto, always(Accept)], vec![], true),
        ("a loop", true, vec![jump.clone()], vec![jump], false),
    ];
    let packet = Packet {
        family: Family::Ip,
        incoming: Some("eth0"),
        outgoing: None,
        indexes: &index,
        source: None,
        protocol: Protocol::Tcp,
        port: Some(2377),
        is_translated: false,
        is_tracked: true,
    };
    for (what, drops, base, other, expected) in cases {
        let table = table(Hook::Input, drops, base, vec![("other", other)]);
        assert_eq!(dropping_chain(&table, &Hook::Input, packet).is_some(), expected, "{what}");
    }
}

#[test]
fn a_port_is_closed_if_it_is_closed_on_each_link() {
    let from_index = |index: u32| when(meta(Meta::Iif, &index.to_ne_bytes()), Accept);
    let usual = [from_index(1), when(established(), Accept), when(tcp_port(22), Accept)];
    let ports = vec![(Protocol::Tcp, 2377), (Protocol::Udp, 4789)];
    let wanted = NodePorts { ports, family: Family::Ip, peer: None };
    let cases = [
        (None, Some("2377/tcp, 4789/udp")),
        (Some(when(tcp_port(4789), Accept)), Some("2377/tcp, 4789/udp")),
        (Some(when(tcp_port(2377), Accept)), Some("4789/udp")),
        (Some(from_index(3)), None),
    ];
    for (rule, expected) in cases {
        let table = table(Hook::Input, true, usual.iter().cloned().chain(rule).collect(), vec![]);
        let found = closed_ports(&[table], &wanted, &["eth0".into(), "eth1".into()], &index);
        let expected = expected.map(|ports| format!("the chain ip filter INPUT closes {ports} for other nodes"));
        assert_eq!(found.into_iter().next().map(|obstacle| obstacle.message), expected);
    }
}

#[test]
fn the_jump_comes_once_and_directly_before_the_default() {
    let admitted = Admitted { links: links(), listeners: BTreeSet::new() };
    let names: [&[u8]; 3] = [b"skep-gw\0", b"skepi", b"skepn"];
    let own = [Meta::OifName, Meta::IifName].map(|key| names.map(|name| when(meta(key, name), Accept))).concat();
    let (jump, other) = (always(Jump("SKEP-FORWARD".into())), when(tcp_port(22), Accept));
    let logging = always(Jump("ufw-after-logging-forward".into()));
    // The policy drops, FORWARD, Skep's chain, and the jumps to remove with the rule after the new one.
    let cases = [
        ("all is accepted", false, vec![other.clone()], None, None),
        ("the policy drops", true, vec![other.clone()], None, Some((vec![], None))),
        ("a final drop", false, vec![other.clone(), always(Drop)], None, Some((vec![], Some(1)))),
        ("ufw", true, vec![logging, other.clone()], None, Some((vec![], Some(0)))),
        ("current", true, vec![other.clone(), jump.clone()], Some(own.clone()), None),
        ("an inserted drop", true, vec![always(Drop), other.clone(), jump.clone()], Some(own.clone()), None),
        ("an appended drop", true, vec![jump.clone(), always(Drop)], Some(own.clone()), None),
        ("a later rule", true, vec![jump.clone(), other], Some(own.clone()), Some((vec![0], None))),
        ("two jumps", true, vec![jump.clone(), jump.clone()], Some(own), Some((vec![0, 1], None))),
        ("flushed", true, vec![jump], Some(vec![]), Some((vec![0], None))),
    ];
    for (what, drops, base, own, expected) in cases {
        let has_chain = own.is_some();
        let table = table(Hook::Forward, drops, base, Vec::from_iter(own.map(|rules| ("SKEP-FORWARD", rules))));
        let edit = iptables::edits(&table, Some(&admitted)).pop();
        assert_eq!(edit.map(|edit| (edit.old_jumps, edit.before)), expected, "{what}");
        assert_eq!(iptables::edits(&table, None).pop().map(|edit| edit.rules), has_chain.then_some(None), "{what}");
    }
}

#[test]
fn links_with_similar_names_are_not_skeps() {
    let (config, links) = (Config::default(), links());
    let is_admitted = |link: &str| links.patterns().any(|pattern| covers(pattern, link));
    for link in [config.gateway_bridge.clone(), config.ingress_link("a"), config.bridge_link("a")] {
        assert!(is_admitted(&link) && config.is_container_link(&link), "{link}");
    }
    for link in ["skep0", "skep-vpn", "skep-gw2", "br-lan"] {
        assert!(!is_admitted(link) && !config.is_container_link(link), "{link}");
    }
}

#[test]
fn only_rules_that_accept_forwarded_packets_satisfy_iptables_legacy() {
    let both = |chain: &str, link: &str| format!("-A {chain} -i {link} -j ACCEPT\n-A {chain} -o {link} -j ACCEPT\n");
    let cases = [
        (String::new(), true),
        ("-A INPUT -i skep+ -j ACCEPT\n".to_owned(), true),
        ("-A FORWARD -i skep-gw -j ACCEPT\n".to_owned(), true),
        (both("FORWARD", "skep-gw"), false),
        (both("FORWARD", "skep+"), false),
        (both("FORWARD !", "skep+"), true),
        (both("FORWARD", "skep+").replace("ACCEPT", "DROP"), true),
        ("-A FORWARD -j REJECT\n".to_owned() + &both("FORWARD", "skep+"), true),
        (both("user", "skep+"), true),
        ("-A FORWARD -j user\n".to_owned() + &both("user", "skep+"), false),
    ];
    for (rules, expected) in cases {
        assert_eq!(blocked_by_legacy(&format!("-P FORWARD DROP\n{rules}"), &links()).is_some(), expected, "{rules}");
    }
    assert_eq!(blocked_by_legacy("-P FORWARD ACCEPT\n", &links()), None);
}

#[test]
fn vxlan_is_tracked_only_for_a_firewall_that_requires_a_state() {
    let udp = || meta(Meta::L4Proto, &[17]);
    let new = || vec![Instruction::State { new: true, translated: false }];
    for (what, rules, expected) in [
        ("the port is open", vec![when(established(), Accept), when(udp(), Accept)], false),
        ("it is open for new connections", vec![when([udp(), new()].concat(), Accept)], true),
        ("it is closed", vec![when(established(), Accept)], false),
    ] {
        let (tables, peer) = ([table(Hook::Input, true, rules, Vec::new())], IpAddr::from([192, 0, 2, 2]));
        assert_eq!(needs_tracked_vxlan(&tables, (peer, 4789), &["eth0".into()], &index), expected, "{what}");
    }
}
