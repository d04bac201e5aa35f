//! The property of plans: a deployment does what its plan has said, and nothing else, also if the leader changes at any
//! step.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use skep_domain::services::canonical::canonical;
use skep_proto::v1::DependencyCondition::{Completed, Healthy};
use skep_proto::v1::*;

use super::{BROKEN, Shop, after, document, job, request, rollback, service, with, with_objects};
use crate::fixtures::{constrain, container, published, scale};

const NAMES: [&str; 4] = ["db", "migrate", "proxy", "web"];

#[derive(Debug, Clone)]
struct Choices {
    image: &'static str,
    replicas: u64,
    /// The order of its variables, which has no effect.
    is_swapped: bool,
    is_published: bool,
    avoids_node: bool,
    /// It depends on the service that follows it, so that the order of the steps is not that of the names.
    waits: bool,
    /// The content of its secret. With one, it has a network too.
    secret: Option<&'static str>,
}

#[derive(Debug, Clone)]
enum Operation {
    /// `ports` rotates the published ports among the services.
    Deploy {
        services: Vec<Option<Choices>>,
        ports: u32,
        prune: bool,
    },
    Rollback(u64),
    Scale(usize),
}

fn operation() -> impl Strategy<Value = Operation> {
    use proptest::bool::weighted;
    use proptest::option;
    let image = prop_oneof![12 => Just("a"), 3 => Just("b"), 1 => Just(BROKEN)];
    let secret = option::of(prop_oneof![3 => Just("one"), 1 => Just("two")]);
    let flags = (weighted(0.5), weighted(0.8), weighted(0.2), weighted(0.5));
    let choices = (image, 1..3_u64, flags, secret).prop_map(|(image, replicas, flags, secret)| {
        let (is_swapped, is_published, avoids_node, waits) = flags;
        Choices { image, replicas, is_swapped, is_published, avoids_node, waits, secret }
    });
    let services = proptest::collection::vec(option::weighted(0.8, choices), NAMES.len());
    let deploy = (services, 0..3_u32, weighted(0.6)).prop_map(|(services, ports, prune)| Operation::Deploy {
        services,
        ports,
        prune,
    });
    prop_oneof![
        5 => deploy,
        2 => (0..4_u64).prop_map(Operation::Rollback),
        1 => (0..NAMES.len()).prop_map(Operation::Scale),
    ]
}

fn document_of(services: &[Option<Choices>], ports: u32) -> StackDocument {
    let mut all = document([]);
    for (at, choices) in services.iter().enumerate() {
        let (Some(choices), name) = (choices, NAMES[at]) else { continue };
        let mut next = if name == "migrate" { job(name, choices.image) } else { service(name, choices.image) };
        next = with(next, |spec| {
            container(spec).env =
                if choices.is_swapped { ["B=1", "A=1"] } else { ["A=1", "B=1"] }.map(String::from).into();
            if choices.avoids_node {
                constrain(spec, "node.id!=node0");
            }
            if !spec.is_job() {
                scale(spec, choices.replicas);
                let port = 8000 + (u32::try_from(at).unwrap() + ports) % 4;
                spec.endpoint = published(port, PublishMode::Ingress).filter(|_| choices.is_published);
            }
        });
        if let Some(other) = NAMES.get(at + 1).filter(|_| choices.waits) {
            next = after(next, other, if *other == "migrate" { Completed } else { Healthy });
        }
        all.services.push(next);
        if let Some(data) = choices.secret {
            all = with_objects(all, &format!("{name}-own"), data);
        }
    }
    all
}

/// All objects, each with a text that differs if the object does.
fn objects(shop: &Shop) -> BTreeMap<(StackObjectKind, String), String> {
    let state = &shop.w.state;
    let mut found = BTreeMap::new();
    for service in state.services().filter(|service| !service.removing) {
        let mut spec = canonical(service.spec());
        // A network that is pruned and restored has another id.
        for network in &mut spec.task.as_mut().unwrap().networks {
            network.target = state.network(network.target()).unwrap().name().to_owned();
        }
        found.insert((StackObjectKind::Service, service.name().to_owned()), format!("{spec:?}"));
    }
    for network in state.networks().filter(|network| !network.removing) {
        found.insert((StackObjectKind::Network, network.name().to_owned()), String::new());
    }
    for secret in state.secrets().filter(|secret| !secret.spec().annotations().is_former_version()) {
        found.insert((StackObjectKind::Secret, secret.name().to_owned()), format!("{:?}", secret.spec().data));
    }
    found
}

/// Runs until the stack is at rest. `elections`: for each round, whether its leader is lost before it can propose its
/// steps.
fn run_to_end(shop: &mut Shop, elections: &mut impl Iterator<Item = bool>) {
    for _ in 0..400 {
        if elections.next() == Some(true) {
            drop(shop.plan());
            shop.w.change_leader();
            shop.w.turn(500, 5);
        }
        if shop.stack().deploying().is_none() {
            return;
        }
        shop.turn(1000);
    }
    panic!("the deployment does not end: {:#?}", shop.stack());
}

