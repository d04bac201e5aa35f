//! Tasks follow their data.

mod random;
mod waiting;

use std::collections::BTreeMap;

use skep_domain::volumes;
use skep_plan::assignment;
use skep_proto::id::{NodeFactsId, NodeId, VolumeId};

use super::*;
use crate::fixtures::map;

fn mounting(name: &str, replicas: u64, sources: &[&str]) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    let mount = |(at, source): (usize, &&str)| Mount {
        r#type: if source.starts_with('/') { MountType::Bind } else { MountType::Volume }.into(),
        target: format!("/data{at}"),
        ..fixtures::volume(source)
    };
    container(&mut spec).mounts = sources.iter().enumerate().map(mount).collect();
    spec
}

/// A service of the stack `shop`, which a user has deployed on `node2`.
fn of_shop(w: &mut Stepper, mut spec: ServiceSpec) -> ServiceSpec {
    if w.state.stacks().next().is_none() {
        let mut deployment = StackDeployment { author: "ann@host-node2".into(), ..StackDeployment::default() };
        deployment.set_result(DeploymentResult::Deployed);
        w.must(vec![Action::put(Stack { id: "shop".into(), deployments: vec![deployment], ..Stack::default() })]);
    }
    spec.annotations.get_or_insert_default().set_stack("shop");
    spec
}

/// Makes the first mount read-only. `create_source`: as for a directory that another service of a Compose file fills.
fn reading(mut spec: ServiceSpec, create_source: bool) -> ServiceSpec {
    let mount = &mut container(&mut spec).mounts[0];
    (mount.read_only, mount.create_source) = (true, create_source);
    spec
}

fn constrained(mut spec: ServiceSpec, constraint: &str) -> ServiceSpec {
    constrain(&mut spec, constraint);
    spec
}

/// Changes what a node reports.
fn report(w: &mut Stepper, node: &str, change: impl FnOnce(&mut NodeVolumes)) {
    let old = w.state.node_facts(NodeFactsId::new(node));
    let mut facts = old.as_deref().cloned().unwrap_or_else(|| NodeFacts { id: node.into(), ..NodeFacts::default() });
    let volumes = facts.volumes.get_or_insert_default();
    volumes.partial = false;
    change(volumes);
    if old.as_deref() != Some(&facts) {
        w.must(vec![Action::put(facts)]);
    }
}

fn report_volume(w: &mut Stepper, node: &str, name: &str, facts: VolumeFacts) {
    report(w, node, |report| drop(report.present.insert(name.into(), facts)));
}

fn has(w: &mut Stepper, node: &str, name: &str) {
    report_volume(w, node, name, VolumeFacts { size_bytes: Some(2_500_000), ..VolumeFacts::default() });
}

/// What `volume move --adopt` does.
fn adopt(w: &mut Stepper, name: &str, node: &str) {
    let old = w.state.volume(VolumeId::new(name)).as_deref().cloned().unwrap_or_default();
    w.must(vec![Action::put(Volume { id: name.into(), node_id: node.into(), ..old })]);
}

fn node_of(w: &Stepper, service: &str) -> String {
    let ready = w.ready(service);
    assert_eq!(ready.len(), 1, "{service}: {:#?}", w.tasks(service));
    ready[0].node_id.clone()
}

/// Why the task of a service waits.
fn reason(w: &Stepper, service: &str) -> String {
    let waiting = w.tasks(service).into_iter().find(|task| task.observed() == TaskState::Pending);
    waiting.unwrap_or_else(|| panic!("{service} does not wait")).status().error.clone()
}

fn claims(w: &Stepper, node: &str) -> Vec<VolumeClaim> {
    let set = assignment::for_node(&w.state, NodeId::new(node));
    let Some(skep_proto::v1::assignment::Kind::Node(own)) = &set[&(AssignmentKind::Node, node.to_owned())].kind else {
        panic!()
    };
    own.volumes.clone()
}

fn restart(w: &mut Stepper, service: &str) {
    w.update(service, |spec| task(spec).force_update += 1);
    w.rest(20);
}

