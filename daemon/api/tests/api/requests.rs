//! Tests of the Engine API over a unix socket, with an in-memory node. The routes that need a container engine are
//! tested with a daemon, in `tests/tests/clusters/engine/api.rs`.

use crate::api_fake::Mount;
use crate::server::{DEADLINE, Server, service};
use serde_json::{Value, json};
use skep_api::{Event, EventKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

#[tokio::test]
async fn ping_returns_the_version_and_the_swarm_state() {
    let server = Server::start(&[Mount::Node, Mount::Swarm]);
    for method in ["GET", "HEAD"] {
        let answer = server.call(method, "/_ping", None).await;
        assert_eq!(answer.status, 200);
        assert_eq!(answer.body, if method == "GET" { &b"OK"[..] } else { b"" });
        for header in ["api-version: 1.53", "ostype: linux", "docker-experimental: false", "swarm: inactive"] {
            assert!(answer.head.contains(header), "{header}: {}", answer.head);
        }
        assert!(answer.head.contains("server: skep/"));
    }
    server.init().await;
    assert!(server.get("/_ping").await.head.contains("swarm: active/manager"));
}

#[tokio::test]
async fn quotes_need_no_escaping_in_any_request_of_a_connection() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let body = service("web", 1).to_string();
    let list = |name: &str| format!("GET /services?filters={{\"name\":[\"{name}\"]}} HTTP/1.1\r\nHost: skep\r\n");
    let create = format!("POST /services/create HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    // The server closes the connection after an upgrade that it has not made.
    let requests = format!("{}\r\n{create}{}Upgrade: h2c\r\n\r\n", list("<#>"), list("web"));
    let answer = server.send(requests.into_bytes()).await;
    let rest = String::from_utf8_lossy(&answer.body);
    assert_eq!(answer.status, 200);
    assert!(rest.starts_with("[]") && rest.contains("201 Created") && rest.contains(r#""Name":"web""#), "{rest}");
}

#[tokio::test]
async fn versions_are_negotiated() {
    let server = Server::start(&[Mount::Node]);
    for path in ["/version", "/v1.24/version", "/v1.53/version"] {
        assert_eq!(server.get(path).await.json()["ApiVersion"], json!("1.53"), "{path}");
    }
    for (path, part) in [("/v1.23/version", "too old"), ("/v1.54/version", "too new"), ("/v2.0/version", "too new")] {
        let answer = server.get(path).await;
        assert_eq!(answer.status, 400);
        assert!(answer.message().contains(part), "{path}");
    }
}

#[tokio::test]
async fn cluster_requests_fail_outside_a_swarm() {
    let server = Server::start(&[Mount::Swarm]);
    for path in ["/nodes", "/services", "/tasks", "/swarm", "/secrets", "/configs", "/services/x", "/swarm/unlockkey"] {
        let answer = server.get(path).await;
        assert_eq!(answer.status, 503, "{path}");
        assert!(answer.message().starts_with("This node is not a swarm manager. Use \"docker swarm init\""), "{path}");
    }
    let answer = server.call("POST", "/swarm/leave", None).await;
    assert_eq!((answer.status, answer.message().as_str()), (503, "This node is not part of a swarm"));
    let refused = server.call("POST", "/swarm/init", Some(json!({ "ListenAddr": "" }))).await;
    assert_eq!((refused.status, refused.message().contains("invalid ListenAddr")), (400, true));
    assert_eq!(server.get("/info").await.json()["Swarm"]["LocalNodeState"], json!("inactive"));
}

#[tokio::test]
async fn bad_requests_are_refused_with_a_message() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let raw = |head: &str, rest: &str| {
        let length = rest.split_once("\r\n\r\n").map_or(0, |(_, body)| body.len());
        format!("{head} HTTP/1.0\r\nContent-Length: {length}\r\n{rest}").into_bytes()
    };
    let post = |extra: &str, body: &str| raw("POST /services/create", &format!("{extra}\r\n\r\n{body}"));
    for (name, request, status, part) in [
        ("truncated", post("Content-Type: application/json", "{\"Name\":"), 400, "invalid JSON"),
        ("empty", post("Content-Type: application/json", ""), 400, "no body"),
        ("type", post("Content-Type: text/plain", "{}"), 400, "unsupported Content-Type"),
        ("list", post("Content-Type: application/json", "[]"), 400, "a JSON object"),
        (
            "shape",
            post("Content-Type: application/json", "{\"Mode\":{\"Replicated\":{\"Replicas\":\"x\"}}}"),
            400,
            "Mode.Replicated.Replicas: invalid type",
        ),
        ("init", raw("POST /swarm/init", "Content-Type: application/json\r\n\r\n[1]"), 400, "a list was sent"),
        (
            "init field",
            raw("POST /swarm/init", "Content-Type: application/json\r\n\r\n{\"DataPathPort\":\"x\"}"),
            400,
            "DataPathPort: invalid type",
        ),
        (
            "role",
            raw("GET /nodes?filters=%7B%22role%22%3A%5B%22king%22%5D%7D", "\r\n"),
            400,
            "invalid filter 'role=king'",
        ),
        ("path", raw("GET /nowhere", "\r\n"), 404, "page not found"),
        ("path of bytes", raw("GET /services/%FF", "\r\n"), 400, "Invalid URL: Invalid UTF-8 in"),
        ("method", raw("PUT /services/create", "\r\n"), 404, "page not found"),
        ("filter", raw("GET /services?filters=%5B", "\r\n"), 400, "invalid filter"),
        ("filter name", raw("GET /services?filters=%7B%22colour%22%3A%5B%22red%22%5D%7D", "\r\n"), 400, "'colour'"),
        ("version", raw("POST /services/x/update", "Content-Type: application/json\r\n\r\n{\"Name\":\"x\"}"), 400, ""),
        ("unknown", raw("GET /services/x", "\r\n"), 404, "service x not found"),
    ] {
        let answer = server.send(request).await;
        assert_eq!(answer.status, status, "{name}: {}", String::from_utf8_lossy(&answer.body));
        assert!(answer.message().contains(part), "{name}: {}", answer.message());
    }
}

#[tokio::test]
async fn bodies_that_are_too_large_are_refused() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let body = json!({ "Name": "x".repeat(5 << 20) });
    let answer = server.call("POST", "/services/create", Some(body)).await;
    assert_eq!(answer.status, 413);
    assert!(answer.message().contains("4 MiB"));
}

#[tokio::test]
async fn an_unsupported_endpoint_answers_501_after_reading_the_body() {
    let server = Server::start(&[]);
    let answer = server.call("POST", "/plugins/pull", Some(json!({ "Image": "x".repeat(1 << 20) }))).await;
    assert_eq!(answer.status, 501);
    assert!(answer.message().contains("Skep"));
    assert_eq!(server.get("/plugins/x/json").await.status, 404);
}

#[tokio::test]
async fn a_service_is_created_updated_and_removed() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let id = server.service("web", 3).await;
    let again = server.call("POST", "/services/create", Some(service("web", 1))).await;
    assert_eq!(again.status, 409, "{}", again.message());

    let filters = "%7B%22service%22%3A%7B%22web%22%3Atrue%7D%2C%22_up-to-date%22%3A%7B%22true%22%3Atrue%7D%7D";
    let running = async {
        loop {
            let tasks = server.get(&format!("/v1.41/tasks?filters={filters}")).await.json();
            let up = |task: &&Value| task["Status"]["State"] == json!("running");
            if tasks.as_array().unwrap().iter().filter(up).count() == 3 {
                return tasks;
            }
        }
    };
    let tasks = tokio::time::timeout(DEADLINE, running).await.expect("tasks don't come up");
    assert_eq!(tasks[0]["NetworksAttachments"][0]["Network"]["Spec"]["Name"], json!("ingress"));

    let listed = server.get("/services?status=true&filters=%7B%22name%22%3A%5B%22we%22%5D%7D").await.json();
    assert_eq!(listed[0]["ServiceStatus"]["RunningTasks"], json!(3));
    assert_eq!(server.get("/services").await.json()[0].get("ServiceStatus"), None);
    assert_eq!(server.get("/services?filters=%7B%22label%22%3A%5B%22tier%3Ddb%22%5D%7D").await.json(), json!([]));

    let found = server.get(&format!("/services/{}", &id[..8])).await.json();
    let version = found["Version"]["Index"].as_u64().unwrap();
    let mut spec = found["Spec"].clone();
    spec["Mode"]["Replicated"]["Replicas"] = json!(1);
    let path = format!("/services/{id}/update?version={version}&registryAuthFrom=spec");
    assert_eq!(server.call("POST", &path, Some(spec.clone())).await.status, 200);
    let stale = server.call("POST", &path, Some(spec)).await;
    assert_eq!(stale.status, 409);
    assert!(stale.message().contains("update out of sequence"));
    assert_eq!(server.get("/services/web").await.json()["Spec"]["Mode"]["Replicated"]["Replicas"], json!(1));

    let version = server.get("/services/web").await.json()["Version"]["Index"].as_u64().unwrap();
    let path = format!("/services/web/update?version={version}&rollback=previous");
    assert_eq!(server.call("POST", &path, None).await.status, 200);
    assert_eq!(server.get("/services/web").await.json()["Spec"]["Mode"]["Replicated"]["Replicas"], json!(3));

    let logs = server.get("/v1.41/services/web/logs?stdout=1&stderr=1&details=1").await;
    assert_eq!(logs.body[0], 1, "the first frame is of stdout");
    assert!(String::from_utf8_lossy(&logs.body).contains("com.docker.swarm.task.id="));
    assert_eq!(server.get("/services/web/logs").await.status, 400);

    assert_eq!(server.call("DELETE", "/services/web", None).await.status, 200);
    assert_eq!(server.call("DELETE", "/services/web", None).await.status, 404);
}

