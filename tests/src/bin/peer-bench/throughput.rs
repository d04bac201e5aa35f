//! Measures the throughput of a TCP stream and the time of a small request between containers of two nodes. This binary
//! runs at both ends, in the containers' network namespaces.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use skep_lab::Lab;

use crate::report::{Summary, publish};
use crate::stage::{Contestant, Engine, on_stage};

/// The port of the receiving end.
const PORT: u16 = 9000;
/// How long one stream sends, and the number of successive streams.
const TIME: Duration = Duration::from_secs(3);
const STREAMS: usize = 5;
const CHUNK: usize = 128 << 10;
/// The number of successive requests, and the size of each request and response.
const REQUESTS: usize = 2000;
const REQUEST_BYTES: usize = 100;
/// The name of the overlay network.
const NETWORK: &str = "measured";

/// What was measured on one network.
#[derive(Debug, Serialize, Deserialize)]
struct Results {
    /// The throughput of each stream, in Gbit/s.
    streams: Vec<f64>,
    /// The median time of a request on an open connection, in milliseconds.
    request: f64,
    /// The same with a new connection for each request.
    connect_and_request: f64,
}

/// Measures Skep's two data paths, Docker's networks, and a manually created VXLAN.
pub(crate) fn compare() -> Result<()> {
    let plain = |contestant: &mut Contestant| {
        contestant.ok("n1", &["swarm", "update", "--data-path", "plain"])?;
        Ok([by_hand(&contestant.lab)?, contestant.overlay()?])
    };
    let [by_hand, plain] = on_stage(Engine::Skep, 2, plain)?;
    let rows = [
        ("VXLAN between the nodes, made by hand", by_hand),
        ("Skep, encrypted (the default)", on_stage(Engine::Skep, 2, Contestant::overlay)?),
        ("Skep, `--data-path plain`", plain),
        ("Docker 20.10, unencrypted overlay", on_stage(Engine::Docker20, 2, Contestant::overlay)?),
        ("Docker 28, unencrypted overlay", on_stage(Engine::Docker28, 2, Contestant::overlay)?),
    ];
    let line = |(what, Results { streams, request, connect_and_request }): &(&str, Results)| {
        format!("| {what} | {} | {request:.3} | {connect_and_request:.3} |\n", Summary::of(streams))
    };
    let table: String = rows.iter().map(line).collect();
    let introduction = format!(
        "TCP between containers of two nodes on one machine, which does the work of both ends. Throughput is the \
         median of {STREAMS} single streams, with minimum and maximum. Times are the medians of {REQUESTS} requests \
         of {REQUEST_BYTES} bytes.\n\n\
         | network | one stream (Gbit/s) | request (ms) | request on a new connection (ms) |\n|---|---|---|---|\n"
    );
    publish("networks", "Throughput of networks", &format!("{introduction}{table}"), &rows)
}

/// Runs one end of the measurement if the arguments say so.
pub(crate) fn end(arguments: &[String]) -> Option<Result<()>> {
    match arguments {
        [_, end, _] if end == "receive" => Some(receive()),
        [_, end, to] if end == "send" => Some(send(to)),
        _ => None,
    }
}

fn receive() -> Result<()> {
    let listener = TcpListener::bind(("0.0.0.0", PORT))?;
    let mut buffer = vec![0; CHUNK];
    for _ in 0..STREAMS {
        let (mut stream, _) = listener.accept()?;
        while stream.read(&mut buffer)? > 0 {}
    }
    // Answers requests until the process is killed.
    for stream in listener.incoming() {
        let (mut stream, mut request) = (stream?, [0; REQUEST_BYTES]);
        while stream.read_exact(&mut request).is_ok() {
            stream.write_all(&request)?;
        }
    }
    Ok(())
}

/// Prints the [`Results`] as JSON.
fn send(to: &str) -> Result<()> {
    let connect = || TcpStream::connect((to, PORT));
    let streams = (0..STREAMS).map(|_| throughput(connect()?)).collect::<Result<_>>()?;
    let open = connect()?;
    let request = median_time(|| exchange(&open))?;
    drop(open);
    let connect_and_request = median_time(|| exchange(&connect()?))?;
    println!("{}", serde_json::to_string(&Results { streams, request, connect_and_request })?);
    Ok(())
}

