//! Nodes that report faults: what is stored, and where tasks go.

use skep_domain::facts::{self, NodeReport};
use skep_proto::id::NodeId;

use super::*;

fn with_disk(node: &str, state: Option<DiskState>) -> NodeFacts {
    let disk = state.map(|state| node_fault::Kind::Disk(DiskFault { state: state.into(), ..DiskFault::default() }));
    let faults = disk.map(|kind| NodeFault { since_ns: 0, kind: Some(kind) }).into_iter().collect();
    NodeFacts { id: node.into(), faults, volumes: Some(NodeVolumes::default()), ..NodeFacts::default() }
}

/// Returns whether the report has changed the state.
fn report_disk(w: &mut Stepper, node: &str, state: Option<DiskState>) -> bool {
    let action = facts::change(&w.state, &with_disk(node, state), UnixTime::from_ns(w.now));
    action.map(|action| w.must(vec![action])).is_some()
}

fn known(w: &Stepper, node: &str) -> NodeReport {
    facts::report(&w.state, &w.state.node(NodeId::new(node)).unwrap())
}

#[test]
fn facts_are_stored_when_they_change_and_end_with_their_node() {
    let mut w = world(1);
    w.remove_facts("node0");
    assert_eq!(known(&w, "node0"), NodeReport::Missing);

    let first = w.now;
    assert!(report_disk(&mut w, "node0", Some(DiskState::Low)));
    w.now += SECOND;
    assert!(!report_disk(&mut w, "node0", Some(DiskState::Low)), "a repeated report");
    assert!(report_disk(&mut w, "node0", Some(DiskState::Full)));
    assert!(matches!(known(&w, "node0"), NodeReport::Stored(stored) if stored.faults[0].since_ns == first));

    let late = facts::change(&w.state, &with_disk("node0", None), UnixTime::EPOCH).unwrap();
    w.must(vec![Action::remove(NodeId::new("node0"), 0)]);
    w.apply(vec![late], true);
    assert!(!report_disk(&mut w, "node0", None));
    assert_eq!(w.state.all_node_facts().count(), 0);
}

#[test]
fn a_node_with_a_bad_disk_is_chosen_last_or_never() {
    // The state of the disk, the node's tasks of four, why a task that can only run there waits.
    for (state, expected, reason) in [
        (DiskState::Low, 2, ""),
        (DiskState::Full, 0, ""),
        (DiskState::Exhausted, 0, "disk full on 1 node"),
        (DiskState::Failed, 0, "disk errors on 1 node"),
        (DiskState::Stalled, 0, "disk not responding on 1 node"),
    ] {
        let mut w = world(2);
        report_disk(&mut w, "node0", Some(state));
        w.start("web", web(4));
        let nodes: Vec<_> = w.ready("web").into_iter().map(|task| task.node_id).collect();
        assert_eq!((nodes.len(), nodes.iter().filter(|id| *id == "node0").count()), (4, expected), "{state:?}");

        let mut pinned = spec("pinned", 1);
        constrain(&mut pinned, "node.id==node0");
        w.start("pinned", pinned);
        let error = w.tasks("pinned")[0].status().error.clone();
        assert!(error.contains(reason) && error.is_empty() == reason.is_empty(), "{state:?}: {error}");
        report_disk(&mut w, "node0", None);
        w.rest(3);
        assert_eq!(w.ready("pinned").len(), 1, "{state:?}");
    }
}

#[test]
fn a_task_that_waits_for_a_hanging_disk_goes_elsewhere_if_two_may_run() {
    type Change = fn(&mut ServiceSpec);
    let job = |spec: &mut ServiceSpec| {
        let once = ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        spec.mode = Some(service_spec::Mode::ReplicatedJob(once));
    };
    let table: [(&str, Change, usize, bool); 4] = [
        ("without data", |_| {}, 2, true),
        ("it runs already", |_| {}, 5, false),
        ("with a volume", |spec| container(spec).mounts.push(fixtures::volume("data")), 2, false),
        ("a job", job, 2, false),
    ];
    for (what, change, steps, moves) in table {
        let (mut w, mut app) = (world(2), spec("app", 1));
        change(&mut app);
        assert!(report_disk(&mut w, "node0", None) && report_disk(&mut w, "node1", None));
        w.create("app", app).unwrap();
        w.turn(10, steps);
        let first = w.tasks("app")[0].clone();
        assert!(first.occupies_node(), "{what}: {:?}", first.status());
        report_disk(&mut w, &first.node_id, Some(DiskState::Stalled));
        // No node makes a step, so the first task does not end.
        w.turn(500, 0);
        w.turn(500, 0);
        let wanted: Vec<_> = w.tasks("app").into_iter().filter(Task::in_service).collect();
        assert_eq!(wanted.len(), 1, "{what}");
        assert_eq!((wanted[0].id != first.id, wanted[0].node_id != first.node_id), (moves, moves), "{what}");
        assert!(wanted[0].occupies_node(), "{what}");
    }
}
