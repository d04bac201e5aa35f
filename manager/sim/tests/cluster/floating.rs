//! The voters for the floating IP.

use skep_domain::routing::settings;
use skep_proto::id::NodeFactsId;

use super::*;

fn voters(w: &Stepper) -> BTreeSet<String> {
    settings::stored(&w.state)
        .floating
        .iter()
        .flat_map(|floating| &floating.voters)
        .map(|voter| voter.node_id.clone())
        .collect()
}

/// The voters after a minute. Checks that they change one by one, and that no lease spans two changes.
fn later(w: &mut Stepper) -> BTreeSet<String> {
    let mut last_change = 0;
    for turn in 0..120 {
        let before = voters(w);
        w.rest(1);
        if voters(w) != before {
            assert_eq!((&voters(w) ^ &before).len(), 1);
            assert!(turn - std::mem::replace(&mut last_change, turn) > 8);
        }
    }
    voters(w)
}

fn with_address(nodes: usize) -> Stepper {
    let mut w = Stepper::new(nodes);
    let request = UpdateRoutingRequest { floating_ip: Some("203.0.113.9".into()), ..Default::default() };
    w.must(vec![Action::put(settings::updated(&w.state, request).unwrap())]);
    w.rest(1);
    w
}

fn set_router_fault(w: &mut Stepper, node: &str, fails: bool) {
    let fault = NodeFault { since_ns: w.now, kind: Some(node_fault::Kind::Router(RouterFault::default())) };
    let facts = w.state.node_facts(NodeFactsId::new(node)).unwrap();
    let faults = if fails { vec![fault] } else { Vec::new() };
    w.must(vec![Action::put(NodeFacts { faults, ..NodeFacts::clone(&facts) })]);
}

#[test]
fn a_voter_whose_router_keeps_failing_is_replaced() {
    let mut w = with_address(2);
    let first = voters(&w);
    let node = first.first().unwrap();
    set_router_fault(&mut w, node, true);
    w.rest(10);
    assert_eq!(settings::stored(&w.state).floating.as_ref().unwrap().confirmed_ns, 0, "no change has begun");
    let second = later(&mut w);
    assert!(second.len() == 1 && second != first, "{second:?}");
    set_router_fault(&mut w, node, false);
    assert_eq!(later(&mut w), second);
}

#[test]
fn voters_change_one_by_one_and_only_with_a_majority() {
    let mut w = with_address(3);
    let first = voters(&w);
    assert_eq!(first.len(), 3);

    // These two may still grant each other the lease.
    w.cut_off("node1", PortAnswer::None);
    w.cut_off("node2", PortAnswer::None);
    w.rest(10);
    // A restore gives them up, unless the voters that answer form a majority with the new manager.
    let restored = |answering: &str| {
        skep_domain::routing::with_sole_voter(&w.state, skep_proto::id::NodeId::new("node0"), |id| id == answering)
    };
    assert!(restored("node1").is_none() && restored("other").is_some());
    (3..6).for_each(|number| w.add_node(&format!("node{number}")));
    assert_eq!(later(&mut w), first);

    w.set_connected("node1", true);
    assert_eq!(later(&mut w), [0, 1, 3, 4, 5].map(|number| format!("node{number}")).into());

    (1..6).for_each(|number| w.remove_node(&format!("node{number}")));
    assert_eq!(later(&mut w), ["node0".to_owned()].into());
}
