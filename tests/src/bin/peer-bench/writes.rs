//! Counts the writes that a group of three acknowledges. One HTTP client writes to the leaders of Skep and of etcd.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use skep_lab::{Lab, Plan, Stage};
use skep_net_kernel::ns::Namespace;
use skep_tests::{released, retry};

use crate::report::{Comparison, publish};
use crate::stage::Fresh;
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

const ROUNDS: usize = 3;
const CLIENTS: [usize; 3] = [1, 16, 64];
const ROWS: [&str; 3] = ["writes a second, 1 client", "16 clients", "64 clients"];
const TIME: Duration = Duration::from_secs(3);
const SKEP: &str = "Skep";
/// The value of each write, in Base64.
const VALUE: &str = "dmFsdWU=";

pub(crate) fn compare() -> Result<()> {
    let comparison = Comparison::measure(ROUNDS, &ROWS, &[SKEP, "etcd 3.4"], |name| {
        let _fresh = [Fresh::disk(4 << 30)?, Fresh::memory()?];
        let stage = if *name == SKEP { Stage::Swarm } else { Stage::Machines };
        let plan = Plan { stage, ..Plan::new("bench-writes", 3, 3) };
        let lab = Lab::up(&plan, &released("skep")?, &mut |_| {})?;
        let rates = if *name == SKEP { of_skep(&lab) } else { of_etcd(&lab) };
        Lab::down(&plan.name)?;
        rates
    })?;
    let text = format!(
        "each client has one HTTP connection to the leader of three, and waits for each answer. Skep creates a config; etcd puts a new key \
         through its JSON gateway. Both sync their logs to the same disk, and use TLS between members. Medians of {ROUNDS} rounds in \
         turns, with minimum and maximum.\n\n{comparison}"
    );
    publish("writes", "Acknowledged writes", &text, &comparison)
}

fn of_skep(lab: &Lab) -> Result<Vec<f64>> {
    let connect = || Ok(UnixStream::connect(lab.socket("n1"))?);
    rates(connect, "/configs/create", |key| json!({ "Name": key, "Data": VALUE }))
}

fn of_etcd(lab: &Lab) -> Result<Vec<f64>> {
    let program = skep_tests::client("etcd").context("etcd is missing; run: scripts/setup.sh bench")?.join("etcd");
    let url = |node: &str| Ok::<_, anyhow::Error>(format!("https://{}:2380", lab.address(node)?));
    let members = lab.nodes().iter().map(|node| Ok(format!("{node}={}", url(node)?))).collect::<Result<Vec<_>>>()?;
    for node in lab.nodes() {
        let (own, members, data) = (url(&node)?, members.join(","), lab.data_dir(&node).join("etcd"));
        let options = format!(
            "--name {node} --initial-cluster {members} --listen-peer-urls {own} --initial-advertise-peer-urls {own} --peer-auto-tls"
        );
        // It ends with the node.
        let mut etcd = lab.exec(&node, &program.to_string_lossy())?;
        etcd.args(options.split(' '))
            .arg("--data-dir")
            .arg(data)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
    }
    let connect = |node: &str| {
        let namespace = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", lab.init(node)?.pid)))?;
        Ok::<_, anyhow::Error>(namespace.tcp_connect(SocketAddr::from(([127, 0, 0, 1], 2379)), WAIT_TIMEOUT)?)
    };
    let leads = |node: &String| {
        let status =
            connect(node).and_then(|stream| post(&mut BufReader::new(stream), "/v3/maintenance/status", &json!({})));
        let status = status.and_then(|body| Ok(serde_json::from_slice::<Value>(&body)?));
        status.is_ok_and(|status| status["leader"].is_string() && status["leader"] == status["header"]["member_id"])
    };
    let find_leader = || lab.nodes().into_iter().find(leads).context("none leads");
    let leader = retry(WAIT_TIMEOUT, POLL_INTERVAL, "etcd's leader", find_leader)?;
    rates(|| connect(&leader), "/v3/kv/put", |key| json!({ "key": key, "value": VALUE }))
}

/// The values of [`ROWS`]. `body` gets a new key, which is a valid name, and valid Base64.
fn rates<S: Read + Write>(
    connect: impl Fn() -> Result<S> + Sync,
    path: &str,
    body: impl Fn(String) -> Value + Sync,
) -> Result<Vec<f64>> {
    let rate = |clients: usize| {
        let begun = Instant::now();
        let write = |client: usize| {
            let (mut stream, mut writes) = (BufReader::new(connect()?), 0_u32);
            while begun.elapsed() < TIME {
                post(&mut stream, path, &body(format!("k{clients:03}{client:04}{writes:08}")))?;
                writes += 1;
            }
            Ok::<_, anyhow::Error>(writes)
        };
        let writes = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..clients).map(|client| scope.spawn(move || write(client))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?)
                .sum::<Result<u32>>()
        })?;
        Ok(f64::from(writes) / begun.elapsed().as_secs_f64())
    };
    CLIENTS.into_iter().map(rate).collect()
}

/// Returns the body of a successful answer, which has to state its length.
fn post(stream: &mut BufReader<impl Read + Write>, path: &str, body: &Value) -> Result<Vec<u8>> {
    let body = body.to_string();
    let head = format!("POST {path} HTTP/1.1\r\nHost: bench\r\nContent-Type: application/json");
    stream.get_mut().write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let (head, answer) = read_message(stream)?;
    ensure!(head.starts_with("HTTP/1.1 20") && !answer.is_empty(), "{head}{}", String::from_utf8_lossy(&answer));
    Ok(answer)
}

/// The head and the body of an HTTP message. The body is empty unless the head states its length.
pub(crate) fn read_message(stream: &mut BufReader<impl Read>) -> Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head)? > 0, "the connection was closed");
    }
    let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body)?;
    Ok((head, body))
}
