//! When the primary of a volume needs a lease. The nodes of scripts are never managers, so they can't show that.

use skep_proto::id::{NodeFactsId, VolumeId};

use super::*;
use crate::fixtures::volume;

fn standby(w: &Stepper) -> Standby {
    w.state.volume(VolumeId::new("data")).unwrap().standby.clone().unwrap()
}

fn report(w: &mut Stepper, node: &str, change: impl FnOnce(&mut NodeFacts)) {
    let mut facts = NodeFacts::clone(&w.state.node_facts(NodeFactsId::new(node)).unwrap());
    change(&mut facts);
    w.must(vec![Action::put(facts)]);
    w.rest(2);
}

#[test]
fn a_lease_is_needed_only_while_the_managers_can_do_without_either_node() {
    let mut w = Stepper::new(3);
    for node in w.state.clone().nodes() {
        w.node(&node.id, |spec| spec.role = Role::Manager.into());
        let node = Node::clone(&w.state.node(node.id()).unwrap());
        w.must(vec![Action::put(Node { manager: Some(ManagerInfo::default()), ..node })]);
    }
    let (mut db, mut mount) = (spec("db", 1), volume("data"));
    mount.volume.get_or_insert_default().labels.insert("skep.volume.standby".into(), "auto".into());
    container(&mut db).mounts = vec![mount];
    w.start("db", db);
    let primary = w.tasks("db")[0].node_id.clone();
    let copy = VolumeFacts { subvolume: "first".into(), is_plain: true, ..VolumeFacts::default() };
    report(&mut w, &primary, |facts| _ = facts.volumes.get_or_insert_default().present.insert("data".into(), copy));
    let Standby { id, node_id, .. } = standby(&w);
    let copies = vec![StandbyReport { id, is_current: true, ..StandbyReport::default() }];
    report(&mut w, &node_id, |facts| facts.standby = Some(StandbyFacts { copies, ..StandbyFacts::default() }));
    assert_ne!(standby(&w).epoch, 0);

    // Now the loss of the standby would stop the primary.
    let third = w.machines().into_iter().find(|node| ![&primary, &node_id].contains(&node)).unwrap();
    w.cut_off(&third, PortAnswer::None);
    w.rest(20);
    assert_eq!(standby(&w).epoch, 0);
    assert!(reports(&w, "needs three reachable managers"));

    w.set_connected(&third, true);
    w.rest(4);
    let epoch = standby(&w).epoch;
    w.cut_off(&primary, PortAnswer::None);
    w.rest(20);
    assert!(epoch != 0 && standby(&w).epoch == epoch);
}