#[test]
fn services_with_one_volume_share_a_node_that_suits_all() {
    let mut w = Stepper::new(4);
    w.create("app", mounting("app", 1, &["html", "cache"])).unwrap();
    w.create("cron", constrained(mounting("cron", 1, &["html"]), "node.id!=node0")).unwrap();
    w.create("web", constrained(mounting("web", 1, &["cache"]), "node.id!=node1")).unwrap();
    w.rest(3);
    assert_eq!(["app", "cron", "web"].map(|service| node_of(&w, service)), ["node2"; 3]);
    let html = w.state.volume(VolumeId::new("html")).unwrap();
    assert_eq!((html.services.join(" ").as_str(), volumes::users(&w.state, &html).len()), ("app cron", 2));
    assert!(w.service("app").volume_nodes.is_empty());
}

#[test]
fn replicas_and_readers_run_with_the_service_whose_data_they_share() {
    let reader = reading(mounting("web", 3, &["/srv/html/static"]), true);
    for (source, web) in [("html", mounting("web", 3, &["html"])), ("/srv/html", reader)] {
        for ids in [["1", "2"], ["2", "1"]] {
            let mut w = Stepper::new(4);
            let cron = of_shop(&mut w, constrained(mounting("cron", 1, &[source]), "node.id!=node0"));
            let web = of_shop(&mut w, constrained(web.clone(), "node.id!=node2"));
            let notes = volumes::check(&w.state, &[&cron, &web]).notes;
            assert!(notes.iter().any(|note| note.text.ends_with("html with cron, on one node")), "{notes:?}");
            // Services are placed in the order of their ids.
            w.create(ids[0], cron).unwrap();
            w.create(ids[1], web).unwrap();
            w.rest(3);
            let nodes: Vec<String> = w.ready(ids[1]).into_iter().map(|task| task.node_id).collect();
            assert_eq!(nodes, vec![node_of(&w, ids[0]); 3], "{source}, {ids:?}");
            has(&mut w, "node0", "html");
            let unused = volumes::list(&w.state).into_iter().find(|view| view.node_id == "node0").unwrap();
            assert_eq!((unused.state() == VolumeState::Copy, unused.services.len()), (source == "html", 0));
        }
    }
}

#[test]
fn each_reader_that_stays_behind_its_writer_is_reported() {
    const OTHER_PROBLEM: &str = "feed reads directory /srv/html on host-node0";
    const PROBLEM: &str = "web reads directory /srv/html on host-node0, but cron writes to it on host-node1";
    let mut w = Stepper::new(3);
    let [first, second] = ["node.id==node0", "node.id==node1"]
        .map(|constraint| of_shop(&mut w, constrained(mounting("cron", 1, &["/srv/html"]), constraint)));
    let web = of_shop(&mut w, reading(mounting("web", 1, &["/srv/html"]), true));
    let feed = of_shop(&mut w, reading(mounting("feed", 1, &["/srv/html"]), true));
    w.start("cron", first);
    w.start("web", web);
    w.start("feed", feed);
    w.update("cron", |spec| scale(spec, 0));
    w.rest(3);
    w.must(vec![volumes::removal(&w.state, "cron:/srv/html").unwrap()]);
    w.update("cron", |spec| *spec = second);
    w.rest(3);
    assert!(reports(&w, PROBLEM) && reports(&w, OTHER_PROBLEM));
    w.update("web", |spec| task(spec).force_update += 1);
    w.rest(5);
    assert_eq!((node_of(&w, "web").as_str(), reports(&w, PROBLEM)), ("node1", false));
}

#[test]
fn more_replicas_of_a_service_with_its_own_volume_get_a_warning() {
    let mut w = Stepper::new(3);
    w.start("db", constrained(mounting("db", 1, &["data"]), "node.id==node2"));
    has(&mut w, "node2", "data");
    w.settle();
    let warnings = volumes::check(&w.state, &[&mounting("db", 2, &["data"])]).warnings;
    assert!(warnings[0].text.starts_with("tasks on nodes other than host-node2 do not see"), "{warnings:?}");
    w.remove("db");
    w.rest(5);
    w.start("new", mounting("db", 2, &["data"]));
    assert!(w.ready("new").iter().any(|task| task.node_id == "node2"), "no task has the data");
    assert_eq!(volumes::check(&w.state, &[&mounting("db", 3, &["data"])]).warnings, []);
}

