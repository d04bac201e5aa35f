//! Measures the throughput of a TCP stream between containers of two nodes. This binary runs at both ends, in the
//! containers' network namespaces.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_lab::Lab;

use crate::report::publish;
use crate::stage::{Contestant, Engine, on_stage};

/// The port of the receiving end.
const PORT: u16 = 9000;
/// How long one stream sends, and the number of successive streams.
const TIME: Duration = Duration::from_secs(3);
const STREAMS: usize = 5;
const CHUNK: usize = 128 << 10;

/// Measures Skep's networks, Docker's networks, and a manually created VXLAN.
pub(crate) fn compare() -> Result<()> {
    let overlay = |contestant: &mut Contestant| contestant.stream("open", &[]);
    let both = |contestant: &mut Contestant| {
        let by_hand = by_hand(&contestant.lab)?;
        Ok([by_hand, overlay(contestant)?, contestant.stream("sealed", &["--opt", "encrypted"])?])
    };
    let [by_hand, ours, encrypted] = on_stage(Engine::Skep, 2, both)?;
    let rows = [
        ("VXLAN between the nodes, made by hand", by_hand),
        ("Skep, overlay", ours),
        ("Skep, encrypted overlay", encrypted),
        ("Docker 20.10, overlay", on_stage(Engine::Docker20, 2, overlay)?),
        ("Docker 28, overlay", on_stage(Engine::Docker28, 2, overlay)?),
    ];
    let line = |(what, [least, middle, most]): &(&str, [f64; 3])| {
        format!("| {what} | {middle:.2} ({least:.2} to {most:.2}) |\n")
    };
    let table: String = rows.iter().map(line).collect();
    let introduction = format!(
        "one TCP stream between containers of two nodes on one machine, which does the work of both \
         ends. Median of {STREAMS} streams in Gbit/s, with minimum and maximum.\n\n| network | Gbit/s |\n|---|---|\n"
    );
    publish("networks", "Throughput of networks", &format!("{introduction}{table}"), &rows)
}

/// Runs one end of a stream if the arguments say so.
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
    Ok(())
}

/// Prints the throughput of each stream in Gbit/s.
fn send(to: &str) -> Result<()> {
    let chunk = vec![0; CHUNK];
    for _ in 0..STREAMS {
        let mut stream = TcpStream::connect((to, PORT))?;
        let (begun, mut sent) = (Instant::now(), 0);
        while begun.elapsed() < TIME {
            stream.write_all(&chunk)?;
            sent += chunk.len();
        }
        // Waits until the other end has read everything.
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_end(&mut Vec::new())?;
        println!("{}", sent as f64 * 8e-9 / begun.elapsed().as_secs_f64());
    }
    Ok(())
}

/// Minimum, median and maximum throughput from a process's network on n2 to one on n1.
fn measure(lab: &Lab, [receiver, sender]: [&str; 2], address: &str) -> Result<[f64; 3]> {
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
    let text = result?;
    let mut speeds = text.lines().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    ensure!(speeds.len() == STREAMS, "{speeds:?}");
    speeds.sort_by(f64::total_cmp);
    Ok([speeds[0], speeds[STREAMS / 2], speeds[STREAMS - 1]])
}

/// A VXLAN between two nodes, without bridges or containers.
fn by_hand(lab: &Lab) -> Result<[f64; 3]> {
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
    /// Measures a stream between two containers on a new overlay network.
    fn stream(&mut self, network: &str, options: &[&str]) -> Result<[f64; 3]> {
        let create = ["network", "create", "--driver", "overlay", "--attachable"];
        self.ok("n1", &[&create[..], options, &[network]].concat())?;
        let mut ends = Vec::new();
        for node in ["n1", "n2"] {
            let name = format!("{network}-{node}");
            self.ok(node, &["run", "-d", "--network", network, "--name", &name, "busybox", "sleep", "1000"])?;
            let of = |format: &str| {
                Ok::<_, anyhow::Error>(self.ok(node, &["inspect", "-f", format, &name])?.trim().to_owned())
            };
            let address = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
            ends.push((of("{{.State.Pid}}")?, of(&address)?));
        }
        let measured = measure(&self.lab, [&ends[0].0, &ends[1].0], &ends[0].1);
        for node in ["n1", "n2"] {
            self.ok(node, &["rm", "-f", &format!("{network}-{node}")])?;
        }
        eprintln!("{}: network {network}: {measured:.2?} Gbit/s", self.engine);
        measured
    }
}
