//! Measures the overview of the dashboard, and what an open dashboard costs a manager. Docker Swarm has none.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::{Lab, Plan};
use skep_tests::{api, released, request, retry};

use crate::report::publish;
use crate::stage::Fresh;

/// Nodes and services.
const SIZES: [(usize, u64); 2] = [(3, 10), (100, 1000)];
const SERVICES_IN_STACK: u64 = 10;
/// As in the browser.
const REFRESH: Duration = Duration::from_secs(10);
const REFRESHES: u32 = 6;
const ASSETS: [&str; 5] = ["tokens.css", "dashboard.css", "dashboard.js", "forms.js", "idiomorph.js"];

/// Measures both sizes, and writes the results into the document.
pub(crate) fn measure() -> Result<()> {
    let _fresh = [Fresh::disk(20 << 30)?, Fresh::memory()?];
    let mut rows = String::new();
    for (nodes, services) in SIZES {
        let name = "bench-dashboard".to_owned();
        let plan = Plan::new(name, nodes, 3);
        let row = Lab::up(&plan, &released("skep")?, &mut |_| {}).and_then(|lab| row(&lab, services));
        Lab::down(&plan.name)?;
        rows += &format!("| {nodes} nodes, {services} services | {} |\n", row?);
    }
    let text = format!(
        "with all nodes on one machine and one task for each service. The overview is fetched \
         {REFRESHES} times, as a browser does it; its size includes styles and scripts. An event is a new config, and its time ends when \
         the dashboard has announced it and sent the overview again (the longest of {REFRESHES}). CPU time and memory are those of the \
         leader's daemon, with the history on. The budgets: 100 ms, 150 kB and 1 s; 0.5 % for an idle manager of three nodes; 1 % and \
         10 MB more with an open dashboard.\n\n\
         | cluster | overview: median (ms) | the first (ms) | transferred (kB) | an event (ms) | idle (% of a core) | dashboard open | closed again | more memory while open (MB) |\n\
         |---|---|---|---|---|---|---|---|---|\n{rows}"
    );
    publish("dashboard", "The dashboard", &text, &rows)
}

fn row(lab: &Lab, services: u64) -> Result<String> {
    deploy(lab, services)?;
    let daemon = lab.daemon_pid("n1").context("n1 has no daemon")?;
    // The first minute after a deployment is not idle.
    watch(daemon, || Ok(()))?;
    let (idle, idle_memory) = watch(daemon, || Ok(()))?;
    let mut tab = Tab::open(lab)?;
    let _changes = tab.follow()?;
    let mut times = Vec::new();
    let (open, open_memory) = watch(daemon, || tab.get("/").map(|(milliseconds, _)| times.push(milliseconds)))?;
    let first = times[0];
    times.sort_by(f64::total_cmp);
    let paths = ASSETS.iter().map(|name| format!("/assets/{name}")).chain(["/".to_owned()]);
    let kilobytes: f64 = paths.map(|path| Ok(tab.get(&path)?.1)).sum::<Result<_>>()?;
    let (time, memory) = (times[times.len() / 2], open_memory - idle_memory);
    let event = slowest_event(lab, &mut tab)?.as_millis();
    drop(tab);
    let (closed, _) = watch(daemon, || Ok(()))?;
    Ok(format!("{time:.0} | {first:.0} | {kilobytes:.0} | {event} | {idle:.2} | {open:.2} | {closed:.2} | {memory:.1}"))
}

fn slowest_event(lab: &Lab, tab: &mut Tab) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    for number in 0..REFRESHES {
        // A new stream has no message about an earlier change.
        let mut messages = tab.follow()?.lines().map_while(Result::ok);
        messages.next().context("the stream has ended")?;
        let start = Instant::now();
        create(lab, "/configs/create", &json!({"Name": format!("config{number}"), "Data": "eA=="}))?;
        messages.find(|line| line == "event: changed").context("the stream has ended")?;
        tab.get("/")?;
        slowest = slowest.max(start.elapsed());
    }
    Ok(slowest)
}

