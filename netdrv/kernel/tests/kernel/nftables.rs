//! Tests of nftables: atomic batches, all expressions, reading back, and changes by other programs.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::io::Errno;
use skep_net_kernel::link::{Handle, VethEnd};
use skep_net_kernel::nft::{
    Base, Batch, Chain, ChainInfo, ChainType, Checksum, CmpOp, CtDirection, CtKey, Element, Error, Expr, Family,
    FibAddress, Field, Hook, Meta, NatKind, Numgen, Reg, Reject, Rule, Set, Socket, TableId, Type, Value, Verdict,
    concatenate, ct_state, ct_status, digest,
};
use skep_net_kernel::ns::Namespace;

fn open() -> Result<(Namespace, Socket)> {
    let namespace = Namespace::create_unnamed()?;
    let socket = Socket::open(&namespace)?;
    Ok((namespace, socket))
}

fn skep() -> TableId {
    TableId::new(Family::Ip, "skep")
}

fn endpoint(slot: u32, last: u8) -> Element {
    let key = [Field::Address(Ipv4Addr::new(10, 0, 0, 50).into()), Field::Proto(6), Field::Port(80), Field::Mark(slot)];
    (
        concatenate(&key),
        Value::Bytes(concatenate(&[Field::Address(Ipv4Addr::new(10, 0, 0, last).into()), Field::Port(8080)])),
    )
}

fn endpoints() -> Set {
    Set::map(&[Type::Ipv4, Type::Proto, Type::Port, Type::Mark], &[Type::Ipv4, Type::Port])
}

/// Output of `nft list ruleset`; `None` if the program is not installed.
fn listing(namespace: &Namespace) -> Result<Option<String>> {
    match namespace.run(|| Command::new("nft").args(["-nn", "list", "ruleset"]).output())? {
        Ok(output) => {
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(Some(String::from_utf8(output.stdout)?))
        }
        Err(_) => {
            println!("UNTESTED: what the nft program shows, as it is not installed");
            Ok(None)
        }
    }
}