#[test]
fn a_plan_says_that_a_service_leaves_its_data() {
    for (old, new, is_removed, leaves) in [
        ("/one/data", "/one/data", false, false),
        ("/one/data", "/two/data", false, true),
        ("/one/data", "/two/data", true, true),
        ("/one/data", "/one/logs", true, false),
        ("/one/data", "data", false, false),
        ("data", "other", false, true),
    ] {
        let mut w = Stepper::new(1);
        has(&mut w, "node0", "data");
        w.start("db", mounting("db", 1, &[old]));
        if is_removed {
            w.remove("db");
            w.rest(5);
        }
        let found = volumes::check(&w.state, &[&mounting("db", 1, &[new])]).risks;
        assert_eq!(!found.is_empty(), leaves, "{old} to {new}: {found:?}");
    }
    let mut w = Stepper::new(1);
    has(&mut w, "node0", "data");
    has(&mut w, "node0", "log");
    w.start("db", mounting("db", 1, &["data", "log"]));
    for (new, count) in [(&["data", "log"][..], 0), (&["data"], 1), (&["data", ""], 1), (&[], 2), (&["log", "data"], 2)]
    {
        let found = volumes::check(&w.state, &[&mounting("db", 1, new)]).risks;
        assert_eq!(found.len(), count, "{new:?}: {found:?}");
    }
}

#[test]
fn a_plan_says_that_the_same_service_of_another_stack_writes_to_a_directory() {
    let member = |stack: &str, name: &str| {
        let mut spec = mounting(&format!("{stack}_{name}"), 1, &["/srv/data"]);
        spec.annotations.get_or_insert_default().set_stack(stack);
        spec
    };
    let mut w = Stepper::new(1);
    w.start("db", member("shop", "db"));
    for (spec, count) in [
        (member("shop", "db"), 0),
        (member("typo", "db"), 1),
        (member("tools", "browser"), 0),
        (constrained(member("staging", "db"), "node.id!=node0"), 0),
    ] {
        let found = volumes::check(&w.state, &[&spec]).risks;
        assert_eq!(found.len(), count, "{}: {found:?}", spec.annotations().name);
    }
}

#[test]
fn a_plan_names_backups_that_end_or_fail_and_options_that_cannot_change() {
    let with = |name, labels: &[(&str, &str)], device: &str| {
        let mut spec = mounting(name, 1, &["data"]);
        let driver = (!device.is_empty()).then(|| Driver { options: map(&[("device", device)]), ..Driver::default() });
        let options = container(&mut spec).mounts[0].volume.get_or_insert_default();
        (options.labels, options.driver) = (map(labels), driver);
        spec
    };
    let plan = [("skep.backup.target", "/b"), ("skep.backup.schedule", "0 3 * * *"), ("skep.backup.before", "sync")];
    for (old, new, expected) in [
        (with("db", &plan, ""), with("db", &[], ""), "scheduled backups of volume data will stop"),
        (with("db", &plan, ""), with("web", &plan, ""), "fail while db uses it too"),
        (with("db", &[], "/one"), with("db", &[], "/two"), "exists with other driver options"),
    ] {
        let mut w = Stepper::new(1);
        w.start("db", old.clone());
        let says_it = |spec| format!("{:?}", volumes::check(&w.state, &[spec])).contains(expected);
        assert!(says_it(&new) && !says_it(&old), "{expected}");
    }
}

#[test]
fn replicas_that_would_divide_a_directory_get_a_warning() {
    let mut w = Stepper::new(3);
    let db = of_shop(&mut w, mounting("db", 1, &["/srv/data"]));
    w.start("db", db);
    for (spec, count) in [
        (mounting("db", 2, &["/srv/data"]), 1),
        (mounting("web", 2, &["/srv/data"]), 1),
        (mounting("web", 2, &["/srv/cache"]), 0),
        (constrained(mounting("web", 2, &["/srv/data"]), "node.id==node2"), 0),
    ] {
        let spec = of_shop(&mut w, spec);
        assert_eq!(volumes::check(&w.state, &[&spec]).warnings.len(), count, "{spec:?}");
    }
}

#[test]
fn a_new_volume_avoids_the_nodes_that_keep_earlier_data_of_its_name() {
    for (retaining_node, other) in [("node0", "node1"), ("node1", "node0")] {
        let mut w = Stepper::new(2);
        report(&mut w, retaining_node, |report| _ = report.retained.insert("data".into(), 0));
        w.start("db", mounting("db", 1, &["data"]));
        assert_eq!(node_of(&w, "db"), other);
    }
}

