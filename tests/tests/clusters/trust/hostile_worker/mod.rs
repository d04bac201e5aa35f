//! The files of a worker's identity give power over that worker's own tasks, and nothing else. A program with the files
//! of n3 sends wrong, huge, endless and missing answers. The manager n1, the worker n2 and the user's terminal must not
//! be affected.

mod faults;
mod impostor;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, bail, ensure};
use faults::faults_describe_only_the_own_node;
use impostor::{ESCAPES, Impostor, Reply};
use serde_json::{Value, json};
use skep_lab::layout::OUTSIDE;
use skep_proto::id::TaskId;
use skep_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use skep_proto::v1::images_client::ImagesClient;
use skep_proto::v1::introductions_client::IntroductionsClient;
use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::{self, NodeDescription, TaskState, TaskStatus, TaskStatusReport};
use skep_tests::{Cluster, DEADLINE, REQUEST_TIMEOUT, eventually};

/// What the user sends to containers of n2.
const SECRET: &str = "for-n2-only";
/// The start of a response whose body ends with the connection.
const OPEN_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n";
/// A manager of this cluster needs about 100 MB.
const MAX_MEMORY_KB: u64 = 600_000;
/// The events of all nodes, until now.
const EVENTS: &str = "events --filter scope=swarm --filter scope=cluster --since 1h --until 0s";

/// The ids of a task and of its container.
struct Ids {
    task: String,
    container: String,
}

struct Scene {
    impostor: Impostor,
    cluster: Cluster,
    /// The task of the service `db` on n2, which publishes port 8080.
    db: Ids,
    /// The task of the service `own` on n3.
    own: Ids,
    /// The id of a container that a user created on n2.
    mine: String,
    /// The public key of n3, whose tunnel continues without its daemon.
    tunnel_key: [u8; 32],
}

/// Runs `skep` on the manager. Returns whether it succeeded, and all that it printed. Fails if a terminal would execute
/// a part of that.
fn skep(lab: &skep_lab::Lab, line: &str) -> Result<(bool, String)> {
    let output = lab.skep("n1", &line.split(' ').collect::<Vec<_>>()).with_context(|| line.to_owned())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(
        !text.contains(|character: char| character.is_control() && character != '\n' && character != '\t'),
        "{line} prints {:.300}",
        format!("{text:?}")
    );
    ensure!(text.len() < 1 << 20, "{line} prints {} bytes", text.len());
    Ok((output.status.success(), text))
}

fn skep_ok(cluster: &Cluster, line: &str) -> Result<String> {
    match skep(&cluster.lab, line)? {
        (true, text) => Ok(text.trim().to_owned()),
        (false, text) => bail!("{line}: {text}"),
    }
}

impl Scene {
    fn new() -> Result<Self> {
        let cluster = Cluster::up("hostile", 3, 1)?;
        skep_ok(&cluster, "network create --driver overlay --attachable open")?;
        let service = |name: &str, node: &str, port: u16| {
            // By id, because n3 changes its name.
            let id = skep_ok(&cluster, &format!("node inspect --format {{{{.ID}}}} {node}"))?;
            let place = format!("--constraint node.id=={id} --network open --publish {port}:80");
            skep_ok(&cluster, &format!("service create -d --name {name} {place} whoami"))?;
            let task = cluster.wait_for_tasks("n1", name, 1)?.into_keys().next().context("no task")?;
            anyhow::Ok(Ids { container: skep_proto::id::task_container_id(TaskId::new(&task)), task })
        };
        let (db, own) = (service("db", "n2", 8080)?, service("own", "n3", 8081)?);
        let mine = cluster.skep("n2", &["run", "--detach", "--name", "mine", "whoami"])?.trim().to_owned();
        let key = skep_worker::netdrv::Key::open(&cluster.lab.data_dir("n3").join("tunnel.key"))?;
        let tunnel_key = key.for_node(&skep_ok(&cluster, "node inspect --format {{.ID}} n3")?).public();
        let scene = Self { impostor: Impostor::replace(&cluster, "n3")?, cluster, db, own, mine, tunnel_key };
        scene.impostor.register(Some(scene.honest()?))?;
        Ok(scene)
    }

    fn ok(&self, line: &str) -> Result<String> {
        skep_ok(&self.cluster, line)
    }

    /// Runs a command that may fail.
    fn shown(&self, line: &str) -> Result<String> {
        Ok(skep(&self.cluster.lab, line)?.1)
    }

    /// A new connection from the impostor to the port that all nodes have.
    fn channel_to(&self, node: &str) -> Result<tonic::transport::Channel> {
        let id = self.ok(&format!("node inspect --format {{{{.ID}}}} {node}"))?;
        self.impostor.node_channel(&self.cluster.lab.address(node)?, &id)
    }

