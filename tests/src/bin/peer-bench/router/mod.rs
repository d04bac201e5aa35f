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
use crate::report::publish;

const NAMES: usize = 1000;
const PROXIES: [Proxy; 5] = [Proxy::Skep(1), Proxy::Skep(NAMES), Proxy::Nginx, Proxy::Traefik, Proxy::Caddy];
const SKEP: usize = 0;
const NGINX: usize = 2;
/// The speed of a shared machine changes from minute to minute, so the proxies take short turns.
const ROUNDS: usize = 11;
const TURN_SECONDS: u32 = 2;
/// In a shorter load, the start of `wrk` determines its 99th percentile.
const PERCENTILE_SECONDS: u32 = 30;
/// The time in which the connections of a crowd arrive.
const ARRIVAL: Duration = Duration::from_secs(10);
const URL: &str = "https://localhost/";

/// The values of a turn with their decimals, in this order.
const SPEED_ROWS: [(&str, usize); 6] = [
    ("HTTP/1.1: requests per second", 0),
    ("HTTP/1.1: 99th percentile (ms)", 1),
    ("HTTP/1.1: CPU time for a request (µs)", 1),
    ("HTTP/2: requests per second", 0),
    ("HTTP/2: 99th percentile (ms)", 1),
    ("HTTP/2: CPU time for a request (µs)", 1),
];
const HTTP1_RATE: usize = 0;
const HTTP1_PERCENTILE: usize = 1;
const HTTP2_RATE: usize = 3;

/// The rows after the first are those of [`CROWDS`].
const MEMORY_ROWS: [(&str, usize); 5] = [
    ("idle", 1),
    ("5,000 mostly idle connections of HTTP/1.1", 0),
    ("5,000 mostly idle connections of HTTP/2", 0),
    ("5,000 active connections of HTTP/1.1", 0),
    ("5,000 active connections of HTTP/2", 0),
];

/// What 5,000 connections do.
#[derive(Debug, Clone, Copy)]
enum Crowd {
    /// Each sends two requests, 20 s apart.
    Idle,
    /// Each sends one request, whose response takes 20 s.
    Active,
}

/// Each with the option of `h2load` for its protocol.
const CROWDS: [(Crowd, &str); 4] =
    [(Crowd::Idle, "--h1"), (Crowd::Idle, ""), (Crowd::Active, "--h1"), (Crowd::Active, "")];

/// Measures the speed of all proxies in about 7 minutes, and writes the results into the document.
pub(crate) fn compare_speed() -> Result<()> {
    in_testbed(measure_speed)
}

/// The same for their memory, in about 10 minutes.
pub(crate) fn compare_memory() -> Result<()> {
    let mut columns = Vec::new();
    for proxy in PROXIES {
        let mut values = vec![in_testbed(|testbed| testbed.start(proxy)?.peak_memory())?];
        for (crowd, protocol) in CROWDS {
            let measured = in_testbed(|testbed| memory(testbed, proxy, crowd, protocol));
            values.push(measured.with_context(|| format!("{proxy:?} with 5,000 connections, {crowd:?} {protocol}"))?);
        }
        columns.push(values);
    }
    let text = format!(
        "the resident peak in MB, with TLS 1.3. A mostly idle connection sends a request \
         every 20 s; active connections all receive a slow response at the same time. \
         [The reference](reference/router.md#timeouts-and-limits) \
         compares the results with their budget.\n\n{}",
        table(&MEMORY_ROWS, &columns)
    );
    publish("router-memory", "The router's memory", &text, &columns)
}

/// Runs `work` in a new namespace, in which the server behind the proxies is started.
fn in_testbed<T: Send>(work: impl FnOnce(&Testbed) -> Result<T> + Send) -> Result<T> {
    Namespace::create_unnamed()?.run(|| {
        let testbed = Testbed::new()?;
        let _origin = testbed.origin()?;
        work(&testbed)
    })?
}

