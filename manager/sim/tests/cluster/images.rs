//! Images: what names mean, which nodes keep copies, and that no task is stopped before its successor's node has the
//! image.

use proptest::prelude::*;
use skep_plan::assignment::{self, Delta, NodeAssignments};
use skep_plan::images::{self, names};
use skep_proto::id::{ImageNameId, NodeId};
use skep_proto::v1::assignment::Kind as Assigned;
use skep_sim::ImageFault;

use super::*;
use crate::fixtures::random::{NODES, op, run};

/// The first `managers` nodes are managers.
fn with_managers(nodes: usize, managers: usize) -> Stepper {
    let mut w = world(nodes);
    for n in 0..nodes {
        change_node(&mut w, &format!("node{n}"), |node| {
            node.manager = (n < managers).then(|| ManagerInfo { raft_id: n as u64 + 1, ..ManagerInfo::default() });
        });
    }
    w
}

fn change_node(w: &mut Stepper, id: &str, change: impl FnOnce(&mut Node)) {
    let mut node = w.state.node(NodeId::new(id)).unwrap().as_ref().clone();
    change(&mut node);
    w.must(vec![Action::put(node)]);
}

fn ready_ids(w: &Stepper) -> BTreeSet<String> {
    w.ready("web").into_iter().map(|task| task.id).collect()
}

fn status(w: &Stepper) -> UpdateStatus {
    w.service("web").update_status().clone()
}

fn nodes_with_new_tasks(w: &Stepper) -> Vec<String> {
    let version = w.service("web").spec_version;
    let mut nodes: Vec<String> =
        w.ready("web").into_iter().filter(|task| task.spec_version == version).map(|task| task.node_id).collect();
    nodes.sort();
    nodes
}

fn use_image(w: &mut Stepper, image: &str) {
    w.update("web", |spec| container(spec).image = image.into());
}

fn global() -> ServiceSpec {
    ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..spec("web", 1) }
}

#[test]
fn an_update_without_its_image_fails_and_stops_no_task() {
    use FailureAction::{Continue, Pause, Rollback};
    use UpdateOrder::{StartFirst, StopFirst};
    use UpdateState::{Paused, RollbackCompleted};
    let with_host_port = ServiceSpec { endpoint: published(8080, PublishMode::Host), ..spec("web", 3) };
    let mut with_volume = spec("web", 1);
    container(&mut with_volume).mounts.push(crate::fixtures::volume("data"));
    for (wanted, action, order, expected) in [
        (web(3), Pause, StopFirst, Paused),
        (web(3), Continue, StopFirst, Paused),
        (web(3), Rollback, StopFirst, RollbackCompleted),
        (global(), Pause, StartFirst, Paused),
        (with_host_port, Pause, StartFirst, Paused),
        (with_volume, Rollback, StartFirst, RollbackCompleted),
    ] {
        let mut w = with_managers(3, 1);
        w.remove_facts("node2");
        let (failure_action, order) = (action.into(), order.into());
        let update = Some(UpdateConfig { parallelism: 2, failure_action, order, ..UpdateConfig::default() });
        w.start("web", ServiceSpec { update, ..wanted });
        // A task with a new volume waits for the report of that node, but not for ever.
        w.rest(12);
        let before = ready_ids(&w);
        assert!(!before.is_empty());
        w.image_faults.insert("image:2".into(), ImageFault::Missing);
        use_image(&mut w, "image:2");
        w.rest(15);
        let kept = w.tasks("web").iter().filter(|task| !task.withdrawn).count();
        assert_eq!((status(&w).state(), ready_ids(&w), kept), (expected, before.clone(), before.len()));
        let cause = if expected == Paused { status(&w) } else { w.service("web").history[0].result.clone().unwrap() };
        assert!(cause.message.contains("because the image is missing on node host-node"), "{}", cause.message);
        assert!(cause.message.ends_with("no such image"), "{}", cause.message);
        // The failure does not count for the next attempt.
        w.image_faults.clear();
        use_image(&mut w, "image:2");
        w.rest(40);
        assert_eq!((status(&w).state(), nodes_with_new_tasks(&w).len()), (UpdateState::Completed, before.len()));
    }
}

