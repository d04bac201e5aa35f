//! The routes of the Engine API that need a container engine, and their commands, with one daemon. The tests of
//! `skep-api` and `skep` cover the other routes with an in-memory node.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::{Value, json};
use skep_lab::Stage;
use skep_tests::{Cluster, eventually};

/// A removal waits up to a minute for tasks that are stopping.
const DEADLINE: Duration = Duration::from_secs(70);

/// A daemon without images that is in no swarm.
struct Node(Cluster);

struct Answer {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.body)))
    }

    fn message(&self) -> String {
        self.json()["message"].as_str().expect("an error has a message").to_owned()
    }
}

impl Node {
    fn start() -> Self {
        Self(Cluster::staged("api", 1, 1, Stage::Daemons).unwrap())
    }

    /// Sends an HTTP/1.0 request, so that the response is not chunked and ends with the connection.
    fn send(&self, method: &str, path: &str, media_type: &str, body: &[u8]) -> Answer {
        let mut stream = UnixStream::connect(self.0.lab.socket("n1")).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_write_timeout(Some(DEADLINE)).unwrap();
        let head = format!("{method} {path} HTTP/1.0\r\nContent-Type: {media_type}\r\nContent-Length: {}", body.len());
        stream.write_all(&[head.as_bytes(), b"\r\n\r\n", body].concat()).unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).unwrap();
        let end = answer.windows(4).position(|window| window == b"\r\n\r\n").expect("no head");
        let head = String::from_utf8_lossy(&answer[..end]).to_ascii_lowercase();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("no status");
        Answer { status, head, body: answer[end + 4..].to_vec() }
    }

    fn call(&self, method: &str, path: &str, body: Option<Value>) -> Answer {
        self.send(method, path, "application/json", body.map(|body| body.to_string()).unwrap_or_default().as_bytes())
    }

    fn get(&self, path: &str) -> Answer {
        self.call("GET", path, None)
    }

    fn ok(&self, line: &str) -> String {
        self.0.skep("n1", &line.split(' ').collect::<Vec<_>>()).unwrap()
    }

    fn fails(&self, line: &str, part: &str) -> String {
        let output = self.0.lab.skep("n1", &line.split(' ').collect::<Vec<_>>()).unwrap();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{line}: {error}");
        assert!(error.starts_with("Error: ") && error.contains(part), "{line}: {error}");
        error
    }

    fn add_image(&self, reference: &str) {
        self.add_image_with(reference, &vec![7; 1_234_567]);
    }

    /// Adds an image with one file of this content. Images with the same content share their layer.
    fn add_image_with(&self, reference: &str, content: &[u8]) {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "file", content).unwrap();
        let path = format!("/images/create?fromSrc=-&repo={reference}&changes=LABEL+name%3D{reference}");
        assert_eq!(self.send("POST", &path, "application/x-tar", &archive.into_inner().unwrap()).status, 200);
    }
}

#[test]
fn a_new_node_has_predefined_networks_and_no_other_objects() {
    let node = Node::start();
    let networks = node.get("/networks").json();
    let names: Vec<_> = networks.as_array().unwrap().iter().map(|network| network["Name"].as_str().unwrap()).collect();
    assert_eq!(names, ["host", "none", "bridge"]);
    assert_eq!(node.get("/volumes").json()["Volumes"], json!([]));
    assert_eq!(node.get("/volumes/x").status, 404);
    for kind in ["containers", "volumes"] {
        let pruned = node.call("POST", &format!("/{kind}/prune"), None).json();
        assert_eq!(pruned["SpaceReclaimed"], json!(0), "{kind}");
    }
    for (method, path, status, part) in [
        ("DELETE", "/images/", 400, "image name cannot be blank"),
        ("GET", "/images/a/%FF/json", 400, "Invalid URL: Invalid UTF-8 in"),
        ("PUT", "/containers/create", 404, "page not found"),
        ("GET", "/distribution/127.0.0.1:1/busybox:1/json", 500, "127.0.0.1:1"),
        ("POST", "/images/create?fromImage=127.0.0.1:1/alpine&tag=latest", 500, "127.0.0.1:1"),
    ] {
        let answer = node.call(method, path, None);
        assert_eq!((answer.status, answer.message().contains(part)), (status, true), "{path}: {}", answer.message());
    }
    for verb in ["network ls", "image ls", "ps"] {
        assert!(node.fails(&format!("{verb} --format {}", "{{.Bogus}}"), "no field \"Bogus\"").contains("ID"));
    }
}