#[test]
fn a_renamed_service_of_a_stack_returns_to_its_directory() {
    let mut w = Stepper::new(3);
    let old = of_shop(&mut w, constrained(mounting("db", 1, &["/srv/data"]), "node.id==node0"));
    w.start("db", old);
    w.remove("db");
    w.rest(5);
    let new = of_shop(&mut w, mounting("database", 1, &["/srv/data"]));
    let refusals = volumes::check(&w.state, &[&constrained(new.clone(), "node.id!=node0")]).refusals;
    assert!(refusals[0].text.ends_with("skep volume rm db:/srv/data"), "{refusals:?}");
    w.start("database", new);
    assert_eq!(node_of(&w, "database"), "node0");
}

#[test]
fn files_of_a_stack_are_first_looked_for_on_the_node_of_its_deployment() {
    let mut w = Stepper::new(3);
    for (spec, is_at_home) in [
        (mounting("db", 1, &["/home/ann/data"]), true),
        (reading(mounting("site", 1, &["/home/ann/site"]), false), true),
        (reading(mounting("clock", 1, &["/etc/localtime"]), false), false),
    ] {
        let (name, spec) = (spec.annotations().name.clone(), of_shop(&mut w, spec));
        w.start(&name, spec);
        assert_eq!(node_of(&w, &name) == "node2", is_at_home, "{name}");
    }
    // Each node is tried once.
    let spec = of_shop(&mut w, mounting("logs", 1, &["/srv/logs"]));
    w.create("logs", spec).unwrap();
    let mut tried = BTreeSet::new();
    for _ in 0..40 {
        w.settle();
        if let Some(task) = w.tasks("logs").into_iter().find(|task| task.occupies_node() && tried.len() < 3) {
            assert!(tried.insert(task.node_id.clone()), "{} has rejected a task before", task.node_id);
            w.end(&task.id, TaskState::Rejected);
        }
        w.turn(500, 0);
    }
    assert_eq!(tried.len(), 3);
}

#[test]
fn a_plan_says_where_tasks_run_or_why_they_would_wait() {
    let mut w = Stepper::new(3);
    w.start("db", constrained(mounting("db", 1, &["db"]), "node.id==node1"));
    w.start("log", constrained(mounting("log", 1, &["log"]), "node.id==node2"));
    let on = |node: &str, name: &str, source| constrained(mounting(name, 1, &[source]), &format!("node.id=={node}"));
    for (specs, note, refusal) in [
        (vec![mounting("db", 1, &["db"])], "runs on host-node1 with its volume db", None),
        (vec![mounting("web", 3, &["new"])], "new is a separate volume on each node", None),
        (vec![mounting("web", 3, &["new-{{.Task.Slot}}"])], "a separate volume for each replica", None),
        (vec![mounting("web", 1, &["/srv"])], "because it writes to /srv", None),
        (vec![on("node0", "db", "db")], "runs on host-node1", Some("skep volume move db NODE")),
        (
            vec![on("node0", "a", "new"), on("node1", "b", "new")],
            "shares volume new with b",
            Some("constraints of a, b"),
        ),
        (vec![mounting("both", 1, &["db", "log"])], "with db", Some("db on host-node1, log on host-node2")),
    ] {
        let found = volumes::check(&w.state, &specs.iter().collect::<Vec<_>>());
        assert!(found.notes.iter().any(|found| found.text.contains(note)), "{note}: {found:?}");
        let first = found.refusals.first().map(|found| found.text.as_str());
        assert_eq!(first.is_some(), refusal.is_some(), "{found:?}");
        assert!(first.unwrap_or_default().contains(refusal.unwrap_or_default()), "{found:?}");
    }
}

#[test]
fn numbered_volumes_belong_to_their_slots() {
    let mut w = Stepper::new(2);
    w.node("node1", |spec| spec.set_availability(Availability::Pause));
    w.start("db", mounting("db", 2, &["data-{{.Task.Slot}}"]));
    w.node("node1", |spec| spec.set_availability(Availability::Active));
    w.update("db", |spec| scale(spec, 4));
    w.rest(5);
    has(&mut w, "node1", "data-1");
    let other = volumes::list(&w.state).into_iter().find(|view| view.name == "data-1" && view.node_id == "node1");
    assert_eq!(other.map(|view| view.state()), Some(VolumeState::Copy), "only other slots run there");
    w.update("db", |spec| scale(spec, 2));
    w.rest(5);
    assert_eq!(w.ready("db").iter().map(|task| task.slot).collect::<Vec<_>>(), [1, 2], "although they share a node");
}