#[tokio::test]
async fn unsupported_service_fields_are_refused_and_unknown_ones_ignored() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let mut spec = service("web", 1);
    spec["TaskTemplate"]["Resources"] = json!({ "MemorySwappiness": 5 });
    let answer = server.call("POST", "/services/create", Some(spec)).await;
    assert_eq!(answer.status, 400);
    assert!(answer.message().contains("TaskTemplate.Resources.MemorySwappiness"), "{}", answer.message());
    assert_eq!(server.get("/services").await.json(), json!([]));
    let mut spec = service("web", 1);
    spec["TaskTemplate"]["Replicas"] = json!(3);
    let answer = server.call("POST", "/services/create", Some(spec)).await;
    assert_eq!(answer.status, 201);
    let warning = "warning: 299 skep \"unknown fields were ignored: tasktemplate.replicas\"";
    assert!(answer.head.contains(warning), "{}", answer.head);
}

#[tokio::test]
async fn own_routes_drain_a_node_and_change_settings() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    for (method, path, order) in [
        ("POST", "/nodes/self/drain?startFirst=true", json!("start-first")),
        ("DELETE", "/nodes/fake/drain-order", Value::Null),
    ] {
        assert_eq!(server.call(method, path, None).await.status, 200, "{path}");
        let spec = &server.get("/nodes/self").await.json()["Spec"];
        assert_eq!([&spec["Availability"], &spec["Labels"]["skep.drain"]], [&json!("drain"), &order], "{path}");
    }
    let settings = json!({ "DisconnectedTimeout": 300_000_000_000_u64 });
    assert_eq!(server.call("POST", "/swarm/settings", Some(settings)).await.status, 200);
    assert_eq!(server.get("/swarm").await.json()["Spec"]["Labels"]["skep.node.disconnected"], json!("5m"));
}

