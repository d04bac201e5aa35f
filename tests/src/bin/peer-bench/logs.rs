//! Measures a search in the kept logs of a service, beside `zstdcat | grep` on the same files.

use std::process::Command;

use anyhow::{Result, ensure};
use skep_tests::cost::Cost;
use skep_tests::retry;

use crate::report::{Comparison, publish};
use crate::stage::{Contestant, Engine, on_stage};
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

const ROUNDS: usize = 5;
/// Patterns, each with the number of lines that it finds.
const PATTERNS: [(&str, usize); 3] =
    [("order-77777 ", 60), ("POST /cart/order-7777[0-9] ", 600), ("[a-z]+-77777 ", 60)];
/// 100,000 lines of an access log, 60 times. As records they have 1 GB.
const WRITER: &str = r#"seq 0 99999 | awk '{ printf "10.0.%d.%d \"POST /cart/order-%d HTTP/1.1\" 200 %d \"Mozilla/5.0 (X11; Linux)\" %x%x\n",
    rand() * 256, rand() * 256, $1, rand() * 9999, rand() * 1e9, rand() * 1e9 }' > /lines
    for round in $(seq 60); do cat /lines; done"#;

/// Measures both in turns, and writes the results into the document.
pub(crate) fn compare() -> Result<()> {
    let (comparison, bytes) = on_stage(Engine::Skep, 1, |node| node.search_logs())?;
    let text = format!(
        "{} MB of compressed records of a task that was removed. Medians of {ROUNDS} rounds in turns, with minimum and \
         maximum.\n\n{comparison}",
        bytes / 1_000_000
    );
    publish("logs", "A search in logs", &text, &comparison)
}

impl Contestant {
    /// Also returns the size of the records.
    fn search_logs(&self) -> Result<(Comparison, usize)> {
        // The disk of the lab is small.
        let settings = std::fs::read_to_string(self.lab.settings("n1")).unwrap_or_default();
        std::fs::write(self.lab.settings("n1"), settings + "\nkeep-logs-percent = 25\n")?;
        self.lab.restart("n1")?;
        let run = |line: &str, more: &[&str]| self.ok("n1", &[&line.split(' ').collect::<Vec<_>>(), more].concat());
        retry(WAIT_TIMEOUT, POLL_INTERVAL, "the manager", || run("swarm update --task-history-limit 1", &[]))?;
        run("service create -d --name shop --restart-condition none --log-opt max-file=200 busybox sh -c", &[WRITER])?;
        retry(WAIT_TIMEOUT, 50 * POLL_INTERVAL, "the end of the task", || {
            ensure!(run("service ps shop", &[])?.contains("Complete"));
            Ok(())
        })?;
        run("service update -d --args true shop", &[])?;
        let files = format!("$(find {} -name '*.log.zst')", self.lab.data_dir("n1").display());
        let plain = format!("find {} -name '*.log' -size +1k -path '*/00*' | wc -l", self.lab.data_dir("n1").display());
        retry(WAIT_TIMEOUT, 50 * POLL_INTERVAL, "compressed files", || {
            ensure!(shell(&plain)? == 0);
            Ok(())
        })?;
        let rows = PATTERNS.map(|(pattern, _)| format!("`{pattern}` (s)"));
        let rows = rows.each_ref().map(String::as_str);
        let comparison = Comparison::measure(ROUNDS, &rows, &["Skep", "zstdcat and grep"], |contestant| {
            let search = |(pattern, expected): &(&str, usize)| {
                let (cost, lines) = Cost::of(|| match *contestant {
                    "Skep" => Ok(run("service logs shop --grep", &[pattern])?.lines().count()),
                    _ => shell(&format!("zstdcat {files} | grep -E '{pattern}' | wc -l")),
                })?;
                ensure!(lines == *expected, "{pattern}: {lines} lines");
                Ok(cost.elapsed)
            };
            PATTERNS.iter().map(search).collect()
        })?;
        Ok((comparison, shell(&format!("zstdcat {files} | wc -c"))?))
    }
}

/// The number that a shell command prints.
fn shell(line: &str) -> Result<usize> {
    let output = Command::new("timeout").args([&WAIT_TIMEOUT.as_secs().to_string(), "sh", "-c", line]).output()?;
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}
