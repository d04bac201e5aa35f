//! Sends requests to the published port of every node, and waits for all tasks.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_tests::{REQUEST_TIMEOUT, request};

use crate::outage::Request;

/// The pause between two requests to a node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of a request. Includes one second for a repeated TCP handshake after a lost packet.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long all tasks may take to run after the last fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends requests to the published port of a node until `stop` is set.
pub(crate) fn requests(lab: &Lab, node: &str, port: u16, begun: Instant, stop: &AtomicBool) -> Result<Vec<Request>> {
    let address = format!("{}:{port}", lab.address(node)?).parse()?;
    let mut requests = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let sent = begun.elapsed();
        let error = lab.get(OUTSIDE, address, ANSWER_TIMEOUT).err().map(|error| error.root_cause().to_string());
        requests.push(Request { node: node.to_owned(), sent, ended: begun.elapsed(), error });
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(requests)
}

/// Waits until all tasks of all services run. Returns their number. `repair` is called while some do not.
pub(crate) fn converged(socket: &Path, repair: impl Fn()) -> Result<usize> {
    let until = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        match running(socket) {
            Err(error) if Instant::now() > until => {
                return Err(error
                    .context(format!("not all tasks run {} s after the last fault", CONVERGENCE_TIMEOUT.as_secs())));
            }
            Err(_) => {
                repair();
                std::thread::sleep(POLL_INTERVAL);
            }
            done => return done,
        }
    }
}

fn running(socket: &Path) -> Result<usize> {
    let get = |path: &str| -> Result<serde_json::Value> {
        let (status, answer) = request(UnixStream::connect(socket)?, "GET", path, None, REQUEST_TIMEOUT)?;
        ensure!(status == 200, "{path}: {status} {}", answer["message"]);
        Ok(answer)
    };
    let nodes = get("/nodes")?;
    for node in nodes.as_array().context("no list of nodes")? {
        let (name, state) = (&node["Description"]["Hostname"], &node["Status"]["State"]);
        ensure!(state == "ready", "node {name} is {state}");
    }
    let services = get("/services?status=true")?;
    let mut all = 0;
    for service in services.as_array().context("no list of services")? {
        let status = &service["ServiceStatus"];
        let count = |field: &str| status[field].as_u64().with_context(|| format!("no {field}"));
        let (running, desired) = (count("RunningTasks")?, count("DesiredTasks")?);
        if running != desired {
            bail!("{running} of {desired} tasks of {} run", service["Spec"]["Name"]);
        }
        all += usize::try_from(running)?;
    }
    Ok(all)
}