fn measure_speed(testbed: &Testbed) -> Result<()> {
    let round = || PROXIES.iter().map(|&proxy| turn(testbed, proxy).with_context(|| format!("{proxy:?}"))).collect();
    let rounds: Vec<Vec<_>> = (0..ROUNDS).map(|_| round()).collect::<Result<_>>()?;
    let mut columns = Vec::new();
    for (column, proxy) in PROXIES.into_iter().enumerate() {
        let median = |row| percentile(&mut rounds.iter().map(|round| round[column][row]).collect::<Vec<_>>(), 50);
        let mut values: Vec<_> = (0..SPEED_ROWS.len()).map(median).collect();
        let _started = testbed.start(proxy)?;
        [_, values[HTTP1_PERCENTILE]] = wrk(testbed, PERCENTILE_SECONDS)?;
        columns.push(values);
    }
    let share = |row: usize| {
        let mut ratios: Vec<_> = rounds.iter().map(|round| round[SKEP][row] / round[NGINX][row]).collect();
        format!("{:.2} ({:.2} to {:.2})", percentile(&mut ratios, 50), ratios[0], ratios[ROUNDS - 1])
    };
    let text = format!(
        "medians of {ROUNDS} rounds, in which the proxies take turns of {TURN_SECONDS} s, with TLS 1.3 \
         and responses of 1 kB, on a loopback link. The proxy has {} of the cores; the client and the server behind the proxy share as \
         many others. HTTP/1.1: `wrk` with 64 connections; its percentile comes from one load of {PERCENTILE_SECONDS} s. HTTP/2: `h2load` \
         with 16 connections of 8 streams. Skep is the router's process as a binary of its own \
         (`router/examples/standalone.rs`).\n\n{}\nSkep's rate divided by that of nginx in the same round: {} with HTTP/1.1, \
         and {} with HTTP/2. A new route beside 1,000 others answers {:.2} s after the node has it.\n",
        testbed.half,
        table(&SPEED_ROWS, &columns),
        share(HTTP1_RATE),
        share(HTTP2_RATE),
        new_route(testbed)?.as_secs_f64()
    );
    publish("router", "The router", &text, &rounds)
}

/// Returns the values of [`SPEED_ROWS`].
fn turn(testbed: &Testbed, proxy: Proxy) -> Result<Vec<f64>> {
    let started = testbed.start(proxy)?;
    let values = [load(&started, || wrk(testbed, TURN_SECONDS))?, load(&started, || h2load(testbed))?].concat();
    eprintln!("{proxy:?}: {values:.1?}");
    Ok(values)
}

/// `columns` has the values of each of [`PROXIES`].
fn table(rows: &[(&str, usize)], columns: &[Vec<f64>]) -> String {
    let mut text =
        "| what | Skep | Skep with 1,000 names | nginx | Traefik | Caddy |\n|---|---|---|---|---|---|\n".to_owned();
    for (index, (what, decimals)) in rows.iter().enumerate() {
        let cells: Vec<_> = columns.iter().map(|values| format!("{:.decimals$}", values[index])).collect();
        text += &format!("| {what} | {} |\n", cells.join(" | "));
    }
    text
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() * percent / 100]
}

/// Adds the proxy's CPU time to the rate and the percentile that `client` returns.
fn load(proxy: &Started, client: impl FnOnce() -> Result<[f64; 2]>) -> Result<[f64; 3]> {
    let before = proxy.cpu_time()?;
    let [rate, slow] = client()?;
    Ok([rate, slow, (proxy.cpu_time()? - before) * 1e6 / (rate * f64::from(TURN_SECONDS))])
}

fn wrk(testbed: &Testbed, seconds: u32) -> Result<[f64; 2]> {
    let output = testbed.run(&format!("wrk --latency -t{} -c64 -d{seconds} {URL}", testbed.half))?;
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
        testbed.run(&format!("h2load -t{} -c16 -m8 -D{TURN_SECONDS} --log-file times {URL}", testbed.half.min(16)))?;
    ensure!(output.contains(" 0 failed") && output.contains("protocol: h2"), "requests failed: {output}");
    let log = fs::read_to_string(testbed.file("times"))?;
    let mut microseconds: Vec<f64> = log.lines().filter_map(|line| line.split('\t').nth(2)?.parse().ok()).collect();
    ensure!(!microseconds.is_empty(), "no request was answered: {output}");
    Ok([microseconds.len() as f64 / f64::from(TURN_SECONDS), percentile(&mut microseconds, 99) / 1000.0])
}

/// The memory of a new process with 5,000 connections.
fn memory(testbed: &Testbed, proxy: Proxy, crowd: Crowd, protocol: &str) -> Result<f64> {
    let (requests, options, path, stay_seconds) = match crowd {
        Crowd::Idle => (10_000, "--rps 0.05", "", 20),
        Crowd::Active => (5000, "", "slow", 20),
    };
    let (started, start) = (testbed.start(proxy)?, Instant::now());
    let arrivals = format!("-c5000 -r5 --rate-period {}ms", ARRIVAL.as_millis() / 1000);
    let output = testbed.run(&format!("h2load {protocol} {arrivals} -n{requests} {options} {URL}{path}"))?;
    ensure!(output.contains(&format!(" {requests} 2xx")), "requests failed: {output}");
    let seconds = start.elapsed().as_secs();
    ensure!(seconds < 2 * stay_seconds, "after {seconds} s, the first connection has ended before the last one began");
    started.peak_memory().inspect(|megabytes| eprintln!("{proxy:?}, {crowd:?} {protocol}: {megabytes:.0} MB"))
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
