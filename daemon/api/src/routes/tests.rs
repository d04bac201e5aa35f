//! Tests of the table of routes.

use axum::Router;
use http::Method;

use super::table;
use crate::protocol::route::{Access, Forwarding, Reply, Verb};
use crate::protocol::target::Target;

#[test]
fn the_router_accepts_all_routes() {
    // axum panics if two routes overlap.
    fn mount<S: Clone + Send + Sync + 'static>(rows: Vec<super::Row<S>>) {
        drop(rows.into_iter().fold(Router::new(), |router, row| router.route(row.route.path, row.handler)));
    }
    mount(table::swarm());
    mount(table::engine());
    let routes = table::all();
    for (index, route) in routes.iter().enumerate() {
        assert!(!routes[..index].iter().any(|other| (other.verb, other.path) == (route.verb, route.path)), "{route:?}");
    }
}

#[test]
fn each_route_is_found_by_its_method_and_path() {
    let routes = table::all();
    for route in &routes {
        let method = match route.verb {
            Verb::Get => Method::GET,
            Verb::Head => Method::HEAD,
            Verb::Post => Method::POST,
            Verb::Put => Method::PUT,
            Verb::Delete => Method::DELETE,
            Verb::Any => Method::PATCH,
        };
        let path = Target { route: *route, node: None, name: String::new() }.path_with("a");
        assert_eq!(Target::find(&routes, &method, &path).map(|target| target.route), Some(*route), "{method} {path}");
    }
}

#[test]
fn paths_name_a_container_and_perhaps_its_node() {
    let routes = table::all();
    for (method, path, expected) in [
        (Method::GET, "/containers/web.2/json", Some((None, "web.2", "/json"))),
        (Method::GET, "/containers/n2/web.2/json", Some((Some("n2"), "web.2", "/json"))),
        (Method::HEAD, "/containers/n2/web.2/json", Some((Some("n2"), "web.2", "/json"))),
        (Method::POST, "/containers/n2%2Fweb/exec", Some((Some("n2"), "web", "/exec"))),
        (Method::GET, "/containers/web/attach/ws", Some((None, "web", "/attach/ws"))),
        (Method::GET, "/containers/json/top", Some((None, "json", "/top"))),
        (Method::DELETE, "/containers/web", Some((None, "web", ""))),
        (Method::DELETE, "/containers/n2/web", Some((Some("n2"), "web", ""))),
        (Method::DELETE, "/containers/%2Fweb", Some((None, "web", ""))),
        (Method::DELETE, "/containers/n2/logs", None),
        (Method::GET, "/containers/json", None),
        (Method::POST, "/containers/create", None),
        (Method::GET, "/containers//json", None),
        (Method::GET, "/containers/a/b/c/json", None),
        (Method::GET, "/images/json", None),
    ] {
        let found = Target::find(&routes, &method, path);
        let found = found.as_ref().filter(|found| matches!(found.route.forwarding, Forwarding::Container(..)));
        let found = found.map(|found| {
            (found.node.as_deref(), found.name.as_str(), found.route.path.trim_start_matches("/containers/{id}"))
        });
        assert_eq!(found, expected, "{method} {path}");
    }
}

#[test]
fn paths_name_a_volume_with_its_node() {
    let routes = table::all();
    for (method, path, expected) in [
        (Method::GET, "/volumes/n2/data", Some(("n2", "/volumes/data"))),
        (Method::DELETE, "/volumes/n2%2Fdata", Some(("n2", "/volumes/data"))),
        (Method::DELETE, "/volumes/n2%2Fbackup", Some(("n2", "/volumes/backup"))),
        (Method::POST, "/volumes/n2%2Fdata/backup", Some(("n2", "/volumes/data/backup"))),
        (Method::POST, "/volumes/n2/data/restore", Some(("n2", "/volumes/data/restore"))),
        (Method::GET, "/volumes/n2/backup", Some(("n2", "/volumes/backup"))),
        (Method::DELETE, "/volumes/data/backup", None),
        (Method::DELETE, "/volumes/data/backups", None),
        (Method::POST, "/volumes/data/restore", None),
        (Method::GET, "/volumes/data", None),
        (Method::DELETE, "/volumes/db%3A%2Fsrv%2Fdata", None),
        (Method::GET, "/volumes/", None),
        (Method::GET, "/volumes", None),
    ] {
        let found = Target::find(&routes, &method, path);
        let found = found.and_then(|found| Some((found.node.clone()?, found.path_with(&found.name))));
        let found = found.as_ref().map(|(node, path)| (node.as_str(), path.as_str()));
        assert_eq!(found, expected, "{method} {path}");
    }
}

#[test]
fn only_output_and_files_of_containers_pass_unchecked() {
    for route in table::all() {
        if let Some((Reply::Bytes, _)) = route.forwarding.expected() {
            assert!(matches!(route.forwarding, Forwarding::Container(..) | Forwarding::Exec(..)), "{route:?}");
            assert!(matches!(route.access, Access::Logs(_) | Access::ExecAndFiles(_)), "{route:?}");
        }
    }
}
