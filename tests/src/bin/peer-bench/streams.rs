//! Measures the output of `exec`, and the logs of a container. Docker's client reads them from both engines.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use skep_tests::cost::Cost;

use crate::WAIT_TIMEOUT;
use crate::report::{Summary, publish};
use crate::stage::{Contestant, command, costs_in_turns};

/// The number of rounds for each engine.
const ROUNDS: usize = 3;
const ROWS: [&str; 3] =
    ["1 GB out of `docker exec` (s)", "1 GB into `docker exec` (s)", "2 million lines of `docker logs` (s)"];
/// The input of `exec`, through two processes that only copy.
const PIPES: &str = "head -c 1000000000 /dev/zero | cat | cat | dd of=/dev/null bs=1M";

/// Measures both engines in turns, and writes the results into the document.
pub(crate) fn compare() -> Result<()> {
    let comparison = costs_in_turns(ROUNDS, &ROWS, Contestant::streams)?;
    let copy = |_| Ok(Cost::of(|| command(&["sh", "-c", PIPES]))?.0.elapsed);
    let limits = (0..ROUNDS).map(copy).collect::<Result<Vec<_>>>()?;
    let text = format!(
        "with `wc` at the other end. Medians of {ROUNDS} rounds in turns, with minimum and maximum.\n\n{comparison}\n\
         With `cat` in the places of client and daemon, 1 GB takes {} s.\n",
        Summary::of(&limits)
    );
    publish("streams", "Streams", &text, &(comparison, limits))
}

impl Contestant {
    fn streams(&self) -> Result<Vec<Cost>> {
        self.pipeline("docker run -d --name idle --network none busybox sleep 600 | wc -l", 1)?;
        self.pipeline(
            "docker run -d --name lines --network none --log-opt max-size=1g busybox seq 2000000 | wc -l",
            1,
        )?;
        self.pipeline("docker wait lines", 0)?;
        Ok(vec![
            self.pipeline("docker exec idle dd if=/dev/zero bs=1000000 count=1000 | wc -c", 1_000_000_000)?,
            self.pipeline(
                "head -c 1000000000 /dev/zero | docker exec -i idle sh -c 'dd of=/dev/null bs=1M && echo 1'",
                1,
            )?,
            self.pipeline("docker logs lines | wc -l", 2_000_000)?,
        ])
    }

    /// The cost of a shell command that has to print `expected`.
    fn pipeline(&self, line: &str, expected: u64) -> Result<Cost> {
        let mut shell = Command::new("timeout");
        shell.args([&WAIT_TIMEOUT.as_secs().to_string(), "sh", "-c", line]).stdin(Stdio::null());
        shell.env("PATH", "/usr/bin:/bin").env("DOCKER_HOST", format!("unix://{}", self.socket("n1").display()));
        let (cost, output) = Cost::of(|| Ok(shell.output()?))?;
        ensure!(String::from_utf8_lossy(&output.stdout).trim().parse() == Ok(expected), "{line}: {output:?}");
        Ok(cost)
    }
}