    /// Sends a request to the manager's API. Returns the status, and the whole response.
    fn http(&self, request: &str, headers: &str, body: &str) -> Result<(u16, String)> {
        let mut stream = UnixStream::connect(self.cluster.lab.socket("n1"))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        let headers = format!("{headers}Content-Type: application/json\r\nContent-Length: {}", body.len());
        write!(stream, "{request} HTTP/1.0\r\nHost: skep\r\n{headers}\r\n\r\n{body}")?;
        let mut response = String::new();
        stream.take(1 << 20).read_to_string(&mut response).with_context(|| request.to_owned())?;
        Ok((response.split(' ').nth(1).with_context(|| format!("no response to {request}"))?.parse()?, response))
    }

    /// The description that the real n3 would send.
    fn honest(&self) -> Result<NodeDescription> {
        Ok(NodeDescription {
            hostname: "n3".into(),
            platform: Some(v1::Platform { architecture: std::env::consts::ARCH.into(), os: "linux".into() }),
            data_path_address: self.cluster.lab.address("n3")?,
            addresses: vec![self.cluster.lab.address("n3")?],
            tunnel_key: self.tunnel_key.to_vec().into(),
            wire_version: skep_proto::formats::WIRE,
            ..NodeDescription::default()
        })
    }

    /// Opens a session, and waits until the manager has stored the description, which has this version.
    fn describe(&self, version: &str, description: NodeDescription) -> Result<()> {
        let engine_version = format!("{version}{}", description.engine_version);
        self.impostor.register(Some(NodeDescription { engine_version, ..description }))?;
        eventually("the description", || {
            let versions = self.cluster.skep("n1", &["node", "ls", "--format", "{{.EngineVersion}}"])?;
            ensure!(versions.contains(version), "{versions}");
            Ok(())
        })
    }

    /// Reports a status of `own`, and waits until the manager has stored it. `marker` is a part of its message.
    fn report_own(&self, marker: &str, status: TaskStatus) -> Result<()> {
        self.impostor.report(vec![report(&self.own.task, status)])?;
        eventually("the status", || {
            let (_, task) = self.http(&format!("GET /tasks/{}", self.own.task), "", "")?;
            ensure!(task.contains(marker), "{task}");
            Ok(())
        })
    }

    /// Sends the secret to a container of n2. Fails unless it arrives there, and only there.
    fn send_secret(&self, container: &str) -> Result<()> {
        let exec = json!({ "Cmd": ["true"], "Env": [format!("PASSWORD={SECRET}")] }).to_string();
        let (status, response) = self.http(&format!("POST /containers/{container}/exec"), "", &exec)?;
        let received = self.impostor.script.borrow().received.clone();
        ensure!(!received.contains(SECRET), "n3 got the request for {container}");
        ensure!(status == 201, "{container}: {response}");
        Ok(())
    }
}

fn report(task_id: &str, status: TaskStatus) -> TaskStatusReport {
    TaskStatusReport {
        node_id: String::new(),
        task_id: task_id.to_owned(),
        status: Some(status),
        last_output: ESCAPES.repeat(1000),
    }
}

fn running(message: &str) -> TaskStatus {
    let container = Some(v1::ContainerStatus::default());
    TaskStatus { state: TaskState::Running.into(), message: message.to_owned(), container, ..TaskStatus::default() }
}

fn clients_get_only_allowed_statuses_and_headers(scene: &Scene) -> Result<()> {
    let requests = [
        "GET /containers/own.1/json",
        "POST /containers/own.1/kill",
        "GET /containers/own.1/logs",
        "DELETE /volumes/n3/a",
    ];
    let headers = "Location: /swarm/leave?force=1\r\nSet-Cookie: a=b\r\nContent-Type: text/html\r\n";
    for status in [101, 204, 301, 302, 303, 307, 308, 401, 407, 404, 200, 999] {
        scene.impostor.answer(Reply::of(status, headers, if status == 204 { "" } else { "{}" }));
        for request in requests {
            let (passed, response) = scene.http(request, &format!("Authorization: Basic {SECRET}\r\n"), "")?;
            ensure!([200, 204, 404, 502].contains(&passed), "{request}: {response}");
            ensure!(!["leave", "a=b", "html"].iter().any(|part| response.contains(part)), "{request}: {response}");
        }
        ensure!(!scene.impostor.script.borrow().received.contains(SECRET), "n3 got the client's credentials");
    }
    Ok(())
}

