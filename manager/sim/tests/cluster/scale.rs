//! Networks that grow, and tasks that wait. [`Stepper::plan`] compares each round with that of a planner that remembers
//! nothing.

use skep_domain::services::counts::count_tasks;
use skep_plan::assignment::{self, Scope};
use skep_proto::id::NetworkId;
use skep_state::subnet::subnets_of;

use super::*;

fn subnets(w: &Stepper, network: &str) -> Vec<String> {
    subnets_of(&w.state.network(NetworkId::new(network)).unwrap()).map(|subnet| subnet.to_string()).collect()
}

#[test]
fn networks_grow_unless_a_user_has_chosen_their_subnet() {
    let mut w = Stepper::new(40);
    w.create_network("net-id", "net", "");
    w.create_network("fixed-id", "fixed", "10.0.3.0/28");
    w.start("web", web(100));
    let first = w.ready("web");
    assert_eq!((first.len(), subnets(&w, "ingress-id").len()), (100, 1));
    w.update("web", |spec| scale(spec, 600));
    let plan = w.plan();
    assert_eq!(w.apply(plan.actions, true).left_out, []);
    assert!(w.tasks("web").iter().all(|task| task.status().error.is_empty()), "waiting for a subnet is no error");
    w.rest(3);
    assert_eq!(count_tasks(&w.state, &w.service("web")).running, 600);
    assert!(first.iter().all(|task| w.ready("web").contains(task)), "no task has changed");
    assert_eq!(subnets(&w, "ingress-id"), ["10.0.0.0/24", "10.0.2.0/24", "10.0.6.0/23"]);
    assert_eq!(subnets(&w, "net-id"), ["10.0.1.0/24", "10.0.4.0/24", "10.0.8.0/23"]);

    let mut limited = spec("limited", 20);
    attach(&mut limited, "fixed");
    w.start("limited", limited);
    assert_eq!(subnets(&w, "fixed-id").len(), 1);
    assert!(w.tasks("limited").iter().any(|task| task.status().error.contains("no free address left in 10.0.3.0/28")));
}

#[test]
fn more_nodes_than_a_subnet_has_get_addresses_and_only_the_peers_that_they_need() {
    let mut w = Stepper::new(300);
    w.start("web", ServiceSpec { endpoint: published(80, PublishMode::Ingress), ..spec("web", 2) });
    assert!(w.state.nodes().all(|node| node.attachments.len() == 1));
    let peers = |scope| {
        let pieces = assignment::encoded_network(&w.state, NetworkId::new("ingress-id"), scope);
        let items = pieces.into_iter().flat_map(|piece| <NetworkChange as prost::Message>::decode(piece).unwrap().put);
        items.filter(|item| matches!(item.kind, Some(skep_proto::v1::assignment::Kind::Peer(_)))).count()
    };
    assert_eq!((peers(Scope::Whole), peers(Scope::Entry)), (300, 2));
}

#[test]
fn a_large_service_waits_for_the_reports_about_earlier_ones() {
    let mut w = Stepper::new(12);
    let round = |world: &mut Stepper| {
        let plan = world.plan();
        world.apply(plan.actions, true);
    };
    (0..3).for_each(|number| w.create(&format!("large{number}"), spec(&format!("large{number}"), 3400)).unwrap());
    round(&mut w);
    w.create("later", spec("later", 21)).unwrap();
    w.create("small", spec("small", 20)).unwrap();
    round(&mut w);
    assert_eq!((w.tasks("later").len(), w.tasks("small").len()), (0, 20));
    let reports =
        w.tasks("large0").into_iter().map(|task| fixtures::report(&task.id, &task.node_id, TaskState::Preparing, 1));
    w.must(reports.collect());
    round(&mut w);
    assert_eq!(w.tasks("later").len(), 21);
}
