//! A webhook gets each message once, and a service grows under load.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::mpsc;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, DEADLINE, api, eventually};

use crate::routes::{HttpClient, refused, skep};

/// The part of each address that must not appear anywhere.
const SECRET: &str = "s3cr3t";

const STACK: &str = "
services:
  web:
    image: whoami
    command: [--no-such-flag]
    deploy: {restart_policy: {condition: none}}
";

/// A receiver outside of the cluster. It answers `/gone` with 404, and the first message about a condition with 500.
struct Webhook {
    url: String,
    messages: mpsc::Receiver<(u16, Value)>,
    /// Each request so far as `STATUS EVENT NAME`, with its body.
    received: Vec<(String, Value)>,
}

impl Webhook {
    fn start(cluster: &Cluster) -> Result<Self> {
        let address = format!("{}:8099", cluster.lab.address(OUTSIDE)?);
        let namespace = Namespace::open(Path::new(&format!("/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid)))?;
        let listener = namespace.tcp_listener(address.parse()?)?;
        listener.set_nonblocking(false)?;
        let (sender, messages) = mpsc::channel();
        thread::spawn(move || {
            let mut has_failed = false;
            let mut answered = listener.incoming().flatten().filter_map(|stream| answer(&stream, &mut has_failed).ok());
            answered.try_for_each(|message| sender.send(message))
        });
        Ok(Self { url: format!("http://{address}"), messages, received: Vec::new() })
    }

    /// Waits for a request, unless it has come already.
    fn expect(&mut self, wanted: &str) -> Result<Value> {
        loop {
            if let Some((_, body)) = self.received.iter().find(|(line, _)| line == wanted) {
                return Ok(body.clone());
            }
            let next = self.messages.recv_timeout(DEADLINE);
            let (status, body) = next.with_context(|| format!("no \"{wanted}\" after {:?}", self.received))?;
            let [event, name] =
                [&body["Event"], &body["Object"]["Name"]].map(|field| field.as_str().unwrap_or_default());
            self.received.push((format!("{status} {event} {name}").trim_end().to_owned(), body));
        }
    }
}

fn answer(mut stream: &TcpStream, has_failed: &mut bool) -> Result<(u16, Value)> {
    stream.set_read_timeout(Some(DEADLINE))?;
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
    let body: Value = serde_json::from_reader(reader.take(length.parse()?))?;
    let status = match () {
        () if head[0].contains("/gone") => 404,
        () if body["Event"] == "began" && !std::mem::replace(has_failed, true) => 500,
        () => 200,
    };
    write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{}", head[0])?;
    Ok((status, body))
}

fn tests_tell_the_truth(cluster: &Cluster, webhook: &Webhook) -> Result<()> {
    let closed = webhook.url.replace(":8099", ":8098");
    for (url, error) in [(format!("{}/gone", webhook.url), "404 Not Found"), (closed, "Connection refused")] {
        skep(cluster, "n2", &format!("notify add broken {url}/{SECRET}"))?;
        let said = format!("{:#}", skep(cluster, "n2", "notify test broken").err().context("the test has passed")?);
        ensure!(said.contains(error) && !said.contains(SECRET), "{said}");
        skep(cluster, "n2", "notify rm broken")?;
    }
    refused(cluster, "n2", "notify add ops ftp://example.test", "https://")?;
    skep(cluster, "n2", &format!("notify add ops {}/{SECRET}", webhook.url))?;
    skep(cluster, "n2", "notify test ops").map(drop)
}

fn a_service_grows(cluster: &Cluster) -> Result<()> {
    let http_client = HttpClient::new(cluster)?;
    http_client.trust(&skep(cluster, "n2", "route ca")?)?;
    let has_grown = || {
        let history = skep(cluster, "n2", "service history shop")?;
        ensure!(history.contains("scaled from 1 to 2") && history.contains("the goal is 1"), "{history}");
        Ok(())
    };
    http_client.under_load("shop.test", 0, || eventually("the service grows", has_grown))?;
    cluster.wait_for_tasks("n2", "shop", 2).map(drop)
}

#[test]
fn a_webhook_gets_each_message_once_and_a_service_grows_under_load() -> Result<()> {
    let (cluster, files) = (Cluster::up("notify", 3, 3)?, tempfile::tempdir()?);
    let mut webhook = Webhook::start(&cluster)?;
    tests_tell_the_truth(&cluster, &webhook)?;
    let create_unplaced = |name| {
        skep(&cluster, "n2", &format!("service create -d --name {name} --constraint node.hostname==none whoami"))
    };
    create_unplaced("first")?;
    let flags = "--replicas 1..2 --scale-on requests=1 -l skep.http=shop.test --update-monitor 1ms";
    skep(&cluster, "n2", &format!("service create --name shop {flags} whoami"))?;
    let file = files.path().join("compose.yml");
    fs::write(&file, STACK)?;
    refused(&cluster, "n2", &format!("stack deploy -c {} blog", file.display()), "of stack blog failed")?;
    webhook.expect("200 deployment-failed blog")?;
    a_service_grows(&cluster)?;

    let (began, failed) = (webhook.expect("200 began first")?, webhook.expect("500 began first")?);
    ensure!(began == failed && began["Kind"] == "unplaced" && began["Severity"] == "critical", "{began} {failed}");
    eventually("the deliveries are stored", || {
        let targets = api(&cluster.lab.socket("n2"), "/notifications")?;
        ensure!(targets[0]["Waiting"] == 0 && targets[0]["Error"] == "", "{targets}");
        Ok(())
    })?;
    // The demoted leader stays a worker, so the change of leader is no condition.
    let leader = cluster.leader("n2")?;
    let other = if leader == "n2" { "n3" } else { "n2" };
    create_unplaced("second")?;
    skep(&cluster, other, &format!("node demote {leader}"))?;
    eventually("another manager leads", || {
        ensure!(cluster.leader(other)? != leader);
        Ok(())
    })?;
    // By then the new leader has seen `first` for as long as `second`.
    ensure!(webhook.expect("200 began second")?["Sender"] != leader.as_str());
    skep(&cluster, other, "service update -d --constraint-rm node.hostname==none first")?;
    webhook.expect("200 ended first")?;

    // A busy machine may cause conditions of nodes.
    let is_own = |body: &Value| matches!(body["Object"]["Kind"].as_str(), Some("service" | "stack"));
    let own = webhook.received.iter().filter(|(line, body)| is_own(body) && line.starts_with("200"));
    let mut lines: Vec<&str> = own.map(|(line, _)| line.as_str()).collect();
    lines.sort_unstable();
    let expected = ["200 began first", "200 began second", "200 deployment-failed blog", "200 ended first"];
    ensure!(lines == expected, "{:#?}", webhook.received);
    for command in ["notify ls", "notify ls --format json", "audit"] {
        let shown = skep(&cluster, other, command)?;
        ensure!(shown.contains("ops") && !shown.contains(SECRET), "{shown}");
    }
    for node in cluster.lab.nodes() {
        ensure!(!fs::read_to_string(cluster.lab.log(&node))?.contains(SECRET), "the log of {node} has an address");
    }
    cluster.down()
}