#[test]
fn a_table_is_created_read_back_and_removed() -> Result<()> {
    let (_namespace, mut socket) = open()?;
    let table = skep();
    let mut batch = Batch::new();
    batch.add_table(&table).add_set(&table, "endpoints", &endpoints()).add_elements(
        &table,
        "endpoints",
        &[endpoint(0, 11), endpoint(1, 12)],
    );
    batch.add_set(&table, "ports", &Set::keys(&[Type::Port])).add_elements(
        &table,
        "ports",
        &[(concatenate(&[Field::Port(80)]), Value::None)],
    );
    batch.add_set(&table, "counts", &Set::verdicts(&[Type::Mark]));
    batch.add_chain(&table, "two", &Chain::default());
    batch.add_chain(&table, "pre", &Chain::base(ChainType::Nat, Hook::Prerouting, -100, Vec::new()));
    let two = (concatenate(&[Field::Mark(2)]), Value::Verdict(Verdict::Goto("two".into())));
    batch.add_elements(&table, "counts", std::slice::from_ref(&two));
    let first = Rule::tagged("first").iif_name("gw0").load(Reg(3), &[2, 0, 0, 0]).verdict_map("counts", Reg(3));
    batch.add_rule(&table, "pre", &first);
    batch.add_rule(&table, "pre", &Rule::new().expr(Expr::Counter).verdict(Verdict::Return));
    batch.commit(&mut socket)?;

    let tables = socket.tables()?;
    assert_eq!(tables.iter().map(|table| &table.table).collect::<Vec<_>>(), [&table]);
    let chains = socket.chains(&table)?;
    let pre = chains.iter().find(|chain| chain.name == "pre").expect("the chain");
    assert_eq!(pre.hook, Some((0, -100, None)));
    let rules = socket.rules(&table)?;
    assert_eq!(
        rules.iter().map(|rule| (rule.chain.as_str(), rule.tag_and_digest())).collect::<Vec<_>>(),
        [("pre", ("first", Some(digest(&first)))), ("pre", ("", None))]
    );
    assert_eq!(rules[1].comment, None);
    assert_eq!(rules[1].expressions, ["counter", "immediate"]);
    let mut found = socket.elements(&table, "endpoints")?;
    found.sort();
    assert_eq!(found, [endpoint(0, 11), endpoint(1, 12)]);
    assert_eq!(socket.elements(&table, "counts")?, [two]);
    let chain = |kind, hook, priority| Chain::base(kind, hook, priority, Vec::new());
    let wanted = chain(ChainType::Nat, Hook::Prerouting, -100);
    assert!(pre.is_like(&wanted) && !pre.is_like(&Chain::default()));
    for other in [
        chain(ChainType::Filter, Hook::Prerouting, -100),
        chain(ChainType::Nat, Hook::Output, -100),
        chain(ChainType::Nat, Hook::Prerouting, -99),
    ] {
        assert!(!pre.is_like(&other), "{other:?}");
    }
    assert!(!ChainInfo { accepts: false, ..pre.clone() }.is_like(&wanted), "another policy");
    let sets = socket.sets(&table)?;
    let is_like = |name: &str, set: Set| sets.iter().any(|found| found.name == name && found.is_like(&set));
    assert!(is_like("ports", Set::keys(&[Type::Port])) && is_like("counts", Set::verdicts(&[Type::Mark])));
    assert!(!is_like("ports", Set::keys(&[Type::Mark])) && !is_like("counts", Set::keys(&[Type::Mark])));
    assert!(!is_like("counts", Set::map(&[Type::Mark], &[Type::Ipv4])));
    assert_eq!(
        sets.iter().map(|set| (set.name.as_str(), set.map, set.key_len)).collect::<Vec<_>>(),
        [("endpoints", true, 16), ("ports", false, 2), ("counts", true, 4)]
    );

    Batch::new().delete_rule(&table, "pre", rules[0].handle).commit(&mut socket)?;
    assert_eq!(socket.rules(&table)?, rules[1..]);
    Batch::new().flush_table(&table).delete_set(&table, "counts").delete_chain(&table, "two").commit(&mut socket)?;
    assert_eq!(socket.rules(&table)?, []);
    let mut remove = Batch::new();
    remove.remove_table(&table);
    remove.commit(&mut socket)?;
    remove.commit(&mut socket)?;
    assert_eq!(socket.tables()?, []);
    let error = socket.elements(&table, "endpoints").unwrap_err();
    assert!(error.is_not_found(), "{error}");
    Ok(())
}

#[test]
fn a_failed_batch_changes_nothing_and_names_the_failed_message() -> Result<()> {
    let (_namespace, mut socket) = open()?;
    let table = skep();
    Batch::new()
        .add_table(&table)
        .add_set(&table, "endpoints", &endpoints())
        .add_elements(&table, "endpoints", &[endpoint(0, 11)])
        .commit(&mut socket)?;
    let before = socket.generation()?.id;

    let mut batch = Batch::new();
    batch.add_elements(&table, "endpoints", &[endpoint(1, 12)]);
    batch.delete_elements(&table, "endpoints", &[endpoint(7, 11)]);
    batch.add_rule(&table, "nowhere", &Rule::new());
    let error = batch.commit(&mut socket).unwrap_err();
    let Error::Refused { what, position, errno, refused, .. } = &error else { panic!("{error:?}") };
    assert_eq!((what.as_str(), *position, *errno), ("delete elements of ip skep endpoints", Some(1), Errno::NOENT));
    assert_eq!(*refused, 2, "{error}");
    assert!(error.is_not_found());
    assert_eq!(socket.elements(&table, "endpoints")?, [endpoint(0, 11)]);
    assert_eq!(socket.generation()?.id, before);

    // Other data for an existing key.
    let error = Batch::new().add_elements(&table, "endpoints", &[endpoint(0, 99)]).commit(&mut socket).unwrap_err();
    assert!(error.is_already_exists(), "{error}");
    Batch::new().replace_elements(&table, "endpoints", &[endpoint(0, 99)]).commit(&mut socket)?;
    assert_eq!(socket.elements(&table, "endpoints")?, [endpoint(0, 99)]);
    // Adding the same element again succeeds.
    Batch::new().add_elements(&table, "endpoints", &[endpoint(0, 99)]).commit(&mut socket)?;
    Batch::new().commit(&mut socket)?;
    Ok(())
}