#[tokio::test]
async fn docker_s_update_keeps_the_data_path() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    for data_path in ["encrypted", "plain"] {
        assert_eq!(server.call("POST", "/swarm/settings", Some(json!({ "DataPath": data_path }))).await.status, 200);
        let swarm = server.get("/swarm").await.json();
        let update = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        assert_eq!(server.call("POST", &update, Some(swarm["Spec"].clone())).await.status, 200);
        assert_eq!(server.get("/swarm").await.json()["DataPath"], json!(data_path));
    }
}

#[tokio::test]
async fn nodes_secrets_and_configs() {
    let server = Server::start(&[Mount::Swarm]);
    let node = server.init().await;
    let shown = server.get("/nodes/self").await.json();
    assert_eq!(shown["ID"], json!(node));
    assert_eq!(shown["ManagerStatus"]["Leader"], json!(true));
    let mut spec = shown["Spec"].clone();
    spec["Availability"] = json!("drain");
    let path = format!("/nodes/{node}/update?version={}", shown["Version"]["Index"]);
    assert_eq!(server.call("POST", &path, Some(spec)).await.status, 200);
    assert_eq!(server.get("/nodes/fake").await.json()["Spec"]["Availability"], json!("drain"));
    assert_eq!(server.call("DELETE", "/nodes/fake", None).await.status, 400);
    assert_eq!(server.get("/nodes?filters=%7B%22role%22%3A%5B%22worker%22%5D%7D").await.json(), json!([]));

    for kind in ["secrets", "configs"] {
        let body = json!({ "Name": "s", "Data": "aGk=" });
        let created = server.call("POST", &format!("/{kind}/create"), Some(body)).await;
        assert_eq!(created.status, 201, "{kind}");
        let shown = server.get(&format!("/{kind}/s")).await.json();
        assert_eq!(shown["Spec"].get("Data").is_some(), kind == "configs");
        assert_eq!(server.get(&format!("/{kind}")).await.json().as_array().unwrap().len(), 1);
        server.fake.refuse_removals(2);
        let removed = server.call("DELETE", &format!("/{kind}/s"), None).await;
        assert_eq!(removed.status, 204, "it waits for tasks that are stopping");
    }
}

