//! What the plan of a stack says about its routes.

use super::rights::label;
use super::{Shop, document, request, service, with};

#[test]
fn labels_for_traefik_are_translated_unless_a_service_runs_traefik() {
    for (image, is_translated) in [("proxy", true), ("registry.test/traefik:v3", false)] {
        let web =
            with(service("shop_web", "web"), |spec| label(spec, "traefik.http.routers.a.rule", "Host(`shop.test`)"));
        let notes = Shop::new().send(&request(document([web, service("shop_proxy", image)]))).unwrap().notes;
        assert_eq!(notes.concat().contains("skep.http=shop.test"), is_translated, "{notes:?}");
    }
}

#[test]
fn further_ports_and_tls_of_tasks_are_limited() {
    for (ports, has_tls, refusal) in [(15, true, None), (16, false, Some("at most 15 additional ports"))] {
        let web = with(service("shop_web", "web"), |spec| {
            label(spec, "skep.http", "shop.test");
            label(spec, "skep.http.port", "80");
            label(spec, "skep.http.task-tls", &has_tls.to_string());
            (9000..9000 + ports).for_each(|port| label(spec, &format!("skep.http.{port}"), &format!("p{port}.test")));
        });
        let mut shop = Shop::new();
        match (shop.send(&request(document([web]))).map_err(|error| error.to_string()), refusal) {
            (Ok(_), None) => {}
            (Err(error), Some(words)) if error.contains(words) => {}
            (answer, _) => panic!("{ports} {has_tls}: {answer:?}"),
        }
    }
}