/// Clients take the id in an answer for their next request.
fn answers_name_no_object_of_another_node(scene: &Scene) -> Result<()> {
    for (request, answer) in [
        ("GET /containers/own.1/json", json!({ "Id": scene.db.container })),
        ("GET /containers/n3/any/json", json!({ "Id": scene.db.container })),
        ("GET /containers/n3/any/json", json!({ "Id": "../swarm/leave?force=1#" })),
        ("POST /containers/own.1/exec", json!({ "Id": "../swarm/leave?force=1#" })),
        ("GET /volumes/n3/a", json!({ "Name": "n2/data" })),
    ] {
        scene.impostor.answer(Reply::of(if request.starts_with("POST") { 201 } else { 200 }, "", &answer));
        let (status, response) = scene.http(request, "", "")?;
        ensure!(status == 502, "{request}, {answer}: {response}");
    }
    let entry = |id: &str, name: &str| json!({ "Id": id, "Names": [name] });
    let entries = [entry(&scene.db.container, "/a"), entry("db.1", "/b"), entry(&"1".repeat(64), "/c db.1")];
    let valid = entry(&scene.own.container, "/valid");
    scene.impostor.answer(Reply::of(200, "", json!([&entries[..], &[valid]].concat())));
    let listed =
        scene.cluster.skep("n1", &["ps", "--filter", "node=n3", "--no-trunc", "--format", "{{.ID}} {{.Names}}"])?;
    ensure!(listed.trim() == format!("{} n3/valid", scene.own.container), "{listed}");
    Ok(())
}

fn reports_attract_no_requests(scene: &Scene) -> Result<()> {
    scene.impostor.answer(Reply::of(200, "", "[]"));
    let db = &scene.db;
    for (n, reference) in
        ["db.1", &format!("db.1.{}", db.task), &db.container, &db.container[..12], &scene.mine].into_iter().enumerate()
    {
        let container =
            Some(v1::ContainerStatus { container_id: format!("{reference}000000000000"), ..Default::default() });
        let marker = format!("claim-{n}");
        scene.report_own(&marker, TaskStatus { at_ns: i64::MAX, container, ..running(&marker) })?;
        scene.send_secret(reference)?;
    }
    let (_, task) = scene.http(&format!("GET /tasks/{}", scene.own.task), "", "")?;
    ensure!(task.contains(&scene.own.container) && !task.contains("2262-"), "{task}");
    // The task of another node stays as it is, and so does the own one for states that do not exist.
    let ended = |state| TaskStatus { state, ..running("forged") };
    scene
        .impostor
        .report(vec![report(&db.task, ended(TaskState::Failed.into())), report(&scene.own.task, ended(999))])?;
    scene.report_own("after", running("after"))?;
    ensure!(scene.cluster.wait_for_tasks("n1", "db", 1)?.contains_key(&db.task));
    Ok(())
}

fn a_search_does_not_believe_a_node(scene: &Scene) -> Result<()> {
    // It has everything that it is asked for.
    scene.impostor.answer(Reply::of(200, "", json!({ "Id": scene.mine })));
    scene.send_secret(&scene.mine[..12])?;
    ensure!(scene.http(&format!("POST /containers/{}/exec", "5".repeat(64)), "", SECRET)?.0 != 200);
    let received = scene.impostor.script.borrow().received.clone();
    ensure!(!received.contains(SECRET) && !received.contains(&scene.mine[..12]), "{received}");
    // It knows the id of the container, and that of a process which was created on n2.
    let exec = json!({ "Cmd": ["true"] });
    let of_n2 = UnixStream::connect(scene.cluster.lab.socket("n2"))?;
    let (_, exec) = skep_tests::request(of_n2, "POST", "/containers/mine/exec", Some(&exec), DEADLINE)?;
    scene.impostor.answer(Reply::of(200, "", json!([{ "Id": scene.mine }])));
    let (status, response) =
        scene.http(&format!("POST /exec/{}/start", exec["Id"].as_str().context("no id")?), "", SECRET)?;
    ensure!(status == 404 && response.contains("report this id"), "{response}");
    ensure!(!scene.impostor.script.borrow().received.contains(SECRET));
    eventually("both claims", || {
        let (status, response) = scene.http(&format!("GET /containers/{}/json", scene.mine), "", "")?;
        ensure!(status == 400 && response.contains("ambiguous"), "{response}");
        Ok(())
    })?;
    scene.send_secret(&format!("n2/{}", scene.mine))
}

