//! `skep status` names what is wrong, and `skep service failures` explains a crash afterwards.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_tests::{Cluster, eventually};

/// Runs `skep` on n1. A text between single quotes is one argument.
fn run(cluster: &Cluster, line: &str) -> Result<String> {
    let words = line.split('\'').enumerate().flat_map(|(at, part)| match at % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    cluster.skep("n1", &words.collect::<Vec<_>>())
}

/// Waits until the status has these conditions, each as `OBJECT KIND`, followed by ` < CAUSE` if it has one. Without
/// any, waits until it has none.
fn wait_for(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    eventually(&format!("the conditions {expected:?}"), || {
        let output = cluster.lab.skep("n1", &["status", "--format", "json"])?;
        let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let conditions = report["Conditions"].as_array().context("no conditions")?;
        let name = |found: &Value| {
            let words = [&found["Object"]["Name"], &found["Kind"]].map(|word| word.as_str().unwrap_or_default());
            words.join(" ").trim().to_owned()
        };
        let with_cause = |found: &Value| match found["Cause"].as_u64() {
            Some(cause) => format!("{} < {}", name(found), name(&conditions[cause as usize])),
            None => name(found),
        };
        let found: Vec<String> = conditions.iter().map(with_cause).collect();
        ensure!(expected.iter().all(|line| found.iter().any(|other| other == line)), "{report}");
        ensure!(found.is_empty() == expected.is_empty() && output.status.success() == expected.is_empty(), "{report}");
        Ok(())
    })
}

#[test]
fn status_names_causes_also_without_a_quorum_and_failures_outlive_their_service() -> Result<()> {
    let cluster = Cluster::with_disks("conditions", 4, 3, 512 << 20)?;
    cluster.load_shell("n1")?;
    let create = "service create --detach --stop-grace-period 1ms --constraint node.hostname==n4";
    run(&cluster, &format!("{create} --name db --mount type=volume,source=data,target=/data busybox sleep 1000"))?;
    cluster.wait_for_tasks("n1", "db", 1)?;
    wait_for(&cluster, &[])?;

    let crash = r#"sh -c 'seq 100; printf "no \033[2Jconfiguration\n" >&2; sleep 1; exit 3'"#;
    run(&cluster, &format!("{create} --name crash --restart-delay 1ms busybox {crash}"))?;
    let job = "--mode replicated-job --restart-condition none --limit-memory 16m";
    run(&cluster, &format!("{create} --name greedy {job} busybox tail /dev/zero"))?;
    wait_for(&cluster, &["crash crash-loop", "greedy job-failed"])?;
    let about = cluster.lab.skep("n2", &["status", "crash"])?;
    let text = String::from_utf8_lossy(&about.stdout);
    ensure!(!about.status.success() && text.contains("  | 100\n") && !text.contains("greedy"), "{text}");
    ensure!(run(&cluster, "status db")? == "service db is healthy\n");
    let task = run(&cluster, "service ps --quiet db")?;
    ensure!(run(&cluster, &format!("status {task}")).is_ok());
    ensure!(run(&cluster, &format!("status {task:.3}")).is_err(), "a name was taken for the start of an id");

    run(&cluster, "service rm crash greedy")?;
    wait_for(&cluster, &[])?;
    cluster.skep("n4", &["system", "prune", "--force"])?;
    cluster.lab.restart_daemon("n1")?;
    let failures = eventually("the failures after a restart", || run(&cluster, "service failures crash"))?;
    for part in ["task crash.1 (busybox:latest) on n4: non-zero exit (3)\n", "  | 100\n", "  | no configuration\n"] {
        ensure!(failures.contains(part) && !failures.contains("  | 1\n"), "{part}: {failures}");
    }
    let killed = run(&cluster, "service failures --format '{{.Node}} {{.ExitCode}} {{.OutOfMemory}}' greedy")?;
    ensure!(killed == "n4 137 true\n", "{killed}");

    let container = cluster.skep("n4", &["ps", "--quiet"])?;
    cluster.skep("n4", &["pause", container.trim()])?;
    wait_for(&cluster, &["db at-risk"])?;
    cluster.skep("n4", &["unpause", container.trim()])?;
    cluster.lab.fill_disk("n4")?;
    wait_for(&cluster, &["n4 disk-full", "db at-risk < n4 disk-full", "data at-risk < n4 disk-full"])?;
    ensure!(run(&cluster, "status db.1").is_err(), "the task can't write its data");
    cluster.lab.free_disk("n4")?;
    wait_for(&cluster, &[])?;

    cluster.lab.kill("n3")?;
    wait_for(&cluster, &["n3 down", "fragile-quorum < n3 down"])?;
    cluster.lab.kill("n2")?;
    wait_for(&cluster, &["no-quorum"])?;
    let about = cluster.lab.skep("n1", &["status", "db"])?;
    let text = String::from_utf8_lossy(&about.stdout);
    ensure!(!about.status.success() && text.contains("service db is unknown") && text.contains("n2, n3"), "{text}");
    cluster.down()
}