#[test]
fn changes_by_other_programs_are_detected() -> Result<()> {
    let (namespace, mut socket) = open()?;
    let table = skep();
    let seen = socket.generation()?.id;
    Batch::new()
        .add_table(&table)
        .add_chain(&table, "one", &Chain::default())
        .expect_generation(seen)
        .commit(&mut socket)?;
    let own = socket.generation()?.id;
    assert_eq!(own, seen + 1, "one transaction, one generation");

    let mut foreign = Batch::new();
    foreign.add_table(&TableId::new(Family::Inet, "admin")).commit(&mut Socket::open(&namespace)?)?;
    assert_ne!(socket.generation()?.id, own);
    let mut batch = Batch::new();
    let error =
        batch.add_chain(&table, "two", &Chain::default()).expect_generation(own).commit(&mut socket).unwrap_err();
    assert!(matches!(error, Error::Changed), "{error:?}");
    assert_eq!(socket.chains(&table)?.len(), 1);
    let now = socket.generation()?.id;
    batch.expect_generation(now).commit(&mut socket)?;
    assert_eq!(socket.chains(&table)?.len(), 2);
    Ok(())
}

/// Adds a rule for every type of expression. The kernel checks lengths, registers and hooks.
#[tokio::test]
async fn the_kernel_accepts_every_expression() -> Result<()> {
    let (namespace, mut socket) = open()?;
    let handle = Handle::open(&namespace)?;
    let (a, b) = (VethEnd { name: "eth0", ..VethEnd::default() }, VethEnd { name: "peer", ..VethEnd::default() });
    handle.add_veth(&a, &b).await?;
    let (ip, inet, netdev) = (skep(), TableId::new(Family::Inet, "skep"), TableId::new(Family::Netdev, "skep"));
    let mut batch = Batch::new();
    batch.add_table(&ip).add_table(&inet).add_table(&netdev);
    batch.add_set(&ip, "endpoints", &endpoints()).add_set(&ip, "hairpin", &Set::keys(&[Type::Ipv4, Type::Ipv4]));
    batch.add_chain(&ip, "pre", &Chain::base(ChainType::Nat, Hook::Prerouting, -100, Vec::new()));
    let balance = Rule::tagged("balance")
        .iif_name("gw0")
        .l4proto(6)
        .destination_in("10.0.0.0/16".parse()?)
        .load_destination(Family::Ip, Reg(4))
        .load_l4proto(Reg(5))
        .load_destination_port(Reg(6))
        .expr(Expr::Numgen { to: Reg(7), kind: Numgen::Random, modulus: 3, offset: 0 })
        .map("endpoints", Reg(4), Reg(8))
        .dnat(Family::Ip, Reg(8), Some(Reg(9)));
    batch.add_rule(&ip, "pre", &balance);
    let sticky = Rule::new()
        .to_local_address()
        .load_source(Family::Ip, Reg(0))
        .expr(Expr::Jhash { from: Reg(0), len: 4, to: Reg(7), modulus: 3, seed: 7, offset: 0 })
        .expr(Expr::Counter)
        .load(Reg(8), &[10, 0, 0, 11])
        .expr(Expr::Nat { kind: NatKind::Dnat, v6: false, address: Some(Reg(8)), port: None });
    batch.add_rule(&ip, "pre", &sticky);
    batch.add_chain(&ip, "post", &Chain::base(ChainType::Nat, Hook::Postrouting, 100, Vec::new()));
    let hairpin = Rule::new()
        .oif_name("br0")
        .load_source(Family::Ip, Reg(0))
        .load_destination(Family::Ip, Reg(1))
        .in_set("hairpin", Reg(0))
        .masquerade();
    batch.add_rule(&ip, "post", &hairpin);
    let snat = Rule::new()
        .expr(Expr::Lookup { set: "hairpin".into(), key: Reg(0), invert: true })
        .source_in("127.0.0.0/8".parse()?)
        .load(Reg(1), &[10, 0, 0, 2])
        .expr(Expr::Nat { kind: NatKind::Snat, v6: false, address: Some(Reg(1)), port: None });
    // The kernel must refuse a lookup of registers that were not loaded.
    let mut wrong = batch.clone();
    wrong.add_rule(&ip, "post", &snat);
    ensure!(wrong.commit(&mut socket).is_err(), "a lookup of registers that were not loaded was accepted");
    let snat = Rule::new().load_source(Family::Ip, Reg(0)).load_destination(Family::Ip, Reg(1));
    let snat =
        snat.expr(Expr::Lookup { set: "hairpin".into(), key: Reg(0), invert: true }).load(Reg(1), &[10, 0, 0, 2]);
    batch.add_rule(
        &ip,
        "post",
        &snat.expr(Expr::Nat { kind: NatKind::Snat, v6: false, address: Some(Reg(1)), port: None }),
    );

    batch.add_chain(&ip, "forward", &Chain::base(ChainType::Filter, Hook::Forward, 0, Vec::new()));
    batch.add_rule(
        &ip,
        "forward",
        &Rule::new()
            .ct_bits(CtKey::State, ct_state::ESTABLISHED)
            .ct_bits(CtKey::Status, ct_status::DST_NAT)
            .verdict(Verdict::Accept),
    );
    let origin = Expr::Ct { key: CtKey::ProtoDst, direction: Some(CtDirection::Original), to: Reg(0) };
    batch.add_rule(&ip, "forward", &Rule::new().l4proto(6).expr(origin).expr(Expr::Reject(Reject::TcpReset)));
    batch.add_rule(&ip, "forward", &Rule::new().expr(Expr::Reject(Reject::PortUnreachable)));

    batch.add_chain(&inet, "in", &Chain::base(ChainType::Filter, Hook::Prerouting, -150, Vec::new()));
    let remember = Rule::new()
        .iif_name("eth0")
        .ct_direction(false)
        .expr(Expr::Payload { base: Base::Link, offset: 8, len: 4, to: Reg(0) })
        .expr(Expr::CtSet { key: CtKey::Mark, from: Reg(0) });
    batch.add_rule(&inet, "in", &remember);
    let source_is_local = Expr::FibType { address: FibAddress::Source, to: Reg(0) };
    let known = Rule::new().expr(source_is_local).meta(Meta::NfProto, CmpOp::Eq, &[2]).meta(
        Meta::IifType,
        CmpOp::Eq,
        &1u16.to_ne_bytes(),
    );
    batch.add_rule(&inet, "in", &known);
    batch.add_chain(&inet, "out", &Chain::base(ChainType::Route, Hook::Output, -150, Vec::new()));
    batch.add_rule(
        &inet,
        "out",
        &Rule::new().load(Reg(0), &5u32.to_ne_bytes()).expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) }),
    );

    batch.add_chain(&netdev, "eg", &Chain::base(ChainType::Filter, Hook::Egress("eth0".into()), 0, Vec::new()));
    batch.add_chain(&netdev, "ig", &Chain::base(ChainType::Filter, Hook::Ingress("eth0".into()), 0, Vec::new()));
    let write_mac = Expr::PayloadSet { base: Base::Link, offset: 2, len: 4, from: Reg(0), checksum: None };
    batch.add_rule(&netdev, "eg", &Rule::new().expr(Expr::Meta { key: Meta::Mark, to: Reg(0) }).expr(write_mac));
    let checksum = Some(Checksum { offset: 10, pseudo_header: true });
    let write_ip = Expr::PayloadSet { base: Base::Network, offset: 16, len: 4, from: Reg(0), checksum };
    batch.add_rule(&netdev, "ig", &Rule::new().load(Reg(0), &[10, 0, 0, 1]).expr(write_ip));
    batch.commit(&mut socket)?;

    let Some(text) = listing(&namespace)? else {
        return Ok(());
    };
    for expected in [
        r#"iifname "gw0" ip daddr 10.0.0.0/16 dnat ip to ip daddr . meta l4proto . tcp dport . numgen random mod 3 map @endpoints"#,
        r#"comment "balance #"#,
        "fib daddr type 2",
        r#"oifname "br0" ip saddr . ip daddr @hairpin masquerade"#,
        "ip saddr . ip daddr != @hairpin snat to 10.0.0.2",
        "reject with tcp reset",
        "reject",
        "ct mark set @ll,64,32",
        "meta mark set 0x00000005",
        r#"type filter hook egress device "eth0" priority 0"#,
        "type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service",
    ] {
        assert!(text.contains(expected), "{expected:?} is not in\n{text}");
    }
    Ok(())
}