#[test]
fn networks_of_the_swarm_are_created_and_removed() {
    let node = Node::start();
    node.ok("swarm init");
    let created = node.call("POST", "/networks/create", Some(json!({ "Name": "back", "Driver": "overlay" })));
    assert_eq!(created.status, 201);
    let again = node.call("POST", "/networks/create", Some(json!({ "Name": "back", "Driver": "bridge" })));
    assert_eq!((again.status, again.message().contains("network with name back already exists")), (409, true));
    assert_eq!(node.get("/networks/back?scope=swarm").json()["Scope"], json!("swarm"));
    assert_eq!(node.get("/networks/host").json()["Driver"], json!("host"));
    assert_eq!(node.get("/networks/host?scope=swarm").json()["Id"], json!(skep_proto::HOST_NETWORK));
    assert_eq!(node.get("/networks/none?scope=swarm").status, 404);
    assert_eq!(node.call("DELETE", "/networks/host", None).status, 403);
    assert_eq!(node.call("POST", "/networks/prune", None).json()["NetworksDeleted"], json!(["back"]));
    assert_eq!(node.call("DELETE", "/networks/back", None).status, 404);
    let body = json!({ "Name": "slow", "Driver": "overlay" });
    assert_eq!(node.call("POST", "/networks/create", Some(body)).status, 201);
    node.0.load_shell("n1").unwrap();
    node.ok("service create --name slow --network slow --stop-grace-period 2s --update-monitor 1s busybox sleep 100");
    assert!(node.ok("network ls").contains("skep-gw   bridge    local"), "the gateway bridge is listed");
    node.ok("service rm slow");
    assert_eq!(node.call("DELETE", "/networks/slow", None).status, 204, "it waits for tasks that are stopping");

    node.ok("network create --subnet 10.9.0.0/24 back");
    assert!(node.ok("network ls").contains("back      overlay   swarm"));
    node.ok("network rm back");
    node.fails("network rm back", "network back not found");
    node.fails("network create -d weave x", "unknown driver \"weave\"; use");
    node.ok("network rm -f ingress");
    node.ok("network create --ingress mesh");
    node.fails("network rm mesh", "use --force");
    assert!(node.ok("network ls").contains("mesh"), "it was removed unasked");
    assert_eq!(node.ok("network rm -f mesh nowhere"), "mesh\n");
    eventually("the events have the network", || {
        let events = node.ok("events --since 10m --until 0s --filter type=network");
        anyhow::ensure!(events.contains("network create"), "{events}");
        Ok(())
    })
    .unwrap();
}

#[test]
fn image_names_may_contain_slashes() {
    let node = Node::start();
    node.add_image("registry:5000/a/b:1");
    assert_eq!(node.get("/images/registry:5000/a/b:1/json").json()["Os"], json!("linux"));
    assert_eq!(node.get("/images/registry:5000/a/b:1/history").status, 200);
    assert_eq!(node.get("/images/registry:5000/a/b:1/get").head.matches("application/x-tar").count(), 1);
    let tag = node.call("POST", "/images/registry:5000/a/b:1/tag?repo=c/d&tag=2", None);
    assert_eq!(tag.status, 201);
    assert_eq!(node.get("/images/json").json()[0]["RepoTags"], json!(["c/d:2", "registry:5000/a/b:1"]));
    assert_eq!(
        node.get("/images/json?filters=%7B%22reference%22%3A%5B%22c%2Fd%22%5D%7D").json()[0]["Containers"],
        json!(0)
    );
    let one = node.get("/images/json?filters=%7B%22reference%22%3A%5B%22c%2Fd%22%5D%7D").json();
    assert_eq!(one[0]["RepoTags"], json!(["c/d:2"]), "the name that was asked for");
    let removed = node.call("DELETE", "/images/c/d:2", None).json();
    assert!(removed.to_string().contains("Untagged"));
    assert_eq!(node.get("/images/c/d:2/json").status, 404);
}