#[test]
fn data_outlives_its_service() {
    for (source, replicas) in [("data", 1), ("/srv/data", 1), ("data-{{.Task.Slot}}", 2), ("data", 2)] {
        let mut w = Stepper::new(4);
        let places = |world: &Stepper, id| -> BTreeMap<u64, String> {
            world.ready(id).into_iter().map(|task| (task.slot, task.node_id)).collect()
        };
        w.start("old", constrained(mounting("db", replicas, &[source]), "node.id!=node0"));
        let before = places(&w, "old");
        w.remove("old");
        w.rest(5);
        w.start("new", mounting("db", replicas, &[source]));
        assert_eq!((places(&w, "new"), before.len() as u64), (before, replicas), "{source}");
    }
}

#[test]
fn shared_volumes_and_those_of_each_node_bind_nothing() {
    let mut w = Stepper::new(3);
    let mut shared = mounting("shared", 1, &["files"]);
    let labels = fixtures::map(&[("skep.volume.shared", "true")]);
    container(&mut shared).mounts[0].volume = Some(VolumeOptions { labels, ..VolumeOptions::default() });
    w.start("shared", shared);
    w.start(
        "global",
        ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..mounting("global", 1, &["logs"]) },
    );
    w.start("many", mounting("many", 3, &["/srv/www"]));
    for node in ["node1", "node2"] {
        report_volume(&mut w, node, "nfs", VolumeFacts { shared: true, ..VolumeFacts::default() });
    }
    w.start("external", mounting("external", 1, &["nfs"]));
    assert_ne!(node_of(&w, "external"), "node0", "it would get a local volume there");
    let ids: Vec<_> = w.state.volumes().map(|volume| volume.id.as_str()).collect();
    assert_eq!(ids, ["global.node0:logs", "global.node1:logs", "global.node2:logs"], "these only record data versions");
    assert_eq!((w.ready("global").len(), w.ready("many").len()), (3, 3));
}

#[test]
fn a_name_without_a_node_is_looked_for_on_the_nodes() {
    let mut w = Stepper::new(3);
    has(&mut w, "node2", "one");
    w.start("one", mounting("one", 1, &["one"]));
    assert_eq!(node_of(&w, "one"), "node2");

    has(&mut w, "node0", "two");
    has(&mut w, "node1", "two");
    w.start("two", mounting("two", 1, &["two"]));
    let why = reason(&w, "two");
    assert!(
        why.contains("host-node0 (2.5MB, changed 1970-01-01 00:00 UTC), host-node1") && why.contains("--adopt two"),
        "{why}"
    );
    assert_eq!(
        volumes::problems(&w.state).iter().map(|found| found.state).collect::<Vec<_>>(),
        [VolumeState::Ambiguous]
    );
    adopt(&mut w, "two", "node1");
    w.rest(3);
    assert_eq!((node_of(&w, "two").as_str(), volumes::problems(&w.state)), ("node1", Vec::new()));
}

#[test]
fn the_volumes_of_a_service_that_is_scaled_to_zero_need_no_choice() {
    let mut w = Stepper::new(2);
    w.start("web", mounting("web", 2, &["cache"]));
    ["node0", "node1"].into_iter().for_each(|node| has(&mut w, node, "cache"));
    w.update("web", |spec| scale(spec, 0));
    w.rest(5);
    assert_eq!(volumes::problems(&w.state), []);
    assert!(volumes::list(&w.state).iter().all(|view| view.state() == VolumeState::Local));
}

#[test]
fn a_node_that_claims_the_volume_of_another_one_gets_no_task() {
    let mut w = Stepper::new(2);
    w.start("db", mounting("db", 1, &["data"]));
    has(&mut w, "node0", "data");
    for shared in [false, true] {
        report_volume(&mut w, "node1", "data", VolumeFacts { shared, ..VolumeFacts::default() });
        report(&mut w, "node1", |report| report.removed = vec!["data".into()]);
        restart(&mut w, "db");
        assert_eq!(node_of(&w, "db"), "node0");
    }
    w.remove_node("node0");
    w.rest(5);
    assert_eq!(w.state.tasks_of_node(NodeId::new("node1")).count(), 0, "{}", reason(&w, "db"));
}

