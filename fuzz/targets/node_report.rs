//! The messages of a hostile node. Each input is tried as each message. What passes the validation is applied to a
//! simulated cluster: it has no control characters for terminals, changes no task of another node, and lets the planner
//! go on.
#![no_main]

#[path = "../../manager/sim/tests/cluster/fixtures/mod.rs"]
mod fixtures;

use std::collections::BTreeSet;

use fixtures::{Stepper, spec};
use libfuzzer_sys::fuzz_target;
use prost::Message;
use skep_admission::untrusted::{self, Reporter, Untrusted};
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;

const HOSTILE: &NodeId = NodeId::new("node0");
const OTHER: &NodeId = NodeId::new("node1");

fn check<T: Untrusted + Message + Default>(input: &[u8], world: &Stepper) -> Option<T::Content> {
    let source = Reporter {
        state: &world.state,
        node_id: HOSTILE,
        address: Some([192, 0, 2, 1].into()),
        now: UnixTime::from_ns(world.now),
    };
    T::decode(input).ok()?.check(&source).ok().map(untrusted::Checked::into_inner)
}

fn assert_printable(text: &str) {
    assert!(!text.contains(|character: char| character.is_control() && !"\n\t".contains(character)), "{text:?}");
}

fuzz_target!(|input: &[u8]| {
    let mut world = Stepper::new(2);
    world.create("web-id", spec("web", 2)).unwrap();
    world.turn(100, 5);
    let tasks_of_other =
        |world: &Stepper| world.state.tasks_of_node(OTHER).map(|task| Task::clone(&task)).collect::<Vec<_>>();
    let before = tasks_of_other(&world);

    if let Some(report) = check::<ReportRequest>(input, &world) {
        for status in report.statuses.iter().filter_map(|report| report.status.as_ref()) {
            assert!(status.at_ns <= world.now);
            [&status.message, &status.error].into_iter().for_each(|text| assert_printable(text));
        }
        let action = |TaskStatusReport { node_id, task_id, status, last_output }| {
            assert_printable(&last_output);
            let change = TaskChange { id: task_id, status, reporter_node_id: node_id, ..TaskChange::default() };
            Action { kind: Some(action::Kind::Task(change)) }
        };
        world.apply(report.statuses.into_iter().map(action).collect(), true);
    }
    if let Some(registration) = check::<SessionRequest>(input, &world) {
        let (own, other) = (registration.description, world.state.node(OTHER).unwrap());
        assert!(own.hostname != other.description().hostname && own.hostname != OTHER.as_str());
        assert_ne!(own.data_path_address, other.description().data_path_address);
        let texts = [&own.hostname, &own.engine_version, &own.certificate_subject, &registration.message];
        texts.into_iter().chain(own.engine_labels.values()).for_each(|text| assert_printable(text));
        let node = Node { description: Some(own), ..Node::clone(&world.state.node(HOSTILE).unwrap()) };
        world.must(vec![Action::put(node)]);
    }
    assert_eq!(tasks_of_other(&world), before);
    world.settle();
    skep_plan::assignment::for_node(&world.state, OTHER);

    check::<AttachContainerRequest>(input, &world);
    check::<DetachContainerRequest>(input, &world);
    check::<LocateImageRequest>(input, &world);
    check::<ReportImageRequest>(input, &world);
    check::<AuthorizeImageRequest>(input, &world);
    check::<ImageReferences>(input, &world);
    if let Ok(message) = PublishLogsRequest::decode(input)
        && let Ok(batch) = untrusted::log_batch(&world.state, message, HOSTILE, &mut BTreeSet::from(["t000001".into()]))
    {
        assert!(batch.lines.iter().all(|line| line.task_id == "t000001" && line.node_id == HOSTILE.as_str()));
    }
    let ports = vec![PortConfig { published_port: 80, ..PortConfig::default() }];
    if let Ok(answer) = FindPortOwnersResponse::decode(input)
        && let Some(found) = &untrusted::port_facts(answer, &FindPortOwnersRequest { ports, paths: Vec::new() }).owner
    {
        assert_printable(&found.owner);
    }
});
