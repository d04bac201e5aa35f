//! The rules that depend on other nodes. The cluster test `hostile_worker` sends every field to a real manager.
#![allow(clippy::unwrap_used)]

use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, Command, LogBatch, LogBeginning, LogFailure, LogLine, Node, NodeDescription, NodeSpec, NodeState,
    NodeStatus, PublishLogsRequest, SessionRequest,
};
use skep_state::State;

use super::*;

/// The worker with the number `n`, as it describes itself.
fn described(n: u8) -> NodeDescription {
    NodeDescription {
        hostname: format!("host{n}"),
        data_path_address: format!("192.0.2.{n}"),
        tunnel_key: vec![n; 32].into(),
        ..NodeDescription::default()
    }
}

/// The workers 1 and 2 are ready, 3 is down, and 4 has just joined.
fn cluster() -> State {
    let node = |number: u8| {
        let state = if number == 3 { NodeState::Down } else { NodeState::Ready };
        let joined = NodeDescription { hostname: "host3".into(), ..NodeDescription::default() };
        let node = Node {
            id: format!("id{number}x"),
            spec: Some(NodeSpec::default()),
            description: Some(if number == 4 { joined } else { described(number) }),
            status: Some(NodeStatus {
                state: state.into(),
                address: format!("192.0.2.{number}"),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        Action::put(node)
    };
    let mut state = State::default();
    let (reply, _) = state.apply(1, &Command { actions: (1..=4).map(node).collect(), ..Command::default() });
    assert_eq!(reply.refusal, None);
    state
}

/// Node `n` opens a session from the address of node `from`.
fn register(n: u8, from: u8, description: NodeDescription) -> Result<NodeDescription, Error> {
    let (state, node_id) = (cluster(), format!("id{n}x"));
    let source = Reporter {
        state: &state,
        node_id: NodeId::new(&node_id),
        address: Some([192, 0, 2, from].into()),
        now: UnixTime::EPOCH,
    };
    let request = SessionRequest { description: Some(description), ..SessionRequest::default() };
    Ok(request.check(&source)?.into_inner().description)
}

#[test]
fn a_node_can_not_take_the_name_of_another_one() {
    for (reported, expected) in [
        ("renamed.example", "renamed.example"),
        ("host2", "host1"),
        ("HOST2", "host1"),
        ("host3", "host1"),
        ("id2x", "host1"),
        ("id2", "host1"),
        ("", "host1"),
        ("-a/b $(c)\x1b", "_a_b___c__"),
    ] {
        let stored = register(1, 1, NodeDescription { hostname: reported.into(), ..described(1) });
        assert_eq!(stored.unwrap().hostname, expected, "{reported}");
    }
}

#[test]
fn only_its_machine_gets_the_address_of_a_node_and_nobody_its_key() {
    for (n, from, owner, has_address) in [
        (1, 1, 2, false),
        (1, 1, 3, false),
        (4, 4, 2, false),
        // Both are behind the same NAT, or the other one has just gone off.
        (1, 2, 2, true),
        // The machine has got the address of one that is off.
        (1, 3, 3, true),
        // The machine has joined again.
        (4, 2, 2, true),
        (4, 4, 3, true),
    ] {
        let NodeDescription { data_path_address, tunnel_key, .. } = described(owner);
        let address = register(n, from, NodeDescription { data_path_address, ..described(n) });
        let key = register(n, from, NodeDescription { tunnel_key, ..described(n) }).unwrap().tunnel_key;
        assert_eq!((address.is_ok(), !key.is_empty()), (has_address, false), "{n} from {from} as {owner}");
    }
}

#[test]
fn a_node_sends_only_lines_of_its_requested_tasks_and_one_failure_for_each() {
    let line = |task: &str, node: &str, data: &'static str| LogLine {
        task_id: task.into(),
        node_id: node.into(),
        data: data.into(),
        ..LogLine::default()
    };
    let failure =
        |task: &str, node: &str| LogFailure { task_id: task.into(), node_id: node.into(), message: "x".into() };
    let batch = LogBatch {
        lines: vec![line("other", "else", "a\n"), line("own", "else", "a\nb\n"), line("own", "else", "")],
        failures: vec![failure("own", "else"), failure("own", "else"), failure("other", "else")],
        covered_task_ids: vec!["other".into()],
        covered_node_ids: vec!["else".into()],
        beginning: Some(LogBeginning { node_id: "else".into(), at_ns: -1 }),
    };
    let message = PublishLogsRequest { subscription_id: "s".into(), batch: Some(batch) };
    let expected = LogBatch {
        lines: vec![line("own", "n", "a b\n"), line("own", "n", "")],
        failures: vec![failure("own", "n")],
        beginning: Some(LogBeginning { node_id: "n".into(), at_ns: 0 }),
        ..LogBatch::default()
    };
    assert_eq!(*log_batch(&cluster(), message, NodeId::new("n"), &mut ["own".into()].into()).unwrap(), expected);
}

#[test]
fn only_digests_are_accepted() {
    let digest = format!("sha256:{:064x}", 15);
    assert!(checked_digest(digest.clone()).is_ok());
    for text in ["", "sha256:", &digest[7..], &digest[..70], &format!("{digest}0"), &digest.replace('f', "/")] {
        assert!(checked_digest(text.to_owned()).is_err(), "{text}");
    }
}

#[test]
fn only_the_printable_end_of_a_task_s_output_is_kept() {
    for (output, expected) in [
        (String::new(), String::new()),
        ("a\r\n\x1b[2Jb\rc\x1b[2\n".to_owned(), "a\nb c\u{fffd}[2".to_owned()),
        ("\x1b[31mred\x1b[0m".to_owned(), "red".to_owned()),
        ("early\n".repeat(100_000) + &"x\n".repeat(10), ["x"; 10].join("\n")),
        ("x".repeat(1 << 20), "x".repeat(300)),
        (format!("{}\n", "\0".repeat(300)).repeat(10) + "end", "\u{fffd}".repeat(300) + "\nend"),
    ] {
        assert_eq!(last_lines(&output), expected);
    }
}