#[test]
fn the_successor_goes_to_the_node_that_got_the_image() {
    let mut w = with_managers(3, 1);
    w.node("node1", |node| node.availability = Availability::Pause.into());
    w.node("node2", |node| node.availability = Availability::Pause.into());
    w.start("web", web(2));
    w.node("node2", |node| node.availability = Availability::Active.into());
    w.image_faults.insert("image:2".into(), ImageFault::Endless);
    use_image(&mut w, "image:2");
    w.rest(4);
    assert_eq!(w.ready("web").len(), 2, "the empty node is still getting the image");
    let shown = skep_plan::progress::of(&w.state, &w.service("web")).tasks;
    assert_eq!(shown.iter().map(TaskProgress::state).collect::<Vec<_>>(), [TaskState::Preparing]);
    // The scheduler would prefer this node now, and a new leader knows nothing but the state.
    w.node("node1", |node| node.availability = Availability::Active.into());
    w.change_leader();
    w.image_faults.clear();
    while nodes_with_new_tasks(&w).is_empty() && status(&w).state() == UpdateState::Updating {
        w.turn(100, 5);
    }
    assert_eq!(nodes_with_new_tasks(&w), ["node2"]);
}

#[test]
fn another_node_is_chosen_if_the_first_one_is_lost() {
    let mut w = with_managers(2, 1);
    let mut wanted = web(1);
    constrain(&mut wanted, "node.id == node0");
    w.start("web", wanted);
    w.add_node("node2");
    w.image_faults.insert("image:2".into(), ImageFault::Endless);
    w.update("web", |spec| {
        container(spec).image = "image:2".into();
        constrain(spec, "node.id != node0");
    });
    w.rest(4);
    assert_eq!(w.ready("web")[0].node_id, "node0", "the task stays although its node violates the new constraint");
    w.set_connected("node1", false);
    w.rest(20);
    w.image_faults.clear();
    w.rest(20);
    assert_eq!((status(&w).state(), nodes_with_new_tasks(&w)), (UpdateState::Completed, vec!["node2".to_owned()]));
}

#[test]
fn a_node_with_a_full_disk_keeps_its_task_and_the_others_are_updated() {
    let mut w = with_managers(3, 1);
    w.start("web", global());
    w.cause(skep_sim::script::MachineEvent::FillDisk, "node0");
    let kind = Some(node_fault::Kind::Disk(DiskFault { state: DiskState::Full.into(), ..DiskFault::default() }));
    let mut facts = w.state.node_facts(skep_proto::id::NodeFactsId::new("node0")).unwrap().as_ref().clone();
    facts.faults.push(NodeFault { kind, ..NodeFault::default() });
    w.must(vec![Action::put(facts)]);
    use_image(&mut w, "image:2");
    w.rest(40);
    assert_eq!((w.ready("web").len(), nodes_with_new_tasks(&w)), (3, vec!["node1".to_owned(), "node2".to_owned()]));
    assert_eq!(status(&w).message, "update paused because the image is missing on node host-node0: the disk is full");
}

#[test]
fn the_wait_for_an_image_has_a_deadline() {
    let mut w = with_managers(1, 1);
    w.start("web", web(1));
    w.image_faults.insert("image:2".into(), ImageFault::Endless);
    use_image(&mut w, "image:2");
    for _ in 0..1000 {
        w.turn(2000, 5);
    }
    assert_eq!((status(&w).state(), w.ready("web").len()), (UpdateState::Paused, 1));
    assert!(status(&w).message.contains("timed out after 30 minutes"), "{}", status(&w).message);
}

#[test]
fn an_update_does_not_wait_for_a_node_that_runs_the_image() {
    let mut w = with_managers(1, 0);
    w.start("web", web(1));
    w.update("web", |spec| task(spec).force_update += 1);
    assert_eq!(w.plan().reasons.len(), 1, "the task is stopped in the first round");
}

fn digest(n: u8) -> String {
    format!("sha256:{n:064}")
}

/// Something happens to a name on a manager. Returns whether the state changed.
fn name(w: &mut Stepper, name: &str, n: u8, node: &str, naming: ImageNaming) -> bool {
    let id = format!("sha256:{}", n.to_string().repeat(64));
    let image = Some(NamedImage { digest: digest(n), id, node_id: node.into(), ..NamedImage::default() });
    let actions = names::change(&w.state, &[ImageNameChange { name: name.into(), image, naming: naming.into() }]);
    let is_changed = !actions.is_empty();
    w.must(actions);
    is_changed
}

