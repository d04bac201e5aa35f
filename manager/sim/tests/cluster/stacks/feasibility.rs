//! What nodes would reject is refused before anything changes.

use skep_proto::id::NodeId;
use skep_proto::v1::*;

use super::{Shop, document, request, service, with, with_objects};
use crate::fixtures::{constrain, container, map, scale, task, volume};

const NODES: [&str; 3] = ["node0", "node1", "node2"];

fn web(change: impl FnOnce(&mut ServiceSpec)) -> DeployStackRequest {
    request(document([with(service("web", "2"), change)]))
}

fn surveyed(request: DeployStackRequest, survey: ServiceSurvey) -> DeployStackRequest {
    DeployStackRequest { surveys: [("web".to_owned(), survey)].into(), ..request }
}

fn missing_on(nodes: &[&str]) -> ServiceSurvey {
    let node_refusals = nodes.iter().map(|node| ((*node).to_owned(), "device /dev/x does not exist".to_owned()));
    ServiceSurvey { node_refusals: node_refusals.collect(), ..ServiceSurvey::default() }
}

fn reserve(spec: &mut ServiceSpec, nano_cpus: i64, memory_bytes: i64) {
    task(spec).resources.get_or_insert_default().reservations = Some(Resources { nano_cpus, memory_bytes });
}

fn privileged(spec: &mut ServiceSpec) {
    container(spec).labels = map(&[("skep.privileged", "true")]);
}

fn allow(shop: &mut Shop, node: &str, names: &[&str]) {
    let mut node = Node::clone(&shop.w.state.node(NodeId::new(node)).unwrap());
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    node.description.get_or_insert_default().allowed = Some(ServicePermissions { names });
    shop.w.must(vec![Action::put(node)]);
}

#[test]
fn what_no_suitable_node_can_run_is_refused() {
    let mut shop = Shop::new();
    NODES.iter().for_each(|node| allow(&mut shop, node, &["devices"]));
    shop.deploy(document([service("web", "1")]));
    let objects = || with_objects(document([service("web", "2")]), "own", "{{secret \"other\"}}");
    let (mut encrypted, mut template) = (objects(), objects());
    encrypted.networks[0].driver = Some(Driver { name: "overlay".into(), options: map(&[("encrypted", "")]) });
    template.secrets[0].templating = Some(Driver { name: "golang".into(), ..Driver::default() });
    let image = ServiceSurvey { image_refusal: "two ports".into(), ..ServiceSurvey::default() };
    let foreign = ServiceSurvey { architectures: vec!["arm64".into()], ..ServiceSurvey::default() };
    let global = |spec: &mut ServiceSpec| spec.mode = Some(service_spec::Mode::Global(Global {}));
    let agent = request(document([with(service("agent", "1"), global)]));
    let table = [
        (web(|spec| reserve(spec, 0, 9 << 30)), "only 8192 MiB of memory can be reserved, not 9216"),
        (web(|spec| reserve(spec, 4_500_000_000, 0)), "only 4 CPUs can be reserved, not 4.5"),
        (
            web(privileged),
            "on host-node0, host-node1, host-node2, the setting allow-services does not include privileged",
        ),
        (request(encrypted), "network own can't be encrypted"),
        (request(template), "the template of secret own can't be expanded"),
        (surveyed(web(|_| {}), image), "service web: two ports"),
        (surveyed(web(|_| {}), foreign), "the architecture is amd64, and the image is for arm64"),
        (surveyed(web(|_| {}), missing_on(&NODES)), "no node can run its tasks"),
        (
            surveyed(web(|spec| constrain(spec, "node.id==node1")), missing_on(&["node1"])),
            "on host-node1, device /dev/x",
        ),
        (
            DeployStackRequest { surveys: [("agent".to_owned(), missing_on(&["node2"]))].into(), ..agent },
            "some of its nodes can't run its tasks: on host-node2",
        ),
    ];
    let index = shop.w.index;
    for (request, expected) in table {
        let error = shop.send(&request).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(shop.w.index, index);
}

#[test]
fn a_service_that_is_unchanged_or_without_tasks_or_has_one_node_is_accepted() {
    let unchanged = request(document([service("web", "1"), service("other", "1")]));
    for request in [
        surveyed(unchanged, missing_on(&NODES)),
        surveyed(web(|spec| scale(spec, 0)), missing_on(&NODES)),
        surveyed(web(|_| {}), missing_on(&NODES[1..])),
        // These nodes have not said what they allow.
        web(privileged),
    ] {
        let mut shop = Shop::new();
        shop.deploy(document([service("web", "1")]));
        assert_eq!(shop.send(&request).unwrap().decision(), DeployDecision::Started);
    }
}

#[test]
fn only_the_node_with_its_data_counts_for_a_service() {
    let (mut shop, mount) = (Shop::new(), |spec: &mut ServiceSpec| container(spec).mounts.push(volume("data")));
    shop.deploy(document([with(service("web", "1"), mount)]));
    let node = shop.w.ready(&shop.id("web"))[0].node_id.clone();
    let error = shop.send(&surveyed(web(mount), missing_on(&[&node]))).unwrap_err().to_string();
    assert!(error.contains("the node with its data can't run its tasks"), "{error}");
}

#[test]
fn tasks_go_to_the_node_that_allows_their_permissions() {
    let mut shop = Shop::new();
    for (node, names) in NODES.into_iter().zip([&[][..], &["privileged"], &["devices"]]) {
        allow(&mut shop, node, names);
    }
    let db = with(with(service("db", "1"), privileged), |spec| container(spec).mounts.push(volume("data")));
    shop.deploy(document([db, with(with(service("web", "1"), privileged), |spec| scale(spec, 3))]));
    let nodes: Vec<String> = shop.w.ready(&shop.id("web")).into_iter().map(|task| task.node_id).collect();
    assert_eq!(nodes, ["node1"; 3]);
}
