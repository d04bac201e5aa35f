//! Asks the managers through the Engine API, and reads what their processes use.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_lab::Lab;

const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy)]
pub(crate) struct Managers<'a>(pub(crate) &'a Lab);

/// What the daemon of a manager has used.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProcessUsage {
    pub(crate) cpu_seconds: f64,
    /// The resident peak since [`Managers::reset_peaks`].
    pub(crate) peak_megabytes: f64,
}

impl Managers<'_> {
    fn connect(self) -> Result<UnixStream> {
        // The last one is rarely the leader.
        let nodes = &self.0.nodes()[..crate::MANAGERS];
        nodes
            .iter()
            .rev()
            .find_map(|node| UnixStream::connect(self.0.socket(node)).ok())
            .context("no manager is reachable")
    }

    pub(crate) fn call(self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let (status, answer) = skep_tests::request(self.connect()?, method, path, body, REQUEST_TIMEOUT)?;
        ensure!((200..300).contains(&status), "{method} {path}: {status} {answer}");
        Ok(answer)
    }

    pub(crate) fn list(self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.call("GET", path, None)?)?)
    }

    /// Reads an answer without parsing it, and returns its size in bytes. Fails unless its status is 200.
    pub(crate) fn download(self, path: &str) -> Result<u64> {
        let mut stream = self.connect()?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: skep\r\n\r\n")?;
        let mut status = [0; "HTTP/1.0 200".len()];
        stream.read_exact(&mut status)?;
        ensure!(status.ends_with(b" 200"), "GET {path}: {}", String::from_utf8_lossy(&status));
        // The standard buffer has 8 kB, and the client shares the CPUs with the manager.
        Ok(std::io::copy(&mut std::io::BufReader::with_capacity(256 << 10, stream), &mut std::io::sink())?)
    }

    /// The number of tasks that the managers know to be running.
    pub(crate) fn running_tasks(self) -> Result<u64> {
        let services = self.list("/services?status=1&brief=1")?;
        Ok(services.iter().filter_map(|service| service["ServiceStatus"]["RunningTasks"].as_u64()).sum())
    }

    /// The manager whose log has the last election.
    pub(crate) fn leader(self) -> Result<String> {
        let last = |node: &String| self.log_lines(node, "leadership begins").pop();
        self.0.nodes().into_iter().max_by_key(last).context("no managers")
    }

    pub(crate) fn elections(self) -> usize {
        self.0.nodes().iter().map(|node| self.log_lines(node, "leadership begins").len()).sum()
    }

    /// What the managers have logged about consensus and their own delays, by time.
    pub(crate) fn election_log(self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in self.0.nodes() {
            let own = ["raft::", "was suspended"].into_iter().flat_map(|text| self.log_lines(&node, text));
            lines.extend(own.map(|line| format!("{line} ({node})")));
        }
        lines.sort();
        lines
    }

    /// How often a leader has declared a node down.
    pub(crate) fn nodes_down(self) -> usize {
        self.0.nodes().iter().map(|node| self.log_lines(node, "NODE_STATE_DOWN").len()).sum()
    }

    /// Lines begin with their time.
    fn log_lines(self, node: &str, text: &str) -> Vec<String> {
        let log = fs::read_to_string(self.0.log(node)).unwrap_or_default();
        log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
    }

    pub(crate) fn reset_peaks(self) {
        for pid in self.0.nodes().iter().filter_map(|node| self.0.daemon_pid(node)) {
            // A daemon may have ended.
            let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
        }
    }

    /// The daemons that run, by node.
    pub(crate) fn usage(self) -> BTreeMap<String, ProcessUsage> {
        let of = |node: &str| {
            let read = |name| fs::read_to_string(format!("/proc/{}/{name}", self.0.daemon_pid(node)?)).ok();
            let ticks: f64 =
                read("stat")?.split(' ').skip(13).take(2).filter_map(|field| field.parse::<f64>().ok()).sum();
            let status = read("status")?;
            let kilobytes: f64 = status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()?;
            Some(ProcessUsage { cpu_seconds: ticks / 100.0, peak_megabytes: kilobytes * 1024.0 / 1e6 })
        };
        self.0.nodes().into_iter().filter_map(|node| Some((node.clone(), of(&node)?))).collect()
    }
}