fn newest(w: &Stepper, name: &str) -> Option<(String, bool)> {
    w.state.image_name(ImageNameId::new(name))?.newest.clone().map(|image| (image.digest, image.in_registry))
}

fn pinned(n: u8) -> ServiceSpec {
    let mut wanted = web(0);
    (container(&mut wanted).image, container(&mut wanted).image_digest) = ("api".into(), digest(n));
    wanted
}

#[test]
fn a_name_means_the_image_that_got_it_last() {
    use ImageNaming::{Found, Made, Registry, Removed};
    let mut w = with_managers(2, 2);
    w.start("web", pinned(4));
    for (n, naming, is_changed, expected) in [
        (5, Registry, true, Some((5, true))),
        (5, Registry, false, Some((5, true))),
        (1, Found, false, Some((5, true))),
        (5, Removed, true, None),
        (1, Found, true, Some((1, false))),
        (2, Found, false, Some((1, false))),
        (2, Made, true, Some((2, false))),
        (2, Made, false, Some((2, false))),
        (1, Removed, false, Some((2, false))),
        (2, Removed, true, None),
        (4, Made, true, Some((4, false))),
        (4, Removed, false, Some((4, false))),
        (6, Made, true, Some((6, false))),
        (6, Removed, true, Some((4, false))),
        (3, Registry, true, Some((3, true))),
        (3, Removed, false, Some((3, true))),
        (1, Made, true, Some((1, false))),
    ] {
        assert_eq!(name(&mut w, "docker.io/library/api", n, "node0", naming), is_changed, "{n} {naming:?}");
        assert_eq!(
            newest(&w, "api:latest"),
            expected.map(|(number, in_registry)| (digest(number), in_registry)),
            "{n} {naming:?}"
        );
    }
    assert_eq!(images::label(&w.state, pinned(4).task().container()), "444444444444");
    assert_eq!(images::label(&w.state, pinned(9).task().container()), "sha256:000000000000");
}

#[test]
fn the_answer_of_a_registry_replaces_a_pulled_image_but_no_build() {
    for (naming, expected) in [(ImageNaming::Registry, (digest(2), true)), (ImageNaming::Made, (digest(1), false))] {
        let mut w = with_managers(1, 1);
        name(&mut w, "api", 1, "node0", naming);
        let image = Some(NamedImage { digest: digest(2), in_registry: true, ..NamedImage::default() });
        let answer = [ImageNameChange { name: "api".into(), image, naming: ImageNaming::Found.into() }];
        let actions = names::change(&w.state, &answer);
        w.must(actions);
        assert_eq!((newest(&w, "api:latest"), names::change(&w.state, &answer).len()), (Some(expected), 0));
        assert_eq!(images::label(&w.state, pinned(2).task().container()), "sha256:000000000000");
    }
}

#[test]
fn a_build_that_nothing_uses_is_lost_with_its_node() {
    let mut w = with_managers(1, 1);
    w.start("web", pinned(1));
    for (n, node, expected) in [(2, "node0", None), (2, "gone", Some("gone")), (1, "gone", None)] {
        let image = NamedImage { digest: digest(n), node_id: node.into(), ..NamedImage::default() };
        assert_eq!(images::absent_holder(&w.state, &image).as_deref(), expected, "{n} {node}");
    }
}

#[test]
fn names_and_their_earlier_images_are_limited_and_used_ones_stay() {
    let mut w = with_managers(1, 1);
    w.start("web", pinned(1));
    for n in 1..100 {
        name(&mut w, "api", n, "node0", ImageNaming::Made);
    }
    let image = Some(NamedImage { digest: digest(200), ..NamedImage::default() });
    for part in 0..3 {
        let change = |number| ImageNameChange { name: format!("ci:{part}-{number}"), image: image.clone(), naming: 0 };
        let actions = names::change(&w.state, &(0..names::MAX_NAMES / 2).map(change).collect::<Vec<_>>());
        w.must(actions);
    }
    assert_eq!((w.state.image_names().count(), newest(&w, "ci:0-7")), (names::MAX_NAMES, None));
    let api = w.state.image_name(ImageNameId::new("api:latest")).unwrap();
    assert!(api.earlier.len() < 20 && api.id_of(&digest(1)).is_some(), "{}", api.earlier.len());
}

