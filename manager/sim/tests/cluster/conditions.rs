//! Conditions of a simulated cluster, and the failures that the leader records.

use skep_domain::text::kind_name;
use skep_health::conditions::{self, Consensus, Observations, failures};
use skep_proto::id::{NodeFactsId, NodeId, ServiceFailuresId};
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind as Fault;
use skep_proto::v1::*;
use skep_sim::ImageFault;
use skep_state::FindError;

use crate::fixtures::{SECOND, Stepper, constrain, container, spec, task, volume};

/// Three current nodes that have reported no faults, with `web` on each of them and `db` on node1.
fn cluster() -> Stepper {
    let mut w = crate::world(3);
    for id in ["node0", "node1", "node2"] {
        change_node(&mut w, id, |node| {
            let description = node.description.as_mut().unwrap();
            description.engine_version = "2".into();
        });
        report(&mut w, id, []);
    }
    let mut db = spec("db", 1);
    constrain(&mut db, "node.id==node1");
    container(&mut db).mounts.push(volume("data"));
    w.start("web", crate::web(3));
    w.start("db", db);
    w
}

fn change_node(w: &mut Stepper, id: &str, change: impl FnOnce(&mut Node)) {
    let mut node = w.state.node(NodeId::new(id)).unwrap().as_ref().clone();
    change(&mut node);
    w.must(vec![Action::put(node)]);
}

/// The faults of a node. node1 has the volume `data`.
fn report<const N: usize>(w: &mut Stepper, node: &str, faults: [Fault; N]) {
    let faults = faults.map(|kind| NodeFault { since_ns: w.now, kind: Some(kind) }).to_vec();
    let data = (node == "node1").then(|| ("data".to_owned(), VolumeFacts::default()));
    let volumes = Some(NodeVolumes { present: data.into_iter().collect(), ..NodeVolumes::default() });
    let meta = w.state.node_facts(NodeFactsId::new(node)).and_then(|facts| facts.meta);
    let facts = NodeFacts { id: node.into(), meta, faults, volumes, ..NodeFacts::default() };
    w.must(vec![Action::put(facts)]);
}

fn disk(state: DiskState) -> Fault {
    Fault::Disk(DiskFault { state: state.into(), total: 20 << 30, ..DiskFault::default() })
}

/// A disk that is low on space, with one consumer.
fn disk_used_by(kind: DiskConsumerKind, name: &str) -> Fault {
    let consumer = DiskConsumer { kind: kind.into(), name: name.into(), used: 90 << 20, ..DiskConsumer::default() };
    Fault::Disk(DiskFault { state: DiskState::Low.into(), consumers: vec![consumer], ..DiskFault::default() })
}

fn overlay(peers: &[&str], isolated: bool) -> Fault {
    Fault::Overlay(OverlayFault {
        node_ids: peers.iter().map(|id| (*id).into()).collect(),
        isolated,
        ..OverlayFault::default()
    })
}

fn observed(w: &Stepper) -> Observations {
    Observations { now: UnixTime::from_ns(w.now), ..Observations::default() }
}

/// Each condition as `NAME KIND`, with a `>` for each cause above it. `!`: critical. `.`: a notice.
fn outline(report: &HealthReport) -> Vec<String> {
    let line = |condition: &Condition| {
        let depth = std::iter::successors(condition.cause, |cause| report.conditions[*cause as usize].cause).count();
        let name = condition.subject.as_ref().unwrap().name.trim_start_matches("host-");
        let mark = [".", "", "!"][condition.severity as usize];
        format!("{}{name} {}{mark}", ">".repeat(depth), kind_name(condition.kind()))
    };
    report.conditions.iter().map(line).collect()
}

fn status(w: &Stepper) -> Vec<String> {
    outline(&conditions::of_swarm(&w.state, &observed(w)))
}

fn texts(w: &Stepper) -> String {
    let report = conditions::of_swarm(&w.state, &observed(w));
    report.conditions.iter().map(|condition| format!("{}\n{}\n", condition.message, condition.hint)).collect()
}