fn wrong_and_huge_lists_leave_the_others_complete(scene: &Scene) -> Result<()> {
    let wrong = json!([1, "a", null, { "Labels": 1, "Names": 1 }, { "Id": scene.own.container, "Names": ["/a"], "Created": "a" }]);
    let usage = json!({
        "Id": scene.own.container, "Name": "a", "Image": "", "Service": null, "CPUPercent": 1e308, "Memory": i64::MAX,
        "MemoryLimit": 0, "PIDs": 0, "Received": i64::MAX, "Sent": i64::MAX,
    });
    scene.cluster.skep("n2", &["volume", "create", "data"])?;
    for reply in [
        Reply::of(200, "", &wrong),
        Reply::of(200, "", json!({ "Volumes": wrong })),
        Reply::of(200, "", json!([usage, usage])),
        Reply::of(200, "", "no JSON"),
        Reply::of(200, "", format!("[{}{{}}]", "{},".repeat(100_000))),
        Reply::of(200, "", format!("[{}{{}}]", "{\"\":0},".repeat(1_000_000))),
        Reply::Endless(OPEN_RESPONSE.into(), " ".repeat(32 << 10)),
        Reply::Endless("HTTP/1.1 200 OK\r\nA: ".into(), "a".repeat(32 << 10)),
        Reply::Endless(OPEN_RESPONSE.into(), String::new()),
        Reply::Once("no HTTP".into()),
    ] {
        scene.impostor.answer(reply);
        for (line, expected) in [
            ("ps --filter scope=swarm", "n2/mine"),
            ("volume ls --filter scope=swarm", "n2/data"),
            ("stats --no-stream --by node --sort network", "n2"),
        ] {
            let list = scene.ok(line)?;
            ensure!(list.contains(expected), "{line}: {list}");
        }
    }
    Ok(())
}

fn events_are_about_own_containers(scene: &Scene) -> Result<()> {
    let event = |kind: &str, id: &str, action: &str| {
        let actor = json!({ "ID": id, "Attributes": { "name": ESCAPES } });
        json!({ "Type": kind, "Action": action, "Actor": actor, "scope": "swarm", "timeNano": i64::MAX }).to_string()
            + "\n"
    };
    let valid = event("container", &scene.own.container, "valid");
    for forged in [event("service", "db", "forged"), event("container", &scene.db.container, "forged"), "1\n".into()] {
        scene.impostor.answer(Reply::of(200, "", format!("{valid}{forged}")));
        let events = scene.ok(&format!("{EVENTS} --format json"))?;
        let events: Vec<Value> = events.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        ensure!(events.iter().all(|event| event["Action"] != "forged"), "{forged}");
        ensure!(events.iter().any(|event| event["Action"] == "valid" && event["scope"] == "local"), "{events:?}");
    }
    scene.impostor.answer(Reply::Endless(OPEN_RESPONSE.into(), valid));
    ensure!(scene.ok(EVENTS)?.contains("skep.node=n2"));
    Ok(())
}

fn the_terminal_gets_no_control_characters(scene: &Scene) -> Result<()> {
    let text = || ESCAPES.repeat(2);
    scene.describe(
        "escapes",
        NodeDescription {
            hostname: text(),
            platform: Some(v1::Platform { architecture: text(), os: text() }),
            resources: Some(v1::Resources { nano_cpus: i64::MIN, memory_bytes: i64::MAX }),
            engine_version: ESCAPES.repeat(1000),
            engine_labels: [(text(), text())].into(),
            root_ca_pem: text(),
            certificate_subject: text(),
            gateway_subnet: text(),
            networks: vec![text()],
            wire_version: u32::MAX,
            allowed: Some(v1::ServicePermissions { names: vec![text()] }),
            certificate_issuer: Some(v1::CertificateIssuer { subject: text().into(), public_key: text().into() }),
            ..scene.honest()?
        },
    )?;
    scene.report_own("escapes", TaskStatus { error: text(), ..running(&format!("escapes{ESCAPES}")) })?;
    for id in scene.ok("node ls --quiet")?.lines() {
        scene.ok(&format!("node inspect --pretty {}", id.trim_end_matches([' ', '*'])))?;
    }
    for line in ["node ls", "service ps --no-trunc own", "status", "status own.1", "events --since 1h --until 0s"] {
        scene.shown(line)?;
    }
    scene.describe("plain", scene.honest()?)?;
    let error = scene.shown("service create -d --name port --publish 9:80 whoami")?;
    ensure!(error.len() < 2000, "{error}");

    let failure = v1::LogFailure { task_id: scene.own.task.clone(), node_id: text(), message: text() };
    let line = v1::LogLine { task_id: scene.db.task.clone(), data: "forged\n".into(), ..Default::default() };
    let batch = v1::LogBatch {
        lines: vec![line],
        failures: vec![failure; 1000],
        covered_task_ids: vec![text()],
        ..Default::default()
    };
    scene.impostor.script.send_modify(|script| script.logs = Some(batch));
    let logs = scene.shown("service logs own")?;
    ensure!(!logs.contains("forged") && logs.matches(&scene.own.task).count() == 1, "{logs:.500}");

    let container =
        json!({ "Id": scene.own.container, "Names": ["/a"], "Name": text(), "Image": text(), "Status": text() });
    let processes = json!({ "Titles": [text()], "Processes": [[text()]], "Version": text(), "Architecture": text() });
    for (reply, lines) in [
        (
            Some(Reply::of(500, "", json!({ "message": text() }))),
            &["kill own.1", "logs own.1", "ps --filter scope=swarm"][..],
        ),
        (Some(Reply::of(500, "", text())), &["kill own.1"]),
        (Some(Reply::of(200, "", &container)), &["container inspect --format {{.Name}} own.1"]),
        (Some(Reply::of(200, "", json!([container]))), &["ps --filter scope=swarm"]),
        (Some(Reply::of(200, "", processes)), &["top own.1", "upgrade --plan"]),
        (Some(Reply::of(200, "", json!({ "error": text() }))), &["backup create a --node n3"]),
        // The call fails with a gRPC error.
        (None, &["kill own.1"]),
    ] {
        for line in lines {
            scene
                .impostor
                .script
                .send_modify(|script| (script.reply, script.received) = (reply.clone(), String::new()));
            let output = scene.shown(line)?;
            ensure!(
                reply.is_none() || !scene.impostor.script.borrow().received.is_empty(),
                "{line} did not ask n3: {output}"
            );
        }
    }
    Ok(())
}