#[test]
fn the_cost_of_a_change_does_not_depend_on_the_size_of_the_map() -> Result<()> {
    let (_namespace, mut socket) = open()?;
    let table = skep();
    Batch::new().add_table(&table).add_set(&table, "endpoints", &endpoints()).commit(&mut socket)?;
    let many: Vec<Element> = (0..100_000).map(|slot| endpoint(slot, 11)).collect();
    let start = Instant::now();
    let mut batch = Batch::new();
    batch.add_elements(&table, "endpoints", &many).commit(&mut socket)?;
    println!("100,000 elements, {} messages, {} bytes: {:?}", batch.len(), batch.bytes(), start.elapsed());
    let mut times = Vec::new();
    for slot in 0..200 {
        let mut batch = Batch::new();
        batch.replace_elements(&table, "endpoints", &[endpoint(slot, 12)]);
        let start = Instant::now();
        batch.commit(&mut socket)?;
        times.push(start.elapsed());
    }
    times.sort();
    println!("one element of 100,000 replaced: p50 {:?}, p99 {:?}", times[100], times[197]);
    // The limit allows for concurrent tests. Reading or copying the map would take tens of milliseconds.
    assert!(times[100] < Duration::from_millis(10), "{times:?}");
    assert_eq!(socket.elements(&table, "endpoints")?.len(), 100_000);
    Ok(())
}

