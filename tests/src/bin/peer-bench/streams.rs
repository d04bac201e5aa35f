//! Measures the output of `exec`, and the logs of a container. Docker's client reads them from both engines.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use skep_tests::cost::Cost;

use crate::WAIT_TIMEOUT;
use crate::report::publish;
use crate::stage::{Contestant, costs_in_turns};

/// The number of rounds for each engine.
const ROUNDS: usize = 3;
const ROWS: [&str; 5] = [
    "1 GB out of `docker exec` (s)",
    "- out of an engine that only copies, a moment later",
    "1 GB into `docker exec` (s)",
    "- into an engine that only copies, a moment later",
    "2 million lines of `docker logs` (s)",
];
const EXEC_OUT: &str = "docker exec idle dd if=/dev/zero bs=1000000 count=1000 | wc -c";
const EXEC_IN: &str = "head -c 1000000000 /dev/zero | docker exec -i idle sh -c 'dd of=/dev/null bs=1M && echo 1'";

/// Measures both engines in turns, and writes the results into the document.
pub(crate) fn compare() -> Result<()> {
    let comparison = costs_in_turns(ROUNDS, &ROWS, Contestant::streams)?;
    let text = format!(
        "with `wc` at the other end. Medians of {ROUNDS} rounds in turns, with minimum and maximum.\n\n{comparison}"
    );
    publish("streams", "Streams", &text, &comparison)
}

impl Contestant {
    fn streams(&self) -> Result<Vec<Cost>> {
        let directory = tempfile::tempdir()?;
        let (engine, floor) = (self.socket("n1"), directory.path().join("floor.sock"));
        crate::floor::serve(&floor)?;
        pipeline(&engine, "docker run -d --name idle --network none busybox sleep 600 | wc -l", 1)?;
        pipeline(
            &engine,
            "docker run -d --name lines --network none --log-opt max-size=1g busybox seq 2000000 | wc -l",
            1,
        )?;
        pipeline(&engine, "docker wait lines", 0)?;
        Ok(vec![
            pipeline(&engine, EXEC_OUT, 1_000_000_000)?,
            pipeline(&floor, EXEC_OUT, 1_000_000_000)?,
            pipeline(&engine, EXEC_IN, 1)?,
            pipeline(&floor, EXEC_IN, 1)?,
            pipeline(&engine, "docker logs lines | wc -l", 2_000_000)?,
        ])
    }
}

/// The cost of a shell command that has to print `expected`.
fn pipeline(socket: &Path, line: &str, expected: u64) -> Result<Cost> {
    let mut shell = Command::new("timeout");
    shell.args([&WAIT_TIMEOUT.as_secs().to_string(), "sh", "-c", line]).stdin(Stdio::null());
    shell.env("PATH", "/usr/bin:/bin").env("DOCKER_HOST", format!("unix://{}", socket.display()));
    let (cost, output) = Cost::of(|| Ok(shell.output()?))?;
    ensure!(String::from_utf8_lossy(&output.stdout).trim().parse() == Ok(expected), "{line}: {output:?}");
    Ok(cost)
}