#[test]
fn no_task_starts_without_its_data_until_the_user_chooses() {
    type Loss = fn(&mut Stepper);
    let table: [(&str, Loss, Option<&str>); 4] = [
        ("data", |world| world.remove_node("node0"), Some("its node host-node0 was removed")),
        ("/srv", |world| world.remove_node("node0"), Some("skep volume rm db:/srv")),
        ("data", |world| report(world, "node0", |report| report.present.clear()), Some("host-node0 does not have it")),
        // The user has removed it on its node.
        (
            "data",
            |world| {
                report(world, "node0", |report| {
                    *report = NodeVolumes { removed: vec!["data".into()], ..NodeVolumes::default() }
                })
            },
            None,
        ),
    ];
    for (source, lose, why) in table {
        let mut w = Stepper::new(2);
        w.start("db", mounting("db", 1, &[source]));
        has(&mut w, "node0", "data");
        let name = w.state.volumes().next().unwrap().id.clone();
        assert!(volumes::removal(&w.state, &name).unwrap_err().to_string().contains("in use"));
        w.update("db", |spec| scale(spec, 0));
        w.rest(5);
        lose(&mut w);
        w.update("db", |spec| scale(spec, 1));
        w.rest(5);
        if let Some(why) = why {
            assert!(reason(&w, "db").contains(why), "{}", reason(&w, "db"));
            assert_eq!(volumes::problems(&w.state)[0].state, VolumeState::Missing);
            w.must(vec![volumes::removal(&w.state, &name).unwrap()]);
            w.rest(3);
        }
        assert_eq!(w.ready("db").len(), 1, "{source} {why:?}");
    }
}

#[test]
fn a_task_that_a_drain_holds_up_names_the_command_that_frees_it() {
    for (source, replicas, command) in [
        ("data", 1, "skep volume move data NODE"),
        ("/srv", 1, "skep volume rm db:/srv"),
        ("data", 2, "skep volume rm db.1:data"),
    ] {
        let mut w = Stepper::new(3);
        w.start("db", mounting("db", replicas, &[source]));
        w.node("node0", |node| node.set_availability(Availability::Drain));
        w.rest(10);
        assert!(reason(&w, "db").contains(command), "{}", reason(&w, "db"));
        if let Some(name) = command.strip_prefix("skep volume rm ") {
            w.must(vec![volumes::removal(&w.state, name).unwrap()]);
            w.rest(3);
            assert_eq!(w.ready("db").len() as u64, replicas);
        }
    }
}

#[test]
fn a_node_that_rejects_the_first_task_does_not_keep_the_service() {
    let mut w = Stepper::new(2);
    w.create("db", mounting("db", 1, &["/srv/data"])).unwrap();
    w.settle();
    let first = w.tasks("db").remove(0);
    w.end(&first.id, TaskState::Rejected);
    w.node(&first.node_id, |node| node.availability = Availability::Pause.into());
    w.rest(20);
    assert_ne!(node_of(&w, "db"), first.node_id);
}

#[test]
fn a_node_learns_that_a_service_needs_a_volume_without_an_object() {
    let mut w = Stepper::new(2);
    has(&mut w, "node0", "data");
    type Step = fn(&mut Stepper);
    let steps: [(Step, &str, usize); 3] = [
        (|world| world.create("db", mounting("db", 0, &["data"])).unwrap(), "node0", 1),
        (|world| has(world, "node1", "data"), "node1", 1),
        (|world| world.remove("db"), "node1", 0),
    ];
    for (step, node, needed) in steps {
        let before = w.state.clone();
        step(&mut w);
        assert!(assignment::Delta::between(&before, &w.state).affects(NodeId::new(node)), "{node}, {needed}");
        assert_eq!(claims(&w, node).iter().filter(|claim| claim.needed).count(), needed, "{node}");
    }
}