fn create(lab: &Lab, path: &str, spec: &Value) -> Result<()> {
    let connection = UnixStream::connect(lab.socket("n1"))?;
    let (status, answer) = request(connection, "POST", path, Some(spec), Duration::from_mins(1))?;
    ensure!(status == 201, "{answer}");
    Ok(())
}

fn deploy(lab: &Lab, services: u64) -> Result<()> {
    lab.skep_ok("n1", &["image", "load", "--input", &released("whoami.tar")?.to_string_lossy()])?;
    for number in 0..services {
        let stack = format!("stack{}", number / SERVICES_IN_STACK);
        let spec = json!({
            "Name": format!("{stack}_service{number}"),
            "Labels": {"com.docker.stack.namespace": stack},
            "TaskTemplate": {"ContainerSpec": {"Image": "whoami"}},
        });
        create(lab, "/services/create", &spec)?;
    }
    retry(Duration::from_mins(10), Duration::from_secs(2), "all tasks", || {
        let report = api(&lab.socket("n1"), "/conditions")?;
        ensure!(report["Totals"]["RunningTasks"] == services && report["Healthy"] == true, "{}", report["Totals"]);
        Ok(())
    })
}

/// Calls `refresh` at the pace of a browser. Returns the percent of a core that the process has used, and its memory in
/// MB at the end.
fn watch(pid: i32, mut refresh: impl FnMut() -> Result<()>) -> Result<(f64, f64)> {
    let stat = |first: usize, fields: usize| -> Result<f64> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        Ok(text.split(' ').skip(first).take(fields).map(str::parse::<f64>).sum::<Result<_, _>>()?)
    };
    let (start, ticks) = (Instant::now(), stat(13, 2)?);
    for _ in 0..REFRESHES {
        refresh()?;
        std::thread::sleep(REFRESH);
    }
    // A tick is a hundredth of a second.
    Ok(((stat(13, 2)? - ticks) / start.elapsed().as_secs_f64(), stat(23, 1)? * 4096.0 / 1e6))
}

/// `skep ui`, and a client that is logged in.
struct Tab {
    processes: Vec<Child>,
    origin: String,
    cookies: tempfile::NamedTempFile,
}

impl Tab {
    fn open(lab: &Lab) -> Result<Self> {
        let host = format!("--host=unix://{}", lab.socket("n1").display());
        let mut server =
            Command::new(released("skep")?).args([&host, "ui", "--no-open"]).stdout(Stdio::piped()).spawn()?;
        let login =
            BufReader::new(server.stdout.take().context("no output")?).lines().next().context("no address")??;
        let (origin, query) = login.split_once("/login").context("no login")?;
        let tab = Self { processes: vec![server], origin: origin.to_owned(), cookies: tempfile::NamedTempFile::new()? };
        tab.get(&format!("/login{query}"))?;
        Ok(tab)
    }

    /// Opens a stream of changes.
    fn follow(&mut self) -> Result<BufReader<ChildStdout>> {
        let mut curl = self.curl("/changes").arg("--no-buffer").stdout(Stdio::piped()).spawn()?;
        let output = curl.stdout.take();
        self.processes.push(curl);
        Ok(BufReader::new(output.context("no output")?))
    }

    fn curl(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-sSf", "--noproxy", "*", "--compressed", "-m", "600"]);
        command
            .arg("-b")
            .arg(self.cookies.path())
            .arg("-c")
            .arg(self.cookies.path())
            .arg(format!("{}{path}", self.origin));
        command
    }

    /// Returns milliseconds and kilobytes.
    fn get(&self, path: &str) -> Result<(f64, f64)> {
        let output = self.curl(path).args(["-o", "/dev/null", "-w", "%{time_total} %{size_download}"]).output()?;
        ensure!(output.status.success(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout)?;
        let (seconds, bytes) = text.split_once(' ').context("curl has printed no results")?;
        Ok((seconds.parse::<f64>()? * 1000.0, bytes.parse::<f64>()? / 1000.0))
    }
}

impl Drop for Tab {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