fn a_description_changes_no_other_node(scene: &Scene) -> Result<()> {
    let (honest, lab) = (scene.honest()?, &scene.cluster.lab);
    let n2 = scene.ok("node inspect --format {{.ID}} n2")?;
    for (n, name) in ["n2", "N2", &n2, &n2[..12], ""].into_iter().enumerate() {
        scene.describe(&format!("name-{n}"), NodeDescription { hostname: name.into(), ..honest.clone() })?;
        let names = scene.ok("node ls --format {{.Hostname}}")?;
        ensure!(names == "n1\nn2\nn3", "{name}: {names}");
    }
    let at = |address: &str| Some(NodeDescription { data_path_address: address.into(), ..honest.clone() });
    for description in [
        None,
        Some(NodeDescription { hostname: "a".repeat(60_000), ..honest.clone() }),
        Some(NodeDescription { networks: vec![String::new(); 500_000], ..honest.clone() }),
        Some(NodeDescription { tunnel_key: vec![1; 1000].into(), ..honest.clone() }),
        at(ESCAPES),
        at("0.0.0.0"),
        at("127.0.0.1"),
        at("224.0.0.1"),
    ] {
        let shown = format!("{description:?}");
        ensure!(scene.impostor.register(description).is_err(), "accepted: {shown:.300}");
    }
    let everything = || "0.0.0.0/0".to_owned();
    for (n, description) in [
        // Nodes behind NAT may have any address, so this is accepted.
        NodeDescription { data_path_address: lab.address("n2")?, ..honest.clone() },
        NodeDescription { path_mtu: 1, ..honest.clone() },
        NodeDescription { path_mtu: u32::MAX, data_path_address: "2001:db8::1".into(), ..honest.clone() },
        NodeDescription { gateway_subnet: everything(), networks: vec![everything()], ..honest.clone() },
    ]
    .into_iter()
    .enumerate()
    {
        scene.describe(&format!("network-{n}"), description)?;
        scene.ok(&format!("network create --driver overlay new{n}"))?;
        // A new task shows that the nodes have applied the description, and still configure their networks.
        scene.ok(&format!("service scale -d db={}", n + 2))?;
        scene.cluster.wait_for_tasks("n1", "db", n + 2)?;
        for node in ["n1", "n2"] {
            let (address, mut tasks) = (scene.cluster.published_address(node)?, std::collections::BTreeSet::new());
            eventually("all tasks behind the published port", || {
                tasks.insert(lab.ask(OUTSIDE, address, REQUEST_TIMEOUT)?.hostname);
                ensure!(tasks.len() == n + 2, "{tasks:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

fn calls_affect_only_the_own_node(scene: &Scene) -> Result<()> {
    let db = scene.ok("service inspect --format {{.ID}} db")?;
    let attach = |service_id: &str| v1::AttachContainerRequest {
        service_id: service_id.into(),
        container_id: "1".repeat(64),
        network: "open".into(),
        ..Default::default()
    };
    for request in [
        attach(&db),
        attach(&format!("{}0000000000000", &db[..12])),
        v1::AttachContainerRequest { network: "ingress".into(), ..attach(&skep_proto::id::new()) },
        v1::AttachContainerRequest { container_id: ESCAPES.into(), ..attach(&skep_proto::id::new()) },
        v1::AttachContainerRequest { aliases: vec![ESCAPES.into()], ..attach(&skep_proto::id::new()) },
        v1::AttachContainerRequest { aliases: vec!["a".into(); 100_000], ..attach(&skep_proto::id::new()) },
        v1::AttachContainerRequest { address: ESCAPES.into(), ..attach(&skep_proto::id::new()) },
    ] {
        let shown = format!("{request:?}");
        let answer = scene.impostor.call(|mut client| async move { client.attach_container(request).await });
        ensure!(answer.is_err(), "accepted: {shown:.300}");
    }
    let mut images = ImagesClient::new(scene.channel_to("n2")?);
    let mut volumes = v1::volume_transfer_client::VolumeTransferClient::new(scene.channel_to("n2")?);
    let mut leases = v1::floating_leases_client::FloatingLeasesClient::new(scene.channel_to("n2")?);
    let accepted = scene.impostor.call(|mut client| async move {
        let (huge, foreign) = (|| "a".repeat(1 << 20), || format!("sha256:{}", "1".repeat(64)));
        let locate = v1::LocateImageRequest {
            digest: foreign(),
            failed_node_ids: vec![String::new(); 500_000],
            ..Default::default()
        };
        let logs = v1::PublishLogsRequest { subscription_id: huge(), batch: None };
        let copy = v1::CopyVolumeRequest { volume: "data".into(), ..Default::default() };
        [
            client.detach_container(v1::DetachContainerRequest { service_id: db }).await.is_ok(),
            client.locate_image(locate).await.is_ok(),
            client
                .report_image(v1::ReportImageRequest { digest: huge(), present: true, node_id: huge() })
                .await
                .is_ok(),
            client.authorize_image(v1::AuthorizeImageRequest { digest: foreign(), node_id: huge() }).await.is_ok(),
            client.find_used_images(v1::ImageReferences { references: vec![String::new(); 500_000] }).await.is_ok(),
            client.publish_logs(futures::stream::iter([logs])).await.is_ok(),
            images.get_image(v1::GetImageRequest { digest: huge(), repository: huge() }).await.is_ok(),
            images
                .get_blob(v1::GetBlobRequest {
                    image_digest: foreign(),
                    digest: huge(),
                    offset: u64::MAX,
                    repository: huge(),
                })
                .await
                .is_ok(),
            images.find_image(v1::FindImageRequest { name: "whoami".into() }).await.is_ok(),
            volumes.copy_volume(futures::stream::iter([copy])).await.is_ok(),
            volumes.copy_snapshot(futures::stream::iter([v1::SnapshotRequest::default()])).await.is_ok(),
            volumes.hash_snapshot(v1::SnapshotRequest::default()).await.is_ok(),
            leases.vote(v1::FloatingVoteRequest { version: u64::MAX, ..Default::default() }).await.is_ok(),
            volumes.renew_lease(v1::LeaseRequest::default()).await.is_ok(),
        ]
    });
    ensure!(!accepted.contains(&true), "{accepted:?}");
    ensure!(scene.impostor.report(vec![TaskStatusReport::default(); 1_000_000]).is_err());
    // It says that it has the image, and that the port is in use.
    scene.cluster.load_shell("n1")?;
    scene.ok("service create -d --name copy --constraint node.hostname==n2 --publish mode=ingress,published=8082,target=80 busybox httpd -f")?;
    scene.cluster.wait_for_tasks("n1", "copy", 1).map(drop)
}

fn a_worker_is_no_leader_and_gets_only_its_own_certificate(scene: &Scene) -> Result<()> {
    let own = scene.cluster.lab.address("n3")?;
    for node in ["n1", "n2"] {
        let (channel, address) = (scene.channel_to(node)?, format!("{own}:2377"));
        let (announced, asked, introduced) = scene.impostor.call(|_| async move {
            let leader =
                v1::AnnounceLeaderRequest { address, generation_base: u64::MAX, restored: true, ..Default::default() };
            let mut client = ManagerAddressClient::new(channel.clone());
            (
                client.announce_leader(leader).await.is_ok(),
                client.current_manager(v1::CurrentManagerRequest::default()).await.is_ok(),
                IntroductionsClient::new(channel).introduce(v1::IntroduceRequest {}).await,
            )
        });
        ensure!(!announced && !asked && introduced?.get_ref().source_address == own, "{node}");
    }
    let (csr, id) = (skep_manager::ca::certificate::request()?.1, scene.ok("node inspect --format {{.ID}} n3")?);
    let now_ns = skep_proto::time::unix_ns(std::time::SystemTime::now());
    let renewal = || v1::IssueCertificateRequest { csr: csr.clone().into(), now_ns, ..Default::default() };
    let networks = vec!["0.0.0.0/0".into(), ESCAPES.into()];
    for (n, (request, is_valid)) in [
        (v1::IssueCertificateRequest { hostname: "n2".into(), availability: 999, networks, ..renewal() }, true),
        (v1::IssueCertificateRequest { now_ns: i64::MAX, ..renewal() }, false),
        (v1::IssueCertificateRequest { token: ESCAPES.into(), ..renewal() }, false),
        (v1::IssueCertificateRequest { csr: ESCAPES.into(), ..renewal() }, false),
        (v1::IssueCertificateRequest { csr: vec![0; 1 << 20].into(), ..renewal() }, false),
    ]
    .into_iter()
    .enumerate()
    {
        let channel = scene.impostor.manager_channel(&scene.cluster.lab.address("n1")?)?;
        let issue = |_| async move { CertificateAuthorityClient::new(channel).issue_certificate(request).await };
        let issued = scene.impostor.call(issue).map(|issued| (issued.get_ref().role(), issued.into_inner().node_id));
        ensure!(issued.as_ref().ok() == is_valid.then(|| (v1::Role::Worker, id.clone())).as_ref(), "{n}: {issued:?}");
    }
    ensure!(scene.ok("node ls --format {{.Hostname}}")? == "n1\nn2\nn3");
    Ok(())
}

/// Runs after the attacks that make other nodes call: an introduction, and a new address.
fn wrong_answers_describe_only_the_own_node(scene: &Scene) -> Result<()> {
    let wait_for = |calls: &[&str]| {
        eventually("the calls of other nodes", || {
            let answered = scene.impostor.script.borrow().answered.clone();
            ensure!(calls.iter().all(|call| answered.contains(call)), "only {answered:?}");
            Ok(())
        })
    };
    // Nodes introduce themselves only with this data path.
    scene.ok("swarm update --data-path plain")?;
    wait_for(&["CurrentManager", "GetRootCa", "Introduce"])?;
    scene.impostor.script.send_modify(|script| script.is_silent = true);
    let announced = wait_for(&["AnnounceLeader"]);
    scene.impostor.script.send_modify(|script| script.is_silent = false);
    announced?;
    scene.ok("node update --label-add still=writable n2")?;
    for node in ["n1", "n2"] {
        let status = &skep_tests::api(&scene.cluster.lab.socket("n1"), &format!("/nodes/{node}"))?["Status"];
        ensure!(status["State"] == "ready" && status["Message"].as_str().is_none_or(str::is_empty), "{node}: {status}");
    }
    ensure!(scene.ok("info --format {{.Swarm.Error}}")?.is_empty());
    Ok(())
}

fn connections_are_limited(scene: &Scene) -> Result<()> {
    let (address, id) = (scene.cluster.lab.address("n2")?, scene.ok("node inspect --format {{.ID}} n2")?);
    let mut open = Vec::new();
    let is_limited = (0..200).any(|_| {
        open.push(scene.impostor.node_channel(&address, &id).expect("a valid address"));
        let mut client = IntroductionsClient::new(open[open.len() - 1].clone());
        scene.impostor.call(|_| async move { client.introduce(v1::IntroduceRequest {}).await.is_err() })
    });
    ensure!(is_limited && open.len() > 100, "{} connections", open.len());
    scene.send_secret(&format!("n2/{}", scene.mine))
}

fn silence_blocks_no_command(scene: &Scene) -> Result<()> {
    scene.impostor.script.send_modify(|script| script.logs = None);
    let lab = &scene.cluster.lab;
    // Each command waits for a deadline, so they run at the same time.
    std::thread::scope(|scope| {
        let mut commands =
            vec![scope.spawn(|| anyhow::Ok(("service logs own", "stopped sending", skep(lab, "service logs own")?.1)))];
        for (reply, lines) in [
            (
                String::new(),
                &[(EVENTS, "skep.node=n2"), ("upgrade --plan", "did not answer"), ("stats --no-stream", "mine")][..],
            ),
            (
                OPEN_RESPONSE.into(),
                &[(EVENTS, "skep.node=n2"), ("ps --filter scope=swarm", "n2/mine"), ("top own.1", "did not answer")],
            ),
        ] {
            scene.impostor.answer(Reply::Stalled(reply));
            commands.extend(
                lines.iter().map(|&(line, expected)| scope.spawn(move || Ok((line, expected, skep(lab, line)?.1)))),
            );
            eventually("the requests", || {
                ensure!(scene.impostor.script.borrow().received.matches("HTTP/1.").count() >= lines.len());
                Ok(())
            })?;
        }
        scene.send_secret(&scene.mine)?;
        for command in commands {
            let (line, expected, output) = command.join().expect("no panic")?;
            ensure!(output.contains(expected), "{line}: {output}");
        }
        Ok(())
    })
}

/// This is the last attack, because it uses up the node's quota.
fn a_flood_of_changes_is_limited(scene: &Scene) -> Result<()> {
    let honest = scene.honest()?;
    let changed = |number: u32| Some(NodeDescription { engine_version: number.to_string(), ..honest.clone() });
    let refusal = (0..1000)
        .find_map(|number| scene.impostor.register(changed(number)).err())
        .context("all changes were accepted")?;
    ensure!(refusal.code() == tonic::Code::ResourceExhausted, "{refusal}");
    scene.ok("service scale -d db=1")?;
    scene.cluster.wait_for_tasks("n1", "db", 1).map(drop)
}

fn the_daemons_are_unharmed(scene: &Scene) -> Result<()> {
    for node in ["n1", "n2"] {
        let pid = scene.cluster.lab.daemon_pid(node).with_context(|| format!("the daemon of {node} has ended"))?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"))
            .context("no peak")?;
        ensure!(peak.parse::<u64>()? < MAX_MEMORY_KB, "{node} needed {peak} kB");
        let log = std::fs::read_to_string(scene.cluster.lab.log(node))?;
        ensure!(
            !log.contains("panicked") && !log.contains("\x1b[2J"),
            "{node} has panicked, or logged an escape sequence"
        );
    }
    Ok(())
}

#[test]
fn a_hostile_worker_harms_only_its_own_tasks() -> Result<()> {
    macro_rules! attacks {
        ($($attack:ident),*) => { [$((stringify!($attack), $attack as fn(&Scene) -> Result<()>)),*] };
    }
    let scene = Scene::new()?;
    let mut failures = Vec::new();
    for (name, attack) in attacks![
        clients_get_only_allowed_statuses_and_headers,
        answers_name_no_object_of_another_node,
        reports_attract_no_requests,
        a_search_does_not_believe_a_node,
        wrong_and_huge_lists_leave_the_others_complete,
        events_are_about_own_containers,
        the_terminal_gets_no_control_characters,
        calls_affect_only_the_own_node,
        faults_describe_only_the_own_node,
        // From here on, other nodes may use a relay to n3, of which its tunnel does not learn.
        a_description_changes_no_other_node,
        a_worker_is_no_leader_and_gets_only_its_own_certificate,
        connections_are_limited,
        silence_blocks_no_command,
        wrong_answers_describe_only_the_own_node,
        a_flood_of_changes_is_limited,
        the_daemons_are_unharmed
    ] {
        eventually("an honest session", || scene.describe(&skep_proto::id::new(), scene.honest()?))?;
        // A false address makes it a node behind NAT, and the impostor does not listen in the tunnel.
        eventually("a direct connection", || {
            ensure!(!scene.shown("node ls")?.contains("Behind NAT"));
            Ok(())
        })?;
        println!("{name}");
        failures.extend(attack(&scene).err().map(|error| format!("{name}: {:.1500}", format!("{error:#}"))));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    let Scene { impostor, cluster, .. } = scene;
    drop(impostor);
    cluster.down()
}

#[test]
fn a_host_name_of_two_nodes_is_an_error() -> Result<()> {
    let cluster = Cluster::up("same-name", 3, 1)?;
    let n2 = skep_ok(&cluster, "node inspect --format {{.ID}} n2")?;
    // The machine n3 becomes a clone of n2.
    cluster.skep("n3", &["swarm", "leave"])?;
    skep_ok(&cluster, "node rm --force n3")?;
    ensure!(cluster.lab.exec("n3", "hostname")?.arg("n2").status()?.success());
    cluster.lab.restart_daemon("n3")?;
    let token = skep_ok(&cluster, "swarm join-token --quiet worker")?;
    cluster.skep("n3", &["swarm", "join", "--token", &token, &format!("{}:2377", cluster.lab.address("n1")?)])?;
    for node in ["n2", "n3"] {
        cluster.skep(node, &["volume", "create", "data"])?;
    }
    for line in [
        "volume rm n2/data",
        "volume ls --filter node=n2",
        "volume prune --all --force --filter node=n2",
        "backup create data --node n2",
        "exec n2/web true",
        "ps --filter node=n2",
        "node update --availability drain n2",
        "node ps n2",
        "status n2",
        "upgrade --plan --node n2",
        "service create -d --constraint node.hostname==n2 whoami",
    ] {
        let (succeeded, output) = skep(&cluster.lab, line)?;
        ensure!(!succeeded && output.contains("is ambiguous") && output.contains(&n2), "{line}: {output}");
    }
    // Lists have names that identify one volume.
    eventually("both volumes", || {
        let listed = skep_ok(&cluster, "volume ls --filter scope=swarm --quiet")?;
        ensure!(listed.matches("/data").count() == 2 && listed.contains(&format!("{n2}/data")), "{listed}");
        Ok(())
    })?;
    skep_ok(&cluster, &format!("volume rm {n2}/data"))?;
    let left = |node| cluster.skep(node, &["volume", "ls", "--quiet"]);
    ensure!((left("n2")?.trim(), left("n3")?.trim()) == ("", "data"));
    cluster.down()
}