#[test]
fn a_directory_has_to_exist_once_a_task_has_run_with_it() {
    let mut w = Stepper::new(1);
    w.create("db", mounting("db", 1, &["/srv"])).unwrap();
    w.settle();
    w.fail(&w.tasks("db")[0].id);
    w.settle();
    assert_eq!(claims(&w, "node0"), [], "the task has failed before it got a container");
    w.rest(20);
    assert!(claims(&w, "node0").iter().any(|claim| claim.name == "/srv" && claim.has_data));
    w.remove("db");
    w.rest(5);
    assert_eq!(claims(&w, "node0"), []);
}

#[test]
fn the_volumes_of_a_migrated_swarm_are_adopted() {
    let mut w = Stepper::new(3);
    for (name, replicas, source, node) in
        [("app", 1, "html", "node2"), ("web", 1, "html", "node0"), ("db", 0, "db", "node1")]
    {
        w.create(name, mounting(name, replicas, &[source])).unwrap();
        let volume_nodes = [(format!("1/{source}"), node.to_owned())].into();
        let service = Service { volume_nodes, ..w.service(name).as_ref().clone() };
        w.must(vec![Action::put(service)]);
    }
    w.start("files", mounting("files", 1, &["/srv"]));
    let ids: Vec<&str> = w.state.volumes().map(|volume| volume.id.as_str()).collect();
    assert_eq!(ids, ["app:html", "db", "files:/srv", "web:html"]);
    assert!(w.state.task_count() == 3 && w.state.services().all(|service| service.volume_nodes.is_empty()));
    w.update("db", |spec| scale(spec, 1));
    ["web", "app"].into_iter().for_each(|service| restart(&mut w, service));
    let before = ["app", "web", "db"].map(|service| node_of(&w, service));
    assert_eq!(before, ["node2", "node0", "node1"], "each service keeps its own copy");
    assert_eq!(volumes::problems(&w.state)[0].state, VolumeState::Ambiguous);

    has(&mut w, &before[0], "html");
    adopt(&mut w, "html", &before[0]);
    w.rest(10);
    assert_eq!((node_of(&w, "web"), w.state.volumes().count()), (before[0].clone(), 3));
}

#[test]
fn the_plan_for_backups_follows_the_services_the_user_and_the_volume() {
    let mut w = Stepper::new(2);
    let plan = |target: &str| fixtures::map(&[("skep.backup.target", target)]);
    let declare = |world: &mut Stepper, labels| {
        world.update("db", |spec| {
            container(spec).mounts[0].volume = Some(VolumeOptions { labels, ..VolumeOptions::default() })
        });
    };
    let set = |world: &mut Stepper, node, backup_labels| {
        let backup_ns = world.now;
        report_volume(world, node, "data", VolumeFacts { backup_labels, backup_ns, ..VolumeFacts::default() })
    };
    let ordered = |world: &mut Stepper, node: &str| {
        world.rest(3);
        claims(world, node).into_iter().find(|claim| claim.backup_pending).map(|claim| claim.backup_labels)
    };
    w.start("db", mounting("db", 1, &["data"]));
    has(&mut w, "node0", "data");
    assert_eq!(ordered(&mut w, "node0"), None);
    for labels in [plan("/first"), BTreeMap::new()] {
        declare(&mut w, labels.clone());
        assert_eq!(ordered(&mut w, "node0"), Some(labels.clone()));
        set(&mut w, "node0", labels);
        assert_eq!(ordered(&mut w, "node0"), None);
    }
    declare(&mut w, plan("/second"));
    w.rest(3);
    set(&mut w, "node0", plan("/second"));
    w.start("tool", mounting("tool", 1, &["data"]));
    w.remove("db");
    assert_eq!(ordered(&mut w, "node0"), None, "a service that only names the volume has ended the schedule");
    let request = BackupPlanRequest { volume: "data".into(), labels: plan("/by-hand") };
    w.must(Vec::from_iter(volumes::note_plan(&w.state, &request)));
    set(&mut w, "node0", plan("/by-hand"));
    assert_eq!(ordered(&mut w, "node0"), None);
    w.remove_node("node0");
    has(&mut w, "node1", "data");
    adopt(&mut w, "data", "node1");
    assert_eq!(ordered(&mut w, "node1"), Some(plan("/by-hand")));
    assert_eq!(claims(&w, "node1")[0].used_backup_target, "/by-hand");
}