#[test]
fn images_of_previous_specifications_and_of_kept_revisions_are_used() {
    let mut w = with_managers(1, 1);
    w.start("web", pinned(1));
    for n in [2, 3] {
        w.update("web", |spec| *spec = pinned(n));
    }
    w.start("plain", spec("plain", 0));
    let mut revision = StackRevision { id: "shop/1".into(), services: vec![Default::default()], ..Default::default() };
    revision.services[0].spec = Some(pinned(7));
    w.must(vec![Action::put(revision)]);
    assert_eq!(images::used(&w.state), ["image:1".to_owned(), digest(2), digest(3), digest(7)].into());
}

#[test]
fn two_nodes_keep_an_image_that_no_registry_has() {
    let keepers = |world: &Stepper| -> Vec<String> {
        let keeps = |id: &&String| {
            let own = assignment::for_node(&world.state, NodeId::new(id));
            own.values().any(|item| matches!(&item.kind, Some(Assigned::Node(node)) if !node.image_copies.is_empty()))
        };
        world.machines().iter().filter(keeps).cloned().collect()
    };
    for (managers, origin, expected, after_loss) in
        [(3, "node2", ["node0", "node2"], ["node0", "node1"]), (1, "node0", ["node0", "node1"], ["node1", "node2"])]
    {
        let mut w = with_managers(4, managers);
        name(&mut w, "api", 1, origin, ImageNaming::Made);
        assert_eq!(keepers(&w), [""; 0], "nothing uses the image");
        let mut session = NodeAssignments::new(NodeId::new(expected[1]));
        session.complete(&w.state, |_, _| Vec::new());
        let before = w.state.clone();
        w.create("web", pinned(1)).unwrap();
        let change = session.update(&w.state, &Delta::between(&before, &w.state), |_, _| Vec::new());
        assert!(change.is_some_and(|change| change.put.len() == 1), "the node is told");
        name(&mut w, "api", 2, origin, ImageNaming::Registry);
        assert_eq!(keepers(&w), expected);
        assert!(assignment::images::may_get(&w.state, NodeId::new(expected[1]), &digest(1)));
        assert!(!assignment::images::may_get(&w.state, NodeId::new("node3"), &digest(1)));
        change_node(&mut w, origin, |node| node.status.as_mut().unwrap().state = NodeState::Down.into());
        assert_eq!(keepers(&w), after_loss);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, max_shrink_iters: 400, ..ProptestConfig::default() })]

    /// Updates end after any faults, and a session that follows the changes has the same requests as a new one.
    #[test]
    fn updates_that_wait_for_images_end(ops in proptest::collection::vec(op(), 1..60)) {
        let mut w = with_managers(NODES, 1);
        w.image_faults.insert("image:3".into(), ImageFault::Missing);
        let (node, mut followed) = (NodeId::new("node1"), w.state.clone());
        let mut session = NodeAssignments::new(node);
        session.complete(&followed, |_, _| Vec::new());
        let requests = |state: &skep_state::State| assignment::for_node(state, node).into_values().next().unwrap();
        let mut received = requests(&followed).as_ref().clone();
        for op in ops {
            run(&mut w, op);
            let change = session.update(&w.state, &Delta::between(&followed, &w.state), |_, _| Vec::new());
            let mut put = change.into_iter().flat_map(|change| change.put);
            received = put.find(|item| matches!(item.kind, Some(Assigned::Node(_)))).unwrap_or(received);
            followed = w.state.clone();
            prop_assert_eq!(&received, &*requests(&followed));
        }
        for n in 0..NODES {
            w.set_connected(&format!("node{n}"), true);
w.slow_balancers.remove(&format!("node{n}"));
            w.node(&format!("node{n}"), |node| node.availability = Availability::Active.into());
        }
        w.rest(160);
        for service in w.state.services() {
            let status = service.update_status();
            prop_assert!(!matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted), "{:?}", status);
        }
    }
}
