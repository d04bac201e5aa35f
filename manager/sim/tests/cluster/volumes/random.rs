//! Property test: no sequence of operations starts a task on an empty volume while its data exists elsewhere.

use proptest::prelude::*;

use super::*;

const NAMES: [&str; 2] = ["one", "two2"];
const SLOT: &str = "{{.Task.Slot}}";
/// In slot 2, the last one is the second one.
const SOURCES: [&str; 3] = [NAMES[0], NAMES[1], "two{{.Task.Slot}}"];

#[derive(Debug, Clone)]
enum DataOp {
    /// `mounts`: one bit for each of [`SOURCES`].
    Create {
        service: u8,
        replicas: u64,
        mounts: u8,
    },
    Scale {
        service: u8,
        replicas: u64,
    },
    Exclude {
        service: u8,
        node: u8,
    },
    Remove {
        service: u8,
    },
    Fail {
        service: u8,
    },
    Drain {
        node: u8,
        drained: bool,
    },
    Connect {
        node: u8,
        connected: bool,
    },
    RemoveNode {
        node: u8,
    },
    /// The directory disappears.
    Vanish {
        node: u8,
        name: usize,
    },
    /// `volume rm` on the node.
    RemoveVolume {
        node: u8,
        name: usize,
    },
    /// `volume rm` on a manager.
    Forget {
        name: usize,
    },
    /// A user creates a volume with this name, or the node says so.
    Claim {
        node: u8,
        name: usize,
    },
    ChangeLeader,
    Turn {
        ms: i64,
    },
}

fn op() -> impl Strategy<Value = DataOp> {
    let (service, node, name) = (|| 0..3_u8, || 0..4_u8, || 0..NAMES.len());
    let replicas = || prop_oneof![5 => Just(1_u64), 1 => Just(0), 1 => Just(3)];
    prop_oneof![
        5 => (service(), replicas(), 1..6_u8).prop_map(|(service, replicas, mounts)| DataOp::Create { service, replicas, mounts }),
        2 => (service(), replicas()).prop_map(|(service, replicas)| DataOp::Scale { service, replicas }),
        1 => (service(), node()).prop_map(|(service, node)| DataOp::Exclude { service, node }),
        3 => service().prop_map(|service| DataOp::Remove { service }),
        2 => service().prop_map(|service| DataOp::Fail { service }),
        2 => (node(), any::<bool>()).prop_map(|(node, drained)| DataOp::Drain { node, drained }),
        2 => (node(), any::<bool>()).prop_map(|(node, connected)| DataOp::Connect { node, connected }),
        1 => node().prop_map(|node| DataOp::RemoveNode { node }),
        1 => (node(), name()).prop_map(|(node, name)| DataOp::Vanish { node, name }),
        1 => (node(), name()).prop_map(|(node, name)| DataOp::RemoveVolume { node, name }),
        1 => name().prop_map(|name| DataOp::Forget { name }),
        1 => (node(), name()).prop_map(|(node, name)| DataOp::Claim { node, name }),
        1 => Just(DataOp::ChangeLeader),
        14 => (1..6000_i64).prop_map(|ms| DataOp::Turn { ms }),
    ]
}

/// A cluster, and where its data really is.
struct Disks {
    w: Stepper,
    /// (node, name)
    present: BTreeSet<(String, String)>,
    /// The node on which a service with one replica has last written to each name.
    written: BTreeMap<String, String>,
    /// The tasks that have a node, and whether they had to follow one volume for each name then.
    assigned: BTreeMap<String, bool>,
    started: BTreeSet<String>,
}

impl Disks {
    fn run(&mut self, op: DataOp) {
        let id = |world: &Stepper, service: u8| {
            world.state.find_service(&format!("s{service}")).map(|service| service.id.clone()).unwrap_or_default()
        };
        let w = &mut self.w;
        match op {
            DataOp::Create { service, replicas, mounts } => {
                let names: Vec<&str> =
                    (0..SOURCES.len()).filter(|at| (mounts >> at) & 1 == 1).map(|at| SOURCES[at]).collect();
                // A name in use is fine.
                let _ = w.create(&format!("service{}", w.index), mounting(&format!("s{service}"), replicas, &names));
            }
            DataOp::Scale { service, replicas } => w.update(&id(w, service), |spec| scale(spec, replicas)),
            DataOp::Exclude { service, node } => {
                w.update(&id(w, service), |spec| constrain(spec, &format!("node.id!=node{node}")))
            }
            DataOp::Remove { service } => w.remove(&id(w, service)),
            DataOp::Fail { service } => w.ready(&id(w, service)).iter().for_each(|task| w.fail(&task.id)),
            DataOp::Drain { node, drained } => w.node(&format!("node{node}"), |spec| {
                spec.set_availability(if drained { Availability::Drain } else { Availability::Active });
            }),
            DataOp::Connect { node, connected } => w.set_connected(&format!("node{node}"), connected),
            DataOp::RemoveNode { node } => {
                let node = format!("node{node}");
                if w.machines().contains(&node) {
                    w.remove_node(&node);
                    self.present.retain(|(on, _)| *on != node);
                }
            }
            DataOp::Vanish { node, name } => self.delete(&format!("node{node}"), NAMES[name], false),
            DataOp::RemoveVolume { node, name } => self.delete(&format!("node{node}"), NAMES[name], true),
            DataOp::Forget { name } => {
                if let Ok(action) = volumes::removal(&w.state, NAMES[name]) {
                    w.must(vec![action]);
                    self.written.remove(NAMES[name]);
                }
            }
            DataOp::Claim { node, name } => self.create(&format!("node{node}"), NAMES[name]),
            DataOp::ChangeLeader => w.change_leader(),
            DataOp::Turn { ms } => self.turn(ms),
        }
    }