#[tokio::test]
async fn join_tokens_rotate_and_leaving_needs_force() {
    let server = Server::start(&[Mount::Swarm]);
    server.init().await;
    let before = server.get("/swarm").await.json();
    let path = format!("/swarm/update?version={}&rotateWorkerToken=true", before["Version"]["Index"]);
    assert_eq!(server.call("POST", &path, Some(before["Spec"].clone())).await.status, 200);
    let after = server.get("/swarm").await.json();
    assert_ne!(before["JoinTokens"]["Worker"], after["JoinTokens"]["Worker"]);
    assert_eq!(before["JoinTokens"]["Manager"], after["JoinTokens"]["Manager"]);
    let info = server.get("/info").await.json();
    assert!(!info.to_string().contains("SWMTKN"));
    assert_eq!(info["Warnings"], json!(["port 80/tcp is in use"]));
    assert_eq!(server.call("POST", "/swarm/init", Some(json!({}))).await.status, 503);
    assert_eq!(server.call("POST", "/swarm/leave", None).await.status, 503);
    assert_eq!(server.call("POST", "/swarm/leave?force=1", None).await.status, 200);
    let join = |body: Value| server.call("POST", "/swarm/join", Some(body));
    assert_eq!(join(json!({ "JoinToken": "x" })).await.status, 400);
    assert_eq!(join(json!({ "RemoteAddrs": ["a:1"] })).await.status, 400);
}

#[tokio::test]
async fn events_are_stored_and_streamed_until_the_server_stops() {
    let server = Server::start(&[Mount::Events]);
    let event =
        |id: &str| Event { at_ns: 5_000_000_000, id: id.to_owned(), kind: EventKind::Image, ..Event::default() };
    let events = &server.fake.hub;
    events.publish(event("one"));
    let past = server.get("/events?since=1&until=10").await;
    assert_eq!(past.json()["Actor"]["ID"], json!("one"));
    assert_eq!(server.get("/events?since=6&until=10").await.body, b"");
    assert_eq!(server.get("/events?since=x").await.status, 400);
    let mut open = UnixStream::connect(&server.path).await.unwrap();
    open.write_all(b"GET /events?since=1 HTTP/1.0\r\n\r\n").await.unwrap();
    let mut heard = String::new();
    let hear = async {
        while !heard.contains("\"two\"") {
            let mut piece = [0; 4096];
            let length = open.read(&mut piece).await.unwrap();
            assert_ne!(length, 0, "the stream ended: {heard}");
            if heard.is_empty() {
                events.publish(event("two"));
            }
            heard.push_str(&String::from_utf8_lossy(&piece[..length]));
        }
    };
    tokio::time::timeout(DEADLINE, hear).await.expect("events don't come");
    assert!(heard.contains("\"one\""));
    server.fake.ending.cancel();
    let mut rest = Vec::new();
    tokio::time::timeout(DEADLINE, open.read_to_end(&mut rest)).await.expect("the stream does not end").unwrap();
    let served = tokio::time::timeout(DEADLINE, server.serving).await.expect("the server does not end");
    served.unwrap();
}
