//! Compares the router with nginx, Traefik and Caddy, on the loopback link of a new network namespace.
//!
//! The router runs as the example `standalone` of its crate, so that no proxy has a cluster's network behind it.

mod proxies;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_net_kernel::ns::Namespace;
use skep_tests::retry;

use self::proxies::{Proxy, Started, Testbed};
use crate::replace_section;

const NAMES: usize = 1000;
const PROXIES: [Proxy; 5] = [Proxy::Skep(1), Proxy::Skep(NAMES), Proxy::Nginx, Proxy::Traefik, Proxy::Caddy];
const ROUNDS: usize = 3;
/// The seconds of one load. In a short one, the start of `wrk` determines its 99th percentile.
const SECONDS: u32 = 30;
const URL: &str = "https://localhost/";

/// The measured values with their decimals, in this order.
const ROWS: [(&str, usize); 9] = [
    ("memory when idle (MB)", 1),
    ("HTTP/1.1: requests per second", 0),
    ("HTTP/1.1: 99th percentile (ms)", 1),
    ("HTTP/1.1: processor time for a request (µs)", 1),
    ("HTTP/2: requests per second", 0),
    ("HTTP/2: 99th percentile (ms)", 1),
    ("HTTP/2: processor time for a request (µs)", 1),
    ("memory with 5,000 connections of HTTP/1.1 (MB)", 0),
    ("memory with 5,000 connections of HTTP/2 (MB)", 0),
];

/// Measures all proxies, and writes the results into the document.
pub(crate) fn compare() -> Result<()> {
    replace_section("## The router\n", &Namespace::create_unnamed()?.run(measure)??)
}

fn measure() -> Result<String> {
    let testbed = Testbed::new()?;
    let _origin = testbed.origin()?;
    let mut results = PROXIES.map(|_| ROWS.map(|_| Vec::new()));
    for _ in 0..ROUNDS {
        for (proxy, rows) in PROXIES.into_iter().zip(&mut results) {
            let started = testbed.start(proxy)?;
            let mut values = vec![started.peak_memory()?];
            values.extend(load(&started, || wrk(&testbed))?);
            values.extend(load(&started, || h2load(&testbed))?);
            eprintln!("{values:.1?}");
            rows.iter_mut().zip(values).for_each(|(row, value)| row.push(value));
        }
    }
    for (proxy, [.., http1, http2]) in PROXIES.into_iter().zip(&mut results) {
        http1.push(crowd(&testbed, proxy, "--h1")?);
        http2.push(crowd(&testbed, proxy, "")?);
    }
    let mut text = format!(
        "Made by `make bench PART=router`: medians of {ROUNDS} rounds of {SECONDS} s in turns, with TLS 1.3 and responses of 1 kB, on a \
         loopback link. The proxy has {} of the cores; the client and the server behind the proxy share as many others. HTTP/1.1: `wrk` with 64 \
         connections. HTTP/2: `h2load` with 16 connections of 8 streams. Memory is the resident peak; each of the 5,000 connections sends a \
         request every 20 s. Skep is the router's process as a program of its own (`netdrv/router/examples/standalone.rs`).\n\n\
         | what | Skep | Skep with 1,000 names | nginx | Traefik | Caddy |\n|---|---|---|---|---|---|\n",
        testbed.half
    );
    for (index, (what, decimals)) in ROWS.into_iter().enumerate() {
        let cells = results.each_mut().map(|rows| format!("{:.decimals$}", percentile(&mut rows[index], 50)));
        text += &format!("| {what} | {} |\n", cells.join(" | "));
    }
    let seconds = new_route(&testbed)?.as_secs_f64();
    Ok(format!("{text}\nA new route beside 1,000 others answers {seconds:.2} s after the node has it.\n"))
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() * percent / 100]
}

/// Adds the proxy's processor time to the rate and the percentile that `client` returns.
fn load(proxy: &Started, client: impl FnOnce() -> Result<[f64; 2]>) -> Result<[f64; 3]> {
    let before = proxy.processor_time()?;
    let [rate, slow] = client()?;
    Ok([rate, slow, (proxy.processor_time()? - before) * 1e6 / (rate * f64::from(SECONDS))])
}

fn wrk(testbed: &Testbed) -> Result<[f64; 2]> {
    let output = testbed.run(&format!("wrk --latency -t{} -c64 -d{SECONDS} {URL}", testbed.half))?;
    ensure!(!output.contains("Non-2xx") && !output.contains("Socket errors"), "requests failed: {output}");
    let after = |label| output.lines().find_map(|line| line.trim().strip_prefix(label)).map(str::trim).context(label);
    let slow = after("99%")?;
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    let slow = units.iter().find_map(|(unit, factor)| Some(slow.strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    Ok([after("Requests/sec:")?.parse()?, slow.context("wrk prints an unknown unit")?])
}

fn h2load(testbed: &Testbed) -> Result<[f64; 2]> {
    fs::write(testbed.file("times"), "")?;
    let output =
        testbed.run(&format!("h2load -t{} -c16 -m8 -D{SECONDS} --log-file times {URL}", testbed.half.min(16)))?;
    ensure!(output.contains(" 0 failed") && output.contains("protocol: h2"), "requests failed: {output}");
    let log = fs::read_to_string(testbed.file("times"))?;
    let mut microseconds: Vec<f64> = log.lines().filter_map(|line| line.split('\t').nth(2)?.parse().ok()).collect();
    ensure!(!microseconds.is_empty(), "no request was answered: {output}");
    Ok([microseconds.len() as f64 / f64::from(SECONDS), percentile(&mut microseconds, 99) / 1000.0])
}

/// The memory of a new process with 5,000 connections. They arrive within 10 s, and each stays for two requests.
fn crowd(testbed: &Testbed, proxy: Proxy, protocol: &str) -> Result<f64> {
    let (started, start) = (testbed.start(proxy)?, Instant::now());
    let output = testbed.run(&format!("h2load {protocol} -c5000 -n10000 --rps 0.05 -r5 --rate-period 10ms {URL}"))?;
    ensure!(output.contains("10000 2xx"), "requests failed: {output}");
    ensure!(start.elapsed().as_secs() < 40, "the first connection has ended before the last one began");
    started.peak_memory()
}

fn new_route(testbed: &Testbed) -> Result<Duration> {
    let (mut router, config) = (testbed.start(Proxy::Skep(NAMES))?, testbed.router_config(NAMES + 1)?);
    let start = Instant::now();
    router.configure(&config)?;
    retry(Duration::from_secs(60), Duration::from_millis(5), "the new route", || {
        testbed.get(&format!("name{NAMES}.test"))
    })?;
    Ok(start.elapsed())
}
