//! Tests of the content of a backup, and of a swarm that starts with it.

#![allow(clippy::unwrap_used)]
use skep_proto::id::SecretId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Annotations, Cluster, ManagerInfo, NodeSpec, Secret, SecretSpec};

use super::*;
use crate::testing::{NoPeers, config};

fn node(id: &str, role: Role, raft_id: u64) -> Node {
    let manager = ManagerInfo { raft_id, address: format!("{id}:2377"), ..ManagerInfo::default() };
    let spec = NodeSpec { role: role.into(), ..NodeSpec::default() };
    Node { id: id.into(), spec: Some(spec), manager: (raft_id != 0).then_some(manager), ..Node::default() }
}

fn backup() -> Backup {
    let annotations = Some(Annotations::named("password"));
    let secret = SecretSpec { annotations, data: vec![7; 100].into(), ..SecretSpec::default() };
    let header = Header {
        format: FORMAT,
        version: "1.2.0".into(),
        created: "2026-12-24".into(),
        created_by: "root@a".into(),
        state_only: false,
    };
    let mut backup = Backup { header, index: 40, state: State::default() };
    let objects = [
        Action::put(Cluster { id: "c".into(), wire_version: skep_proto::formats::WIRE, ..Cluster::default() }),
        Action::put(node("a", Role::Manager, 1)),
        Action::put(node("w", Role::Worker, 0)),
        Action::put(Secret { id: "s".into(), spec: Some(secret), ..Secret::default() }),
    ];
    backup.apply(objects.into()).unwrap();
    backup
}

#[test]
fn the_header_of_an_earlier_version_is_read() {
    let whole = backup().encode().unwrap();
    let state = &whole[whole.iter().position(|byte| *byte == b'\n').unwrap()..];
    let header = br#"{"skep-backup":1,"version":"1.2.0","created":"2026-12-24","created_by":"root@a"}"#;
    assert_eq!(Backup::decode(&[header.as_slice(), state].concat(), "1.2.0").unwrap().header, backup().header);
}

#[test]
fn damaged_and_newer_backups_are_refused() {
    let whole = backup().encode().unwrap();
    let header = whole.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let newer = [br#"{"skep-backup":2,"version":"9.0.0"}"#.as_slice(), b"\n", &whole[header..]].concat();
    let mut flipped = whole.clone();
    flipped[header + 30] ^= 1;
    let mut old = backup();
    let cluster = Cluster { wire_version: 5, ..old.cluster().unwrap() };
    old.apply(vec![Action::put(cluster)]).unwrap();
    let old = old.encode().unwrap();
    let table: [(&str, &[u8], &str, Option<&str>); 9] = [
        ("of an old wire version", &old, "1.2.0", Some("has wire version 5")),
        ("whole", &whole, "1.2.0", None),
        ("of an older version", &whole, "1.10.0-rc1", None),
        ("of a newer version", &whole, "1.1.9", Some("install Skep 1.2.0")),
        ("of a newer format", &newer, "9.0.0", Some("install Skep 9.0.0")),
        ("truncated", &whole[..whole.len() - 1], "1.2.0", Some("damaged")),
        ("without a state", &whole[..header], "1.2.0", Some("damaged")),
        ("with a changed byte", &flipped, "1.2.0", Some("damaged")),
        ("another file", b"#!/bin/sh\n", "1.2.0", Some("not a backup")),
    ];
    for (name, bytes, own, expected) in table {
        let error = Backup::decode(bytes, own).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), expected.is_some(), "{name}: {error:?}");
        assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()), "{name}");
    }
}

#[tokio::test]
async fn a_restored_manager_continues_alone_with_the_state() {
    let decoded = Backup::decode(&backup().encode().unwrap(), "1.2.0").unwrap();
    let restored = decoded.with_sole_manager(node("m", Role::Manager, 0), 1, "127.0.0.1:1").unwrap();
    let (before, dir) = (restored.index, tempfile::tempdir().unwrap());
    let start = |restored| Manager::restore(config(&dir), Arc::new(NoPeers), restored);
    let manager = start(restored.clone()).await.unwrap();
    let add = vec![Action::put(node("later", Role::Worker, 0))];
    let index = crate::store::propose(manager.raft(), UnixTime::from_ns(1), add, READ_DEADLINE).await.unwrap();
    assert!(index > before, "the log continues at {index}");
    manager.shutdown().await;
    assert!(start(restored).await.is_err(), "a manager with a state can't be restored again");

    // After a restart, the state comes from the same snapshot.
    let manager = Manager::start(config(&dir), Arc::new(NoPeers)).await.unwrap();
    manager.raft().read_barrier(READ_DEADLINE).await.unwrap();
    let state = manager.store().view().state;
    let managers: Vec<String> = state.managers().map(|node| node.id.clone()).collect();
    assert_eq!((managers, state.node_count()), (vec!["m".to_owned()], 4));
    assert_eq!(state.secret(SecretId::new("s")).unwrap().spec.clone().unwrap().data, vec![7; 100]);
    assert!(state.cluster().unwrap().generation_base > 0, "nodes accept the generations of the new manager");
    manager.shutdown().await;
}