#[test]
fn a_plan_for_backups_that_only_a_worker_has_reported_runs_on_no_other_node() {
    let (mut w, hostile, other) = (Stepper::new(2), "node0", "node1");
    w.start("db", mounting("db", 1, &["data"]));
    let backup_labels = fixtures::map(&[("skep.backup.target", "/etc"), ("skep.backup.env-file", "/root/keys")]);
    report_volume(&mut w, hostile, "data", VolumeFacts { backup_labels, ..VolumeFacts::default() });
    w.rest(3);
    w.remove_node(hostile);
    has(&mut w, other, "data");
    adopt(&mut w, "data", other);
    w.rest(3);
    assert_eq!(claims(&w, other)[0].backup_labels["skep.backup.suspended"], "true");
}

#[test]
fn the_state_refuses_a_second_writer_and_one_on_another_node() {
    let mut w = Stepper::new(2);
    w.start("db", mounting("db", 1, &["data"]));
    for node in ["node0", "node1"] {
        let mut state = w.state.clone();
        let mut accepts = |action| state.apply_action(w.index + 1, UnixTime::EPOCH, &action).is_ok();
        let status = Some(TaskStatus { state: TaskState::Assigned.into(), ..TaskStatus::default() });
        let mut next = Task { id: "next".into(), meta: None, node_id: node.into(), status, ..w.ready("db").remove(0) };
        assert!(!accepts(Action::put(next.clone())), "{node}");
        next.set_desired_state(TaskState::Ready);
        assert!(accepts(Action::put(next)), "{node}: a prepared task does not write");
        let desired_state = Some(TaskState::Running.into());
        assert!(!accepts(Action::new(TaskChange { id: "next".into(), desired_state, ..TaskChange::default() })));
    }
}

fn has_data_version(w: &mut Stepper, node: &str, (identity, epoch, generation): (u64, u64, u64)) {
    let data_version = Some(DataVersion { identity, epoch, generation });
    report_volume(w, node, "data", VolumeFacts { data_version, ..VolumeFacts::default() });
    w.settle();
}

#[test]
fn no_task_starts_on_other_or_older_data() {
    for (node, data_version, why) in [
        ("node0", (1, 0, 6), None),
        ("node0", (1, 0, 4), Some("has older data")),
        ("node0", (2, 0, 9), Some("has another volume")),
        ("node1", (1, 3, 1), Some("was superseded by the copy on node host-node1")),
        // This node has never had the volume.
        ("node1", (2, 3, 1), None),
    ] {
        let mut w = Stepper::new(2);
        w.start("db", mounting("db", 1, &["data"]));
        has_data_version(&mut w, "node0", (1, 0, 5));
        has_data_version(&mut w, node, data_version);
        w.fail(&w.ready("db")[0].id);
        w.rest(20);
        assert_eq!(volumes::problems(&w.state).len(), usize::from(why.is_some()), "{data_version:?}");
        match why {
            Some(why) => assert!(reason(&w, "db").contains(why), "{}", reason(&w, "db")),
            None => assert_eq!(node_of(&w, "db"), "node0"),
        }
    }
}

#[test]
fn a_replica_whose_volume_is_gone_waits_for_the_user() {
    let mut w = Stepper::new(2);
    w.start("db", mounting("db", 2, &["data"]));
    let first = w.ready("db").into_iter().find(|task| task.slot == 1).unwrap();
    has_data_version(&mut w, &first.node_id, (1, 0, 1));
    report(&mut w, &first.node_id, |report| report.present.clear());
    w.fail(&first.id);
    w.rest(20);
    assert!(reason(&w, "db").ends_with("skep volume rm db.1:data)"), "{}", reason(&w, "db"));
    w.must(vec![volumes::removal(&w.state, "db.1:data").unwrap()]);
    w.rest(20);
    assert_eq!(w.ready("db").len(), 2);
}

#[test]
fn a_new_volume_waits_for_a_lost_node_that_has_never_reported() {
    let mut w = Stepper::new(2);
    let facts = w.state.node_facts(NodeFactsId::new("node1")).unwrap();
    w.must(vec![Action::put(NodeFacts { volumes: None, ..NodeFacts::clone(&facts) })]);
    w.set_connected("node1", false);
    w.rest(10);
    w.start("db", mounting("db", 1, &["data"]));
    assert!(reason(&w, "db").contains("may be on node host-node1"), "{}", reason(&w, "db"));
    has(&mut w, "node0", "data");
    w.rest(3);
    assert_eq!(node_of(&w, "db"), "node0");
}