#[test]
fn adding_to_a_full_set_fails() -> Result<()> {
    let (namespace, mut socket) = open()?;
    // Skep's own sets have no limit.
    let limited = "table ip skep { set small { type mark; size 1; }; }";
    let Ok(status) = namespace.run(|| Command::new("nft").arg(limited).status())? else {
        println!("UNTESTED: a full set, as the nft program is not installed");
        return Ok(());
    };
    ensure!(status.success(), "nft: {status}");
    let elements = [1, 2].map(|mark| (concatenate(&[Field::Mark(mark)]), Value::None));
    let error = Batch::new().add_elements(&skep(), "small", &elements).commit(&mut socket).unwrap_err();
    assert!(matches!(error, Error::Refused { errno: Errno::NFILE, .. }), "{error:?}");
    assert_eq!(socket.elements(&skep(), "small")?, []);
    Ok(())
}

#[test]
fn errors_above_the_size_of_the_receive_buffer_are_reported() -> Result<()> {
    let (_namespace, mut socket) = open()?;
    let table = skep();
    let mut batch = Batch::new();
    for _ in 0..5_000 {
        batch.add_rule(&table, "nowhere", &Rule::new());
    }
    let error = batch.commit(&mut socket).unwrap_err();
    assert!(error.is_not_found(), "{error:?}");
    // Answers that are still queued do not affect the next batch.
    Batch::new().add_table(&table).commit(&mut socket)?;
    assert_eq!(socket.tables()?.len(), 1);
    Ok(())
}

#[test]
fn dumps_during_changes_are_complete_or_fail() -> Result<()> {
    let (namespace, mut socket) = open()?;
    let table = skep();
    let many: Vec<Element> = (0..20_000).map(|slot| endpoint(slot, 11)).collect();
    Batch::new()
        .add_table(&table)
        .add_set(&table, "endpoints", &endpoints())
        .add_elements(&table, "endpoints", &many)
        .commit(&mut socket)?;
    let stop = std::sync::atomic::AtomicBool::new(false);
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut foreign = Socket::open(&namespace).unwrap();
            let mut batch = Batch::new();
            batch.remove_table(&TableId::new(Family::Inet, "admin"));
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                batch.commit(&mut foreign).unwrap();
            }
        });
        let outcome: Vec<_> = (0..10).map(|_| socket.elements(&table, "endpoints")).collect();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        outcome
    });
    for result in outcome {
        match result {
            Ok(elements) => assert_eq!(elements.len(), many.len()),
            Err(error) => assert!(matches!(error, Error::Interrupted(_)), "{error:?}"),
        }
    }
    // The rest of interrupted dumps does not affect the next one.
    assert_eq!(socket.elements(&table, "endpoints")?.len(), many.len());
    Ok(())
}
