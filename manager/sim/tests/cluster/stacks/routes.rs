//! What the plan of a stack says about its routes.

use skep_proto::formats::{OLDEST_WIRE, WIRE};

use super::rights::label;
use super::{Shop, document, request, service, with};

#[test]
fn labels_for_traefik_are_translated_unless_a_service_runs_traefik() {
    for (image, is_translated) in [("proxy", true), ("registry.test/traefik:v3", false)] {
        let web = with(service("shop_web", "web"), |it| label(it, "traefik.http.routers.a.rule", "Host(`shop.test`)"));
        let notes = Shop::new().send(&request(document([web, service("shop_proxy", image)]))).unwrap().notes;
        assert_eq!(notes.concat().contains("skep.http=shop.test"), is_translated, "{notes:?}");
    }
}

#[test]
fn further_ports_and_tls_of_tasks_are_limited_and_need_new_nodes() {
    for (ports, has_tls, managers, worker, refusal) in [
        (15, true, WIRE, WIRE, None),
        (16, false, WIRE, WIRE, Some("at most 15 further ports")),
        (0, false, WIRE, OLDEST_WIRE, None),
        (1, false, OLDEST_WIRE, WIRE, Some("a manager runs a version")),
        (1, false, WIRE, OLDEST_WIRE, Some("node host-node0 runs a version")),
        (0, true, WIRE, OLDEST_WIRE, Some("node host-node0 runs a version")),
    ] {
        let web = with(service("shop_web", "web"), |it| {
            label(it, "skep.http", "shop.test");
            label(it, "skep.http.port", "80");
            label(it, "skep.http.task-tls", &has_tls.to_string());
            (9000..9000 + ports).for_each(|port| label(it, &format!("skep.http.{port}"), &format!("p{port}.test")));
        });
        let mut shop = Shop::new();
        shop.w.set_wire_versions(managers, worker);
        match (shop.send(&request(document([web]))).map_err(|error| error.to_string()), refusal) {
            (Ok(_), None) => {}
            (Err(error), Some(words)) if error.contains(words) => {}
            (answer, _) => panic!("{ports} {has_tls} {managers} {worker}: {answer:?}"),
        }
    }
}
