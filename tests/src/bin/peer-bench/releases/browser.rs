//! Loads a site with Chromium during its releases. `tests/releases/browser.mjs` drives the browser.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::load::{Requests, WARM_UP};
use super::site::Site;
use crate::WAIT_TIMEOUT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/releases/browser.mjs");
/// The error that the script reports for a script that is gone.
const MISSING_SCRIPT: &str = "script: status 404";

/// It has either a version or an error.
#[derive(Deserialize)]
struct PageLoad {
    client: u32,
    version: Option<u32>,
    error: Option<String>,
}

/// Loads pages while `work` runs. Each page load counts as one request.
pub(super) fn during<T>(site: &Site, work: impl FnOnce() -> T) -> Result<(T, Requests)> {
    let mut command = Command::new("timeout");
    command.args([&WAIT_TIMEOUT.as_secs().to_string(), "node", SCRIPT, &site.host]);
    command.args(site.routers.iter().map(ToString::to_string));
    let mut browser = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(browser.stdout.take().context("no output")?).lines();
    lines.next().context("Chromium did not start; run: make setup-test")??;
    let (result, lines) = thread::scope(|scope| {
        let reader = scope.spawn(|| lines.collect::<Result<Vec<_>, _>>());
        thread::sleep(WARM_UP);
        let result = work();
        // That ends the script.
        drop(browser.stdin.take());
        (result, reader.join())
    });
    ensure!(browser.wait()?.success(), "browser.mjs failed");
    let lines = lines.ok().context("the reader panicked")??;
    let loads = lines.iter().map(|line| serde_json::from_str(line)).collect::<Result<Vec<PageLoad>, _>>()?;
    Ok((result, summarise(&loads)))
}

fn summarise(loads: &[PageLoad]) -> Requests {
    let mut requests = Requests::default();
    loads.iter().for_each(|load| requests.record(load.error.clone()));
    let missing = requests.failed.get(MISSING_SCRIPT).copied().unwrap_or_default();
    let (switches, returns) = count_switches(loads);
    requests.remarks = vec![
        format!("{missing} of {} page loads got 404 for a script", loads.len()),
        format!("browsers switched {switches} times to a newer version and {returns} times back"),
    ];
    requests
}

/// How often a client has got a newer version than before, and how often an older one.
fn count_switches(loads: &[PageLoad]) -> (u32, u32) {
    let (mut versions, mut switches, mut returns) = (BTreeMap::new(), 0, 0);
    for load in loads {
        let Some(version) = load.version else { continue };
        let previous = versions.insert(load.client, version).unwrap_or(version);
        switches += u32::from(version > previous);
        returns += u32::from(version < previous);
    }
    (switches, returns)
}