    fn create(&mut self, node: &str, name: &str) {
        // A node does not replace lost data by an empty directory.
        let is_lost = self.written.get(name).is_some_and(|on| on == node);
        if self.w.is_connected(node) && !is_lost && self.present.insert((node.into(), name.into())) {
            has(&mut self.w, node, name);
            report(&mut self.w, node, |report| report.removed.retain(|removed| removed != name));
        }
    }

    fn delete(&mut self, node: &str, name: &str, by_user: bool) {
        // The leader has seen the volume before.
        self.turn(1);
        let is_idle = self.w.is_connected(node) && self.w.running(node).is_empty();
        if !is_idle || !self.present.remove(&(node.into(), name.into())) {
            return;
        }
        report(&mut self.w, node, |report| {
            report.present.remove(name);
            report.removed.extend(by_user.then(|| name.to_owned()));
        });
        if by_user && self.written.get(name).is_some_and(|on| on == node) {
            self.written.remove(name);
        }
    }

    fn turn(&mut self, ms: i64) {
        self.w.now += ms * fixtures::MS;
        self.plan();
        for node in self.w.machines() {
            self.w.work(&node, 5);
            for id in self.w.running(&node) {
                let task = self.w.state.task(skep_proto::id::TaskId::new(&id)).unwrap();
                if !self.started.insert(id.clone()) {
                    continue;
                }
                for name in self.names(&task) {
                    self.create(&node, &name);
                    if self.assigned[&id] && !self.is_split(&name) {
                        self.written.insert(name, node.clone());
                    }
                }
            }
        }
        self.plan();
    }

    /// Plans, and checks each task that gets a node.
    fn plan(&mut self) {
        let before = self.w.state.clone();
        self.w.settle();
        let state = self.w.state.clone();
        for task in state.tasks().filter(|task| task.occupies_node()) {
            if self.assigned.contains_key(&task.id) {
                continue;
            }
            let mode = state.service(task.service_id()).unwrap().spec().mode;
            let is_single = matches!(mode, Some(service_spec::Mode::Replicated(r)) if r.replicas == 1);
            let is_split = self.names(task).iter().any(|name| self.is_split(name));
            self.assigned.insert(task.id.clone(), is_single && !is_split);
            for name in self.names(task).into_iter().filter(|name| is_single && !self.is_split(name)) {
                let finds_data = self.present.contains(&(task.node_id.clone(), name.clone()));
                if let Some(node) = self.written.get(&name) {
                    assert!(*node == task.node_id && finds_data, "{} lacks the data of {name} on {node}", task.name);
                } else if !before.volumes().any(|volume| volume.name() == name) {
                    let exists = self.present.iter().any(|(_, other)| *other == name);
                    assert!(finds_data || !exists, "{} gets an empty {name}: {:?}", task.name, self.present);
                }
            }
        }
    }

    fn names(&self, task: &Task) -> Vec<String> {
        self.w
            .state
            .spec_of(task)
            .unwrap()
            .container()
            .mounts
            .iter()
            .map(|mount| mount.source.replace(SLOT, &task.slot.to_string()))
            .collect()
    }

    /// Services that had several replicas have kept different copies, and the user has not chosen one.
    fn is_split(&self, name: &str) -> bool {
        self.w.state.volumes().any(|volume| volume.kind() == VolumeKind::Copy && volume.name() == name)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, max_shrink_iters: 2000, ..ProptestConfig::default() })]

    #[test]
    fn no_task_starts_on_an_empty_volume_while_its_data_exists_elsewhere(ops in proptest::collection::vec(op(), 1..80)) {
        let (present, written, assigned, started) = Default::default();
        let mut disks = Disks { w: Stepper::new(4), present, written, assigned, started };
        (0..4).for_each(|node| report(&mut disks.w, &format!("node{node}"), |_| {}));
        ops.into_iter().for_each(|op| disks.run(op));
        disks.turn(1000);
    }
}