#[test]
fn a_shared_layer_counts_once_in_disk_usage_and_prune() {
    let node = Node::start();
    ["a:1", "b:1"].iter().for_each(|name| node.add_image(name));
    node.add_image_with("c:1", b"another layer");
    let listed = node.get("/images/json").json();
    let size = |name: &str| {
        let images = listed.as_array().unwrap();
        images.iter().find(|image| image["RepoTags"] == json!([name])).unwrap()["Size"].as_u64().unwrap()
    };
    let (shared, total) = (size("a:1"), size("a:1") + size("c:1"));
    let usage = node.get("/system/df").json();
    assert_eq!(usage["LayersSize"], json!(total));
    assert_eq!(usage["ImageUsage"]["Reclaimable"], json!(total));
    assert_eq!(listed[0]["SharedSize"], json!(-1));
    let a = "/images/json?shared-size=1&filters=%7B%22reference%22%3A%5B%22a%22%5D%7D";
    assert_eq!(node.get(a).json()[0]["SharedSize"], json!(shared));
    let pruned = node.call("POST", "/images/prune?filters=%7B%22dangling%22%3A%5B%22false%22%5D%7D", None);
    assert_eq!(pruned.json()["SpaceReclaimed"], json!(total), "{}", pruned.json());
    assert_eq!(node.get("/system/df").json()["ImageUsage"]["Reclaimable"], json!(0));
}

#[test]
fn images_load_from_a_stream_and_errors_arrive_during_the_upload() {
    let node = Node::start();
    let load = |archive: &[u8]| node.send("POST", "/images/load", "application/x-tar", archive);
    node.add_image("a:1");
    let archive = node.get("/images/get?names=a:1").body;
    assert_eq!(node.call("DELETE", "/images/a:1", None).status, 200);
    let answer = load(&archive);
    assert_eq!((answer.status, &answer.json()["stream"]), (200, &json!("Loaded image: a:1\n")));
    // The client still sends when the store gives up.
    let answer = load(&vec![7; 9 << 20]);
    let error = answer.json()["error"].clone();
    assert!(answer.status == 200 && error.as_str().is_some_and(|text| !text.is_empty()), "{}", answer.json());
    assert_eq!(answer.json()["errorDetail"]["message"], error);
}

#[test]
fn an_image_is_loaded_from_an_archive_and_from_a_directory_with_an_oci_layout() {
    let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
    let [archive, layout] = ["saved", "layout"].map(|name| dir.path().join(name).display().to_string());
    node.add_image("saved:latest");
    node.ok(&format!("image save -o {archive} saved"));
    tar::Archive::new(std::fs::File::open(&archive).unwrap()).unpack(&layout).unwrap();
    for input in [format!("-i {archive}"), format!("--input {layout}")] {
        node.ok("image rm saved");
        assert_eq!(node.ok("image ls -q"), "");
        assert_eq!(node.ok(&format!("image load {input}")), "Loaded image: saved:latest\n");
        assert_eq!(node.ok("image ls -q").lines().count(), 1);
        assert!(node.ok("image ls").contains("1.23MB"));
    }
}

/// Compares `docs/compatibility.md` with the daemon: endpoints that are `not yet` supported return 501, all others
/// exist.
#[test]
fn the_compatibility_table_matches_the_daemon() {
    let node = Node::start();
    node.ok("swarm init");
    let table = include_str!("../../../../docs/compatibility.md");
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let mut endpoints = 0;
    for (endpoint, rest) in rows {
        let (method, path) = endpoint.split_once(' ').unwrap();
        let path = path.replace("{id}", "x").replace("{name}", "x");
        // Without these changes, the request would stream for ever or break the following rows.
        let path = if path == "/events" { "/events?until=1".to_owned() } else { path };
        // These requests would ask Docker Hub.
        let path = path
            .replace("/distribution/", "/distribution/127.0.0.1:1/")
            .replace("/search", "/search?term=127.0.0.1:1/x");
        if path == "/swarm/leave" {
            continue;
        }
        let answer = node.call(method, &path, None);
        let missing = rest.starts_with("not yet |");
        assert!(missing || rest.starts_with("works |") || rest.starts_with("partly |"), "{endpoint}: {rest}");
        assert_eq!(answer.status == 501, missing, "{endpoint}: {}", String::from_utf8_lossy(&answer.body));
        assert!(!String::from_utf8_lossy(&answer.body).contains("page not found"), "{endpoint}");
        endpoints += 1;
    }
    assert!(endpoints > 80, "{endpoints}");
}