/// In Gbit/s.
fn throughput(mut stream: TcpStream) -> Result<f64> {
    let chunk = vec![0; CHUNK];
    let (begun, mut sent) = (Instant::now(), 0);
    while begun.elapsed() < TIME {
        stream.write_all(&chunk)?;
        sent += chunk.len();
    }
    // Waits until the other end has read everything.
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(sent as f64 * 8e-9 / begun.elapsed().as_secs_f64())
}

/// Sends a request, and reads the response.
fn exchange(mut stream: &TcpStream) -> Result<()> {
    let mut message = [0; REQUEST_BYTES];
    stream.write_all(&message)?;
    Ok(stream.read_exact(&mut message)?)
}

/// In milliseconds.
fn median_time(request: impl Fn() -> Result<()>) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        let begun = Instant::now();
        request()?;
        times.push(begun.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(Summary::of(&times).median)
}

/// Measures from a process's network on n2 to one on n1.
fn measure(lab: &Lab, [receiver, sender]: [&str; 2], address: &str) -> Result<Results> {
    let this = std::env::current_exe()?;
    let inside = |node: &str, process: &str| -> Result<std::process::Command> {
        let mut command = lab.exec(node, "nsenter")?;
        command.args(["--target", process, "--net"]).arg(&this).stdin(Stdio::null());
        Ok(command)
    };
    let mut receiving = inside("n1", receiver)?.args(["receive", "-"]).spawn()?;
    let sent = || {
        let until = Instant::now() + Duration::from_secs(30);
        loop {
            let output = inside("n2", sender)?.args(["send", address]).output()?;
            if output.status.success() {
                return Ok(String::from_utf8(output.stdout)?);
            }
            // The other end may not be ready yet.
            if Instant::now() > until {
                bail!("{}", String::from_utf8_lossy(&output.stderr));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    };
    let result = sent();
    let _ = receiving.kill();
    receiving.wait()?;
    Ok(serde_json::from_str(&result?)?)
}

/// A VXLAN between two nodes, without bridges or containers.
fn by_hand(lab: &Lab) -> Result<Results> {
    let nodes = [("n1", "n2", "10.97.0.1/24"), ("n2", "n1", "10.97.0.2/24")];
    for (node, other, own) in nodes {
        let (local, remote) = (lab.address(node)?, lab.address(other)?);
        let add = format!("link add hand type vxlan id 99 dstport 4799 local {local} remote {remote}");
        for line in [add, format!("address add {own} dev hand"), "link set hand up".to_owned()] {
            ensure!(lab.exec(node, "ip")?.args(line.split(' ')).status()?.success(), "ip {line}");
        }
    }
    let measured = measure(lab, ["1", "1"], "10.97.0.1");
    for (node, ..) in nodes {
        lab.exec(node, "ip")?.args(["link", "delete", "hand"]).status()?;
    }
    measured
}

impl Contestant {
    /// Measures between two containers on a new overlay network.
    fn overlay(&mut self) -> Result<Results> {
        self.ok("n1", &["network", "create", "--driver", "overlay", "--attachable", NETWORK])?;
        let mut ends = Vec::new();
        for node in ["n1", "n2"] {
            let name = format!("{NETWORK}-{node}");
            self.ok(node, &["run", "-d", "--network", NETWORK, "--name", &name, "busybox", "sleep", "1000"])?;
            let of = |format: &str| {
                Ok::<_, anyhow::Error>(self.ok(node, &["inspect", "-f", format, &name])?.trim().to_owned())
            };
            let address = format!("{{{{(index .NetworkSettings.Networks \"{NETWORK}\").IPAddress}}}}");
            ends.push((of("{{.State.Pid}}")?, of(&address)?));
        }
        let measured = measure(&self.lab, [&ends[0].0, &ends[1].0], &ends[0].1);
        for node in ["n1", "n2"] {
            self.ok(node, &["rm", "-f", &format!("{NETWORK}-{node}")])?;
        }
        eprintln!("{}: {measured:.3?}", self.engine);
        measured
    }
}