fn live(w: &Stepper, service: &str) -> Task {
    w.tasks(service).into_iter().find(|task| task.in_service() && !task.observed().is_terminal()).unwrap()
}

fn never_restart(spec: &mut ServiceSpec) {
    task(spec).restart = Some(RestartPolicy { condition: RestartCondition::None.into(), ..RestartPolicy::default() });
}

fn job(w: &mut Stepper, end: TaskState) {
    let mut job = spec("job", 1);
    job.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    never_restart(&mut job);
    w.start("job", job);
    w.end(&live(w, "job").id, end);
    w.rest(2);
}

#[test]
fn causes_come_first_and_what_suffers_is_below_them() {
    type Row = (&'static str, fn(&mut Stepper), &'static [&'static str], &'static str);
    let table: &[Row] = &[
        ("nothing", |_| {}, &[], ""),
        (
            "the disk of the database is full",
            |world| report(world, "node1", [disk(DiskState::Full)]),
            &["node1 disk-full!", ">db at-risk!", ">data at-risk", ">web at-risk"],
            "db can't write its data: db.1 runs on host-node1",
        ),
        (
            "the ingress network had no address for a node",
            |world| change_node(world, "node2", |node| node.attachments.clear()),
            &["node2 network-error!"],
            "can't serve published ports or host names: network ingress has no free IP address",
        ),
        (
            "two nodes have one host name",
            |world| {
                change_node(world, "node2", |node| node.description.as_mut().unwrap().hostname = "host-NODE0".into())
            },
            &["NODE0 misconfigured"],
            "has the same host name as node node0",
        ),
        (
            "a machine gets a route into the subnet of a network",
            |world| {
                let subnet = world.state.ingress().unwrap().subnet.clone();
                let harmless = vec!["10.0.0.0/8".to_owned(), "203.0.113.0/24".to_owned()];
                change_node(world, "node1", |node| node.description.as_mut().unwrap().networks = harmless);
                change_node(world, "node2", |node| node.description.as_mut().unwrap().networks = vec![subnet]);
            },
            &["node2 misconfigured"],
            "of network ingress",
        ),
        (
            "two nodes have one address",
            |world| {
                change_node(world, "node0", |node| node.status.as_mut().unwrap().address = "192.0.2.1".into());
                change_node(world, "node2", |node| {
                    node.description.as_mut().unwrap().data_path_address = "::ffff:192.0.2.1".into()
                });
            },
            &["node2 misconfigured!"],
            "node host-node0 uses the same address",
        ),
        (
            "one node has an IPv6 address",
            |world| {
                change_node(world, "node0", |node| node.manager = Some(ManagerInfo::default()));
                change_node(world, "node2", |node| {
                    node.description.as_mut().unwrap().data_path_address = "fd00::2".into()
                });
            },
            &["node2 misconfigured!"],
            "can't mix IPv4 and IPv6",
        ),
        (
            "a disk is nearly full",
            |world| report(world, "node1", [disk(DiskState::Low)]),
            &["node1 disk-low"],
            "of 21 GB",
        ),
        (
            "a volume and a task fill a disk",
            |world| {
                let volume = DiskConsumer { name: "data".into(), used: 15 << 30, ..DiskConsumer::default() };
                let (kind, task_id) = (DiskConsumerKind::WritableLayer.into(), live(world, "db").id);
                let layer = DiskConsumer { kind, task_id, used: 90 << 20, growth: 40 << 20, ..DiskConsumer::default() };
                let (state, consumers) = (DiskState::Low.into(), vec![volume, layer]);
                report(world, "node1", [Fault::Disk(DiskFault { state, consumers, ..DiskFault::default() })]);
            },
            &["node1 disk-low", ">data disk-usage", ">db disk-usage"],
            "the writable layer of task db.1 uses 94 MB on host-node1 (growing: +41 MB since the disk ran low)",
        ),
        (
            "a volume can move away from a full disk",
            |world| report(world, "node1", [disk_used_by(DiskConsumerKind::Volume, "data")]),
            &["node1 disk-low", ">data disk-usage"],
            "NODE && skep volume rm host-node1/data",
        ),
        (
            "a volume has moved away since it was measured",
            |world| {
                report(world, "node2", [disk_used_by(DiskConsumerKind::Volume, "data")]);
                let mut facts = NodeFacts::clone(&world.state.node_facts(NodeFactsId::new("node2")).unwrap());
                facts.volumes.get_or_insert_default().retained.insert("data".into(), 1);
                world.must(vec![Action::put(facts)]);
            },
            &["node2 disk-low", ">data disk-usage"],
            "to free the space now: skep volume rm host-node2/data",
        ),
        (
            "the command for a retained copy would remove the volume",
            |world| report(world, "node1", [disk_used_by(DiskConsumerKind::RetainedCopy, "data")]),
            &["node1 disk-low", ">data disk-usage"],
            "the node removes it after a day\n",
        ),
        (
            "the btrfs image is nearly empty",
            |world| report(world, "node1", [disk_used_by(DiskConsumerKind::PoolHeadroom, "")]),
            &["node1 disk-low", ">node1 disk-usage"],
            "unused space in the btrfs image for standby copies takes 94 MB on host-node1",
        ),
        (
            "no inodes are free",
            |world| {
                let state = DiskState::Full.into();
                let fault = DiskFault { state, inodes: true, total: 65_536, ..DiskFault::default() };
                report(world, "node2", [Fault::Disk(fault)]);
            },
            &["node2 disk-full!", ">web at-risk"],
            "is out of inodes (too many files): 0 of 65536 are free",
        ),
        (
            "a disk hangs",
            |world| report(world, "node2", [disk(DiskState::Stalled)]),
            &["node2 disk-hangs!", ">web at-risk"],
            "has an unresponsive disk; it gets no new tasks",
        ),
        (
            "memory is short",
            |world| {
                report(world, "node2", [Fault::Memory(MemoryFault { available_bytes: 20 << 20, total_bytes: 2 << 30 })])
            },
            &["node2 memory-low", ">web at-risk"],
            "20 MB of 2147 MB available",
        ),
        (
            "a clock is wrong",
            |world| report(world, "node2", [Fault::Clock(ClockFault { ahead_ns: -90 * SECOND })]),
            &["node2 clock-differs"],
            "1m 30s behind",
        ),
        (
            "a certificate expires within a day",
            |world| report(world, "node2", [Fault::Certificate(CertificateFault { expires_ns: 3600 * SECOND })]),
            &["node2 certificate-expires!"],
            "expires at 1970-01-01T01:00:00Z",
        ),
        (
            "the network driver fails",
            |world| report(world, "node2", [Fault::Network(NetworkFault { error: "address in use".into() })]),
            &["node2 network-error!", ">web at-risk"],
            "can't configure its networks: address in use",
        ),
        (
            "a backup has failed",
            |world| {
                report(
                    world,
                    "node1",
                    [Fault::Backup(BackupFault { volume: "data".into(), at_ns: 1, error: "denied".into() })],
                )
            },
            &["data backup-failed"],
            "backup of volume data on host-node1 failed: denied",
        ),
        (
            "the overlay of one node is dead",
            |world| {
                report(world, "node0", [overlay(&["node2"], false)]);
                report(world, "node2", [overlay(&["node0", "node1"], true)]);
            },
            &["node2 overlay-down!", ">web at-risk"],
            "to host-node0, host-node1\nopen 4789/udp",
        ),
        (
            "the node of the database is down, and its last facts are old",
            |world| {
                report(world, "node1", [disk(DiskState::Low)]);
                report(world, "node0", [overlay(&["node1"], false)]);
                world.set_connected("node1", false);
                world.rest(30);
            },
            &["node1 down!", ">db failed!", ">data unavailable"],
            "db is down (0/1 running): node host-node1 is down",
        ),
        (
            "the daemon of a node has stopped",
            |world| {
                world.cut_off("node2", PortAnswer::Refused);
                world.rest(10);
            },
            &["node2 disconnected", ">web at-risk"],
            "web has an unknown status",
        ),
        (
            "the node of the database is drained",
            |world| {
                world.node("node1", |spec| spec.set_availability(Availability::Drain));
                world.rest(30);
            },
            &["node1 drained.", ">db unplaced!"],
            "skep node update --availability active host-node1",
        ),
        (
            "the node of the database has lost its volume",
            |world| {
                let facts = world.state.node_facts(NodeFactsId::new("node1")).unwrap().as_ref().clone();
                world.must(vec![Action::put(NodeFacts { volumes: Some(NodeVolumes::default()), ..facts })]);
                world.fail(&live(world, "db").id);
                world.rest(15);
            },
            &["data missing!", ">db unplaced!"],
            "volume data is missing",
        ),
        (
            "the volume is lost while the database runs",
            |world| {
                let facts = world.state.node_facts(NodeFactsId::new("node1")).unwrap().as_ref().clone();
                world.must(vec![Action::put(NodeFacts { volumes: Some(NodeVolumes::default()), ..facts })]);
                world.rest(15);
            },
            &["data missing!", ">db at-risk!"],
            "db lost its data",
        ),
        (
            "two nodes have the volume of a new service",
            |world| {
                for node in ["node0", "node2"] {
                    let facts = world.state.node_facts(NodeFactsId::new(node)).unwrap().as_ref().clone();
                    let present = [("old".to_owned(), VolumeFacts::default())].into();
                    world.must(vec![Action::put(NodeFacts {
                        volumes: Some(NodeVolumes { present, ..Default::default() }),
                        ..facts
                    })]);
                }
                let mut cache = spec("cache", 1);
                container(&mut cache).mounts.push(volume("old"));
                world.start("cache", cache);
            },
            &["old ambiguous!", ">cache unplaced!"],
            "--adopt old",
        ),
        (
            "replicas have other data than the service with which they share a volume",
            |world| {
                let mounting = |name: &str, replicas| {
                    let mut spec = spec(name, replicas);
                    container(&mut spec).mounts.push(volume("html"));
                    spec
                };
                world.start("app", mounting("app", 3));
                world.start("cron", mounting("cron", 1));
            },
            &["html ambiguous"],
            "skep volume rm",
        ),
        (
            "a node has not reported",
            |world| world.must(vec![Action::remove(NodeFactsId::new("node2"), 0)]),
            &["node2 not-reported"],
            "",
        ),
        (
            "a node is older",
            |world| world.set_engine_version("node0", "1"),
            &[" mixed-versions"],
            "1 on host-node0; 2 on host-node1, host-node2",
        ),
        (
            "no node is suitable",
            |world| {
                let mut lonely = spec("lonely", 1);
                constrain(&mut lonely, "node.labels.zone==moon");
                world.start("lonely", lonely);
            },
            &["lonely unplaced!"],
            "scheduling constraints not satisfied on 3 nodes); no node satisfies node.labels.zone==moon",
        ),
        (
            "the only suitable node is paused",
            |world| {
                change_node(world, "node2", |node| {
                    node.spec.as_mut().unwrap().availability = Availability::Pause.into()
                });
                let mut pinned = spec("pinned", 1);
                constrain(&mut pinned, "node.id==node2");
                world.start("pinned", pinned);
            },
            &["node2 paused.", ">pinned unplaced!"],
            "can't schedule pinned.1",
        ),
        (
            "a health check fails",
            |world| {
                let task = live(world, "web");
                let status =
                    TaskStatus { unready: true, unhealthy: true, error: "refused".into(), ..task.status().clone() };
                world.must(vec![Action::new(TaskChange {
                    id: task.id,
                    status: Some(status),
                    ..TaskChange::default()
                })]);
            },
            &["web unhealthy"],
            "failed its health check: refused",
        ),
        (
            "a task waits for its restart",
            |world| {
                world.fail(&live(world, "web").id);
                world.rest(1);
            },
            &["web degraded"],
            ", restarting\nskep service failures web",
        ),
        (
            "an update is in progress",
            |world| {
                world.update("web", |spec| container(spec).image = "image:2".into());
                world.turn(100, 1);
            },
            &["web updating."],
            "",
        ),
        (
            "an update is paused",
            |world| {
                world.image_faults.insert("image:2".into(), ImageFault::Failing);
                world.update("web", |spec| container(spec).image = "image:2".into());
                world.rest(60);
            },
            &["web crash-loop", ">web update-paused"],
            "skep service rollback web",
        ),
        ("a job has completed", |world| job(world, TaskState::Complete), &[], ""),
        ("a job has failed", |world| job(world, TaskState::Failed), &["job job-failed"], "not restarting"),
        (
            "a service has ended as its policy allows",
            |world| {
                let mut once = spec("once", 1);
                never_restart(&mut once);
                world.start("once", once);
                world.end(&live(world, "once").id, TaskState::Complete);
                world.rest(2);
            },
            &[],
            "",
        ),
        (
            "a service that should run always has used up its restarts",
            |world| {
                let mut quits = spec("quits", 1);
                task(&mut quits).restart = Some(RestartPolicy { max_attempts: 1, ..RestartPolicy::default() });
                world.start("quits", quits);
                for _ in 0..2 {
                    world.end(&live(world, "quits").id, TaskState::Complete);
                    world.rest(20);
                }
            },
            &["quits failed!"],
            "exited with code 0",
        ),
        (
            "a service with a published port has ended as its policy allows",
            |world| {
                let mut server = spec("server", 1);
                server.endpoint = crate::fixtures::published(8081, PublishMode::Ingress);
                never_restart(&mut server);
                world.start("server", server);
                world.end(&live(world, "server").id, TaskState::Complete);
                world.rest(2);
            },
            &["server failed!"],
            "exited with code 0",
        ),
        (
            "a reboot has ended a task that is never restarted",
            |world| {
                let mut once = spec("once", 1);
                never_restart(&mut once);
                world.start("once", once);
                let task = live(world, "once");
                let status = TaskStatus { state: TaskState::Failed.into(), lost: true, ..task.status().clone() };
                world.must(vec![Action::new(TaskChange {
                    id: task.id,
                    status: Some(status),
                    ..TaskChange::default()
                })]);
                world.turn(500, 0);
            },
            &["once failed!"],
            "not restarting",
        ),
        (
            "no node is suitable for a global service",
            |world| {
                let mut agent = spec("agent", 1);
                agent.mode = Some(service_spec::Mode::Global(Global {}));
                constrain(&mut agent, "node.labels.zone==moon");
                world.start("agent", agent);
            },
            &["agent unplaced"],
            "no active node satisfies its constraints",
        ),
        (
            "a node delays the rotation of the CA",
            |world| {
                let root_ca = Some(RootCa { public_key: "new".into(), ..RootCa::default() });
                let rotation = RootRotation { root_ca, ..RootRotation::default() };
                world.change_cluster(|cluster| (cluster.root_rotation, cluster.ca_version) = (Some(rotation), 1));
                assert_eq!(status(world), [" ca-rotation."]);
                world.rest(250);
            },
            &[" ca-rotation"],
            "no new certificate on host-node0",
        ),
    ];
    let mut wrong = Vec::new();
    for (what, fault, expected, text) in table {
        let mut w = cluster();
        fault(&mut w);
        let (found, texts) = (status(&w), texts(&w));
        let advises_removal = what.contains("drained") && (texts.contains("remove") || texts.contains("node rm"));
        if found != *expected || !texts.contains(text) || advises_removal {
            wrong.push(format!("{what}: {found:?}\n{texts}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_crash_loop_is_named_while_its_task_runs_and_until_it_has_lasted() {
    // How long each task runs, and how many ended tasks the cluster keeps.
    for (seconds, history, over_after) in [(2, 5, 15), (2, 0, 15), (90, 5, 200)] {
        let mut w = cluster();
        w.change_cluster(|cluster| cluster.spec.as_mut().unwrap().task_history_limit = Some(history));
        for round in 0..3 {
            w.rest(2 * seconds);
            assert!(status(&w).is_empty(), "{round} ends are no loop");
            w.fail(&live(&w, "db").id);
            w.rest(13);
        }
        assert_eq!((w.ready("db").len(), status(&w)), (1, vec!["db crash-loop!".to_owned()]), "{seconds} s");
        w.rest(2 * over_after);
        assert!(status(&w).is_empty(), "{seconds} s: {}", texts(&w));
    }
}

#[test]
fn the_quorum_is_judged_by_what_the_manager_observes() {
    let lost = || Consensus::Unconfirmed("no answer".into());
    for (consensus, voters, absent, expected) in [
        (Consensus::Healthy, 1, &[][..], &[][..]),
        (Consensus::Healthy, 2, &[], &[" fragile-quorum."]),
        (Consensus::Healthy, 3, &[], &[]),
        (Consensus::Healthy, 3, &[2], &[" fragile-quorum", "node2 unreachable"]),
        (lost(), 3, &[2], &[" no-leader!"]),
        (lost(), 3, &[1, 2], &[" no-quorum!"]),
        (Consensus::Stalled { is_disk_full: true }, 1, &[], &[" not-storing!"]),
    ] {
        let mut w = cluster();
        let mut observed = Observations { consensus: consensus.clone(), voters: (0..voters).collect(), ..observed(&w) };
        observed.silent_voters.extend(absent.iter().copied());
        for raft_id in 0..voters {
            let manager = ManagerInfo { raft_id, reachable: !absent.contains(&raft_id), ..ManagerInfo::default() };
            change_node(&mut w, &format!("node{raft_id}"), |node| node.manager = Some(manager));
        }
        if consensus != lost() {
            observed.listed_nodes = w.state.nodes().map(|node| (node.id().to_owned(), node.as_ref().clone())).collect();
        }
        let report = conditions::of_swarm(&w.state, &observed);
        assert_eq!(outline(&report), expected, "{consensus:?} {voters} {absent:?}");
        let word = conditions::of_object(&w.state, &observed, "web").unwrap().selected.remove(0).state;
        assert_eq!(word, if report.current { "healthy" } else { "unknown" });
        assert!(report.conditions.iter().all(|found| found.since_ns == 0), "all nodes are ready");
        assert_eq!(report.current, consensus == Consensus::Healthy);
    }
}

#[test]
fn an_object_has_its_own_conditions_with_their_causes_and_effects() {
    let mut w = cluster();
    report(&mut w, "node1", [disk(DiskState::Full)]);
    report(&mut w, "node2", [disk(DiskState::Low)]);
    let about = |reference| conditions::of_object(&w.state, &observed(&w), reference).map(|report| outline(&report));
    assert_eq!(about("db").unwrap(), ["node1 disk-full!", ">db at-risk!"]);
    assert_eq!(about("data").unwrap(), ["node1 disk-full!", ">data at-risk"]);
    assert_eq!(about("host-node1").unwrap().len(), 4);
    assert_eq!(about("node0").unwrap().len(), 0);
    assert_eq!([about("we"), about("nosuch")], [Err(FindError::NotFound), Err(FindError::NotFound)]);
}

#[test]
fn a_volume_that_only_a_node_knows_has_its_own_conditions_and_those_of_that_node() {
    let failed = Fault::Backup(BackupFault { volume: "data".into(), at_ns: 1, error: "denied\nHint: log in".into() });
    for (fault, expected) in [
        (disk(DiskState::Low), &[][..]),
        (disk(DiskState::Full), &["node1 disk-full!"]),
        (failed, &["data backup-failed"]),
    ] {
        let mut w = crate::world(2);
        report(&mut w, "node1", [fault]);
        let found = conditions::of_object(&w.state, &observed(&w), "data").unwrap();
        assert_eq!(outline(&found), expected);
        assert_eq!(found.selected[0].state == "ready", expected.is_empty());
        assert!(!texts(&w).contains("Hint"));
    }
}

#[test]
fn a_stack_is_half_deployed_until_a_deployment_has_succeeded() {
    use DeploymentResult::{Deployed, Deploying, Failed};
    for (result, is_blocked, expected) in [
        (Deployed, false, &[][..]),
        (Deploying, false, &["shop deploying."]),
        (Deploying, true, &["shop_api unplaced!", ">shop half-deployed"]),
        (Failed, false, &["shop half-deployed"]),
    ] {
        let mut w = cluster();
        let mut api = spec("shop_api", 1);
        api.annotations.as_mut().unwrap().labels.insert("com.docker.stack.namespace".into(), "shop".into());
        constrain(&mut api, if is_blocked { "node.id==none" } else { "node.id==node0" });
        w.start("shop_api", api);
        let deployment = StackDeployment { number: 1, result: result.into(), started_ns: w.now, ..Default::default() };
        w.must(vec![Action::put(Stack { id: "shop".into(), deployments: vec![deployment], ..Stack::default() })]);
        assert_eq!(status(&w), expected, "{result:?}");
        assert_eq!(outline(&conditions::of_object(&w.state, &observed(&w), "shop").unwrap()), expected);
    }
}

#[test]
fn a_rollback_is_mentioned_until_the_next_deployment() {
    use DeploymentResult::{Deployed, RolledBack};
    let mut w = cluster();
    let ended = |number, result: DeploymentResult, undoes| StackDeployment {
        number,
        result: result.into(),
        undoes,
        started_ns: w.now,
        ..Default::default()
    };
    let deployments = vec![ended(3, Deployed, 2), ended(2, RolledBack, 0), ended(1, Deployed, 0)];
    w.must(vec![Action::put(Stack { id: "shop".into(), deployments, ..Stack::default() })]);
    w.now += 7 * 86_400 * SECOND;
    assert_eq!(status(&w), ["shop rolled-back."]);
}

#[test]
fn the_reference_explains_each_kind() {
    let reference = include_str!("../../../../docs/reference/conditions.md");
    for kind in (0..100).filter_map(|number| ConditionKind::try_from(number).ok()) {
        assert!(reference.contains(&format!("`{}`", kind_name(kind))), "{kind:?}");
    }
}

/// Lets tasks fail, and records that as the leader does. Returns the number of written lists.
fn crash(w: &mut Stepper, tasks: &[Task], error: &str) -> usize {
    let status =
        TaskStatus { at_ns: w.now, state: TaskState::Failed.into(), error: error.into(), ..TaskStatus::default() };
    let report = |task: &Task| TaskStatusReport {
        node_id: task.node_id.clone(),
        task_id: task.id.clone(),
        status: Some(status.clone()),
        last_output: format!("output of {}", task.id),
    };
    let reports: Vec<_> = tasks.iter().map(report).collect();
    let actions = failures::record(&w.state, &reports, UnixTime::from_ns(w.now));
    let written = actions.len();
    w.must(actions);
    assert_eq!(failures::record(&w.state, &reports, UnixTime::from_ns(w.now)), [], "a repeated report changes nothing");
    // The managers then ignore the reports of the machines, which have another error.
    w.must(
        tasks.iter().map(|task| crate::fixtures::report(&task.id, &task.node_id, TaskState::Failed, w.now)).collect(),
    );
    tasks.iter().for_each(|task| w.fail(&task.id));
    written
}

fn errors(w: &Stepper, service: &str) -> Vec<String> {
    let list = w.state.service_failures(ServiceFailuresId::new(service)).unwrap_or_default();
    list.failures.iter().map(|failure| failure.error.clone()).collect()
}

#[test]
fn the_first_and_the_last_failures_outlive_a_crash_loop_and_the_service() {
    let mut w = cluster();
    let mut crash_db = |error| {
        let task = live(&w, "db");
        crash(&mut w, std::slice::from_ref(&task), error);
        w.rest(70);
        task.id
    };
    crash_db("out of memory");
    let ids: Vec<String> = (0..15).map(|_| crash_db("locked")).collect();
    let last = conditions::of_swarm(&w.state, &observed(&w)).last_failure.unwrap();
    assert_eq!(
        (last.task_id.as_str(), last.node_name.as_str(), last.output.as_str()),
        (ids[14].as_str(), "host-node1", "")
    );
    w.remove("db");
    w.rest(5);
    assert_eq!(w.tasks("db"), []);
    assert_eq!(errors(&w, "db"), [vec!["locked"; 9], vec!["out of memory"]].concat());
    let list = w.state.service_failures(ServiceFailuresId::new("db")).unwrap();
    assert_eq!([0, 8].map(|at| list.failures[at].output.clone()), [14, 0].map(|at| format!("output of {}", ids[at])));
}

#[test]
fn failures_are_written_at_a_limited_rate_which_leaves_room_for_a_new_cause() {
    let mut w = cluster();
    w.start("many", spec("many", 200));
    let tasks = w.ready("many");
    let mut written = 0;
    for task in &tasks[..100] {
        w.now += SECOND / 2;
        written += crash(&mut w, std::slice::from_ref(task), "same");
    }
    assert!((3..=8).contains(&written), "{written}");
    assert_eq!((crash(&mut w, &tasks[100..101], "other"), errors(&w, "many")[0].as_str()), (1, "other"));
    let hostile: usize = tasks[101..].iter().map(|task| crash(&mut w, std::slice::from_ref(task), &task.id)).sum();
    assert!(hostile <= 3, "{hostile}");
}

#[test]
fn the_failures_of_removed_services_have_a_limit() {
    let mut w = cluster();
    for number in 0..150 {
        w.must(vec![Action::put(ServiceFailures { id: format!("gone{number}"), ..ServiceFailures::default() })]);
    }
    let tasks = w.ready("db");
    crash(&mut w, &tasks, "error");
    let has = |name| w.state.service_failures(ServiceFailuresId::new(name)).is_some();
    assert_eq!(
        (w.state.all_service_failures().count(), ["gone49", "gone50", "db"].map(has)),
        (101, [false, true, true])
    );
}

#[test]
fn a_run_that_hangs_is_a_warning_and_fails_at_its_time_limit() {
    let (mut w, mut job) = (cluster(), spec("job", 1));
    job.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    let label = |spec: &mut ServiceSpec, name: &str, value: &str| {
        spec.annotations.get_or_insert_default().labels.insert(name.to_owned(), value.to_owned());
    };
    label(&mut job, "skep.schedule", "* * * * *");
    w.create("job", job).unwrap();
    let rest_until = |world: &mut Stepper, number: u64| {
        for _ in 0..130 {
            world.rest(1);
            if world.ready("job").iter().any(|task| task.run == number) {
                return;
            }
        }
        panic!("run {number} does not start");
    };
    rest_until(&mut w, 1);
    // It overlaps the next run, and succeeds after 70 s.
    w.rest(140);
    w.end(&live(&w, "job").id, TaskState::Complete);
    rest_until(&mut w, 2);
    w.rest(140);
    assert_eq!(status(&w), ["job run-missed."]);
    w.rest(160);
    assert_eq!(status(&w), ["job run-overdue"]);
    assert!(
        texts(&w).contains("run 2 is still running after 2m3") && texts(&w).contains("2 runs were"),
        "{}",
        texts(&w)
    );
    w.update("job", |spec| label(spec, "skep.schedule.timeout", "160s"));
    w.rest(10);
    assert_eq!(w.ready("job").len(), 1);
    w.rest(20);
    assert_eq!((w.ready("job").len(), status(&w)), (0, vec!["job job-failed".to_owned()]));
    assert!(texts(&w).contains("time limit of 2m40s"), "{}", texts(&w));
    rest_until(&mut w, 3);
}