fn check(shop: &mut Shop, request: &DeployStackRequest, elections: &mut impl Iterator<Item = bool>) {
    let index = shop.w.index;
    let Ok(plan) = shop.send(&DeployStackRequest { dry_run: true, ..request.clone() }) else {
        assert!(shop.send(request).is_err() && shop.w.index == index, "a refused request changes nothing");
        return;
    };
    assert_eq!(shop.w.index, index, "a plan changes nothing");
    let before = objects(shop);
    let existing = NAMES.into_iter().filter(|name| shop.service(name).is_some());
    let tasks: Vec<(&str, BTreeSet<String>)> = existing.map(|name| (name, shop.tasks(name))).collect();
    let answer = shop.send(request).unwrap();
    assert_eq!(answer.changes, plan.changes);
    run_to_end(shop, elections);

    let (stack, now) = (shop.stack(), objects(shop));
    let deployment = stack.deployment(answer.revision).unwrap();
    if !deployment.is_good() {
        assert!(
            ["failed:", "failed and was rolled back", "crash loop"]
                .iter()
                .any(|words| deployment.cause.contains(words)),
            "{stack:#?}"
        );
        if deployment.result() == DeploymentResult::RolledBack {
            let again = shop.send(&DeployStackRequest { dry_run: true, ..rollback(stack.newest().unwrap().restores) });
            let is_leftover = |change: &StackChange| !before.contains_key(&(change.kind(), change.name.clone()));
            assert!(again.as_ref().unwrap().changes.iter().all(is_leftover), "{again:#?}");
        }
        return;
    }
    let action = |key: &(StackObjectKind, String)| match (before.get(key), now.get(key)) {
        (None, _) => Some(StackAction::Create),
        (_, None) => Some(StackAction::Remove),
        (old, new) => (old != new).then_some(StackAction::Update),
    };
    let done: BTreeSet<_> =
        before.keys().chain(now.keys()).filter_map(|key| Some((key.clone(), action(key)?))).collect();
    let planned = plan.changes.iter().map(|change| ((change.kind(), change.name.clone()), change.action()));
    assert_eq!(done, planned.collect(), "{plan:#?}");
    for (name, old) in tasks.iter().filter(|(name, _)| shop.service(name).is_some()) {
        let change = plan.changes.iter().find(|change| change.name == *name);
        let (new, is_planned) = (shop.tasks(name), change.is_some_and(|change| change.replaces_tasks));
        if *name == "migrate" {
            assert_eq!(!new.is_subset(old), is_planned, "{name}: {plan:#?}");
        } else if is_planned {
            assert!(!old.is_subset(&new), "{name} has kept its tasks: {plan:#?}");
        } else if deployment.problems.is_empty() && !shop.w.tasks(&shop.id(name)).iter().any(Task::has_failed) {
            // Scaling adds or removes tasks.
            assert!(old.is_subset(&new) || new.is_subset(old), "tasks of {name} were replaced: {plan:#?}");
        }
    }
    if request.document.is_some() && deployment.problems.is_empty() {
        let (index, again) = (shop.w.index, shop.send(request).unwrap());
        assert_eq!((again.decision(), shop.w.index), (DeployDecision::Unchanged, index), "{again:#?}");
    }
}

/// The dry run lets `db` give up its port first. The leader takes the port from it, while it waits for `migrate`.
#[test]
fn a_repetition_changes_nothing_after_steps_in_another_order_than_the_plan_has() {
    let of = |is_published, waits| {
        Some(Choices {
            image: "a",
            replicas: 1,
            is_swapped: false,
            is_published,
            avoids_node: false,
            waits,
            secret: None,
        })
    };
    let mut shop = Shop::new();
    shop.deploy(document([service("web", "a")]));
    shop.deploy(document_of(&[of(true, false)], 0));
    let next = document_of(&[of(false, true), of(false, false), None, of(true, false)], 1);
    check(&mut shop, &request(next), &mut std::iter::empty());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn the_plan_equals_what_the_deployment_then_does(
        operations in proptest::collection::vec(operation(), 2..7),
        elections in proptest::collection::vec(proptest::bool::weighted(0.2), 1..40),
    ) {
        let (mut shop, mut elections) = (Shop::new(), elections.into_iter().cycle());
        shop.deploy(document([service("web", "a")]));
        for operation in operations {
            match operation {
                Operation::Deploy { services, ports, prune } => {
                    let request = DeployStackRequest { prune, ..request(document_of(&services, ports)) };
                    check(&mut shop, &request, &mut elections);
                }
                Operation::Rollback(to) => check(&mut shop, &rollback(to), &mut elections),
                Operation::Scale(at) => {
                    if let Some(service) = shop.service(NAMES[at]).filter(|service| !service.is_job()) {
                        shop.w.update(&service.id, |spec| scale(spec, 3));
                    }
                }
            }
            (0..4).for_each(|_| shop.turn(2000));
        }
    }
}
