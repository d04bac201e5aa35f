//! Commands that follow logs and events while nodes and tasks change, and concurrent creation of networks.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually};

/// A running `skep` command whose output is written to a file.
struct RunningCommand {
    child: Child,
    file: tempfile::NamedTempFile,
}

impl RunningCommand {
    fn start(cluster: &Cluster, node: &str, args: &[&str]) -> Result<Self> {
        let file = tempfile::NamedTempFile::new()?;
        let child = Command::new(artifact("skep")?)
            .args(args)
            .env("SKEP_HOST", format!("unix://{}", cluster.lab.socket(node).display()))
            .stdin(Stdio::null())
            .stdout(File::create(file.path())?)
            .spawn()?;
        Ok(Self { child, file })
    }

    fn lines(&self) -> Result<Vec<String>> {
        Ok(std::fs::read_to_string(self.file.path())?.lines().map(str::to_owned).collect())
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The names of the tasks in lines of `service logs`, such as `talk.1`.
fn tasks(lines: &[String]) -> BTreeSet<String> {
    let origins = lines.iter().filter_map(|line| line.split_once("    | ").map(|(origin, _)| origin.trim()));
    origins.filter_map(|origin| origin.splitn(3, '.').take(2).collect::<Vec<_>>().join(".").into()).collect()
}

#[test]
fn past_lines_of_several_tasks_come_in_the_order_of_their_times_and_with_context() -> Result<()> {
    let cluster = Cluster::up("ordered", 2, 1)?;
    cluster.load_shell("n1")?;
    let script = "for n in 1 2 3 4 5; do echo line-$n; usleep 200000; done; exec sleep 1d";
    let create = "service create --name count --replicas 2 --update-monitor 1s --stop-signal KILL busybox sh -c";
    cluster.skep("n1", &[create.split(' ').collect(), vec![script]].concat())?;
    let logs = |flags: &[&str]| cluster.skep("n1", &[&["service", "logs"], flags, &["count"]].concat());
    let all = eventually("all lines", || {
        let all = logs(&["--timestamps", "--since", "yesterday"])?;
        ensure!(all.lines().count() == 10, "{all}");
        Ok(all)
    })?;
    ensure!(all.lines().is_sorted(), "{all}");
    let around = logs(&["--grep", "line-3", "-C", "1"])?;
    let mut texts: Vec<_> = around.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    texts.sort_unstable();
    ensure!(texts == ["line-2", "line-2", "line-3", "line-3", "line-4", "line-4"], "{around}");
    cluster.down()
}

#[test]
fn followed_logs_include_new_tasks_and_restarted_nodes() -> Result<()> {
    let cluster = Cluster::up("followed", 3, 2)?;
    let talk = ["whoami", "client", "http://127.0.0.1:9/", "--interval", "50ms"];
    cluster.skep("n1", &[&["service", "create", "--name", "talk"], &talk[..]].concat())?;
    let logs = RunningCommand::start(&cluster, "n2", &["service", "logs", "--follow", "talk"])?;
    let heard = |wanted: &[&str]| {
        eventually(&format!("lines of {wanted:?}"), || {
            let found = tasks(&logs.lines()?);
            ensure!(wanted.iter().all(|task| found.contains(*task)), "{found:?}");
            Ok(())
        })
    };
    heard(&["talk.1"])?;
    cluster.skep("n1", &["service", "scale", "talk=3"])?;
    heard(&["talk.1", "talk.2", "talk.3"])?;
    // Restart the daemons of all nodes except the one that serves the logs.
    for node in ["n1", "n3"] {
        cluster.lab.kill_daemon(node)?;
        cluster.lab.restart(node)?;
    }
    let placed = cluster.wait_for_tasks("n2", "talk", 3)?;
    ensure!(placed.values().any(|node| node != "n2"), "{placed:?}");
    let of = |lines: &[String], task: &str| lines.iter().filter(|line| line.starts_with(task)).count();
    for task in ["talk.1.", "talk.2.", "talk.3."] {
        let before = of(&logs.lines()?, task);
        eventually(&format!("more of {task}"), || {
            let now = of(&logs.lines()?, task);
            ensure!(now > before + 10, "{now} lines, {before} before");
            Ok(())
        })?;
    }
    // No line is received twice. With timestamps, all lines differ.
    drop(logs);
    let timed = RunningCommand::start(&cluster, "n2", &["service", "logs", "--follow", "--timestamps", "talk"])?;
    eventually("lines with their times", || {
        ensure!(timed.lines()?.len() > 200, "too few");
        Ok(())
    })?;
    let lines = timed.lines()?;
    ensure!(lines.iter().collect::<BTreeSet<_>>().len() == lines.len(), "a line came twice");
    cluster.down()
}

#[test]
fn logs_outlive_tasks_and_reboots_and_say_what_is_missing() -> Result<()> {
    let cluster = Cluster::up("kept", 2, 1)?;
    cluster.load_shell("n2")?;
    let run = |line: &str, more: &[&str]| cluster.skep("n1", &[&line.split(' ').collect::<Vec<_>>(), more].concat());
    let logs = |flags: &[&str]| {
        let output = cluster.lab.skep("n1", &[&["service", "logs", "shop"], flags].concat())?;
        let (lines, notes) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        let texts = lines.lines().filter_map(|line| Some(line.split_once("    | ")?.1));
        anyhow::Ok((texts.collect::<Vec<_>>().join(","), notes))
    };
    run("swarm update --task-history-limit 1", &[])?;
    // The container's own log has room for less than 100 lines.
    let create = "service create -d --name shop --log-opt max-size=4k --log-opt max-file=1 --stop-grace-period 0s";
    let script = "seq 300 | sed s/^/$R-/; exec sleep 999";
    run(&format!("{create} --constraint node.hostname==n2 -e R=a busybox sh -c"), &[script])?;
    for (release, next) in [("a", "R=b"), ("b", "R=c"), ("c", "R=d")] {
        eventually("the last line of the release", || {
            ensure!(logs(&[])?.0.contains(&format!("{release}-300")));
            Ok(())
        })?;
        run("service update -d shop --env-add", &[next])?;
    }
    eventually("the removal of the first tasks", || {
        let (lines, _) = logs(&[])?;
        ensure!(lines.contains("d-300") && !lines.contains("a-") && !lines.contains("b-"), "{lines}");
        Ok(())
    })?;
    let (lines, notes) = logs(&["--since", "2d"])?;
    ensure!(lines.split(',').count() == 1200 && notes.starts_with("shop: the log begins at 20"), "{lines}\n{notes}");
    let (lines, notes) = logs(&["--grep", "^[ab]-1.?0$", "--tail", "2"])?;
    ensure!((&*lines, &*notes) == ("a-180,a-190,b-180,b-190", ""), "{lines}\n{notes}");
    let (lines, notes) = logs(&["--until", "1h"])?;
    ensure!(lines.is_empty() && notes.starts_with("shop: the log begins at 20"), "{lines}\n{notes}");
    ensure!(logs(&["--grep", "("])?.1.contains("unclosed group"));

    cluster.lab.kill("n2")?;
    eventually("the name of the missing node", || {
        let (lines, notes) = logs(&["--grep", "a-1$"])?;
        ensure!(lines.is_empty() && notes.contains("shop: lines on node n2 are missing"), "{lines}\n{notes}");
        Ok(())
    })?;
    cluster.lab.restart("n2")?;
    eventually("the first line after a reboot", || {
        let (lines, notes) = logs(&["--grep", "a-1$"])?;
        ensure!((&*lines, &*notes) == ("a-1", ""), "{lines}\n{notes}");
        Ok(())
    })?;
    let followed = RunningCommand::start(&cluster, "n1", &["service", "logs", "-f", "--grep", "[ae]-7$", "shop"])?;
    run("service update -d shop --env-add R=e", &[])?;
    eventually("an old line and a new one", || {
        let lines = followed.lines()?;
        ensure!(lines.len() == 2 && lines.iter().all(|line| line.starts_with("shop.")), "{lines:?}");
        Ok(())
    })?;

    // The node fails after it has left the swarm, and before it has removed the task.
    let create = "service create -d --name last --stop-grace-period 1m --constraint node.hostname==n2 busybox sh -c";
    run(create, &["echo words; exec sleep 999"])?;
    eventually("the line of the last service", || {
        ensure!(run("service logs last", &[])?.contains("words"));
        Ok(())
    })?;
    let id = run("service inspect -f {{.ID}} last", &[])?;
    cluster.skep("n2", &["swarm", "leave"])?;
    cluster.lab.kill("n2")?;
    cluster.lab.restart("n2")?;
    eventually("the kept log of a task of the former swarm", || {
        ensure!(cluster.lab.data_dir("n2").join("containers/.logs").join(id.trim()).read_dir()?.next().is_some());
        Ok(())
    })?;
    run("node rm --force n2", &[])?;
    let (_, notes) = logs(&["--grep", "a-1$"])?;
    ensure!(notes.contains("are missing: the node was removed"), "{notes}");
    cluster.down()
}

/// The resident memory of a node's daemon, in bytes.
fn memory(cluster: &Cluster, node: &str) -> Result<u64> {
    let pid = cluster.lab.daemon_pid(node).context("no daemon")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

#[test]
fn log_clients_that_do_not_read_use_little_memory() -> Result<()> {
    const CLIENTS: usize = 150;
    // For the daemon's buffers. Socket buffers of the kernel are not counted.
    const BYTES_PER_CLIENT: u64 = 512 << 10;
    let cluster = Cluster::up("readers", 2, 1)?;
    cluster.load_shell("n2")?;
    let print = "while :; do echo 0123456789012345678901234567890123456789012345678901234567890123456789; done";
    let create = ["service", "create", "--detach", "--name", "loud", "--constraint", "node.hostname==n2"];
    cluster.skep("n1", &[&create[..], &["--limit-cpu", "0.2", "busybox", "sh", "-c", print]].concat())?;
    cluster.wait_for_tasks("n1", "loud", 1)?;
    let before = memory(&cluster, "n1")? + memory(&cluster, "n2")?;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut client = UnixStream::connect(cluster.lab.socket("n1"))?;
        client.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        client.write_all(b"GET /services/loud/logs?stdout=true&follow=true HTTP/1.1\r\nHost: skep\r\n\r\n")?;
        client.read_exact(&mut [0; 12]).context("no answer")?;
        clients.push(client);
    }
    // Wait until the memory use has not grown in three measurements.
    let mut seen = vec![0];
    eventually("memory that does not grow", || {
        std::thread::sleep(Duration::from_secs(1));
        seen.push(memory(&cluster, "n1")? + memory(&cluster, "n2")?);
        let last: Vec<_> = seen.iter().rev().take(3).collect();
        ensure!(last.len() == 3 && *last[0] <= last[2] + (4 << 20), "{seen:?}");
        Ok(())
    })?;
    let most = seen.iter().max().copied().unwrap_or_default();
    println!("{CLIENTS} clients that do not read: {} MiB more than before", (most - before.min(most)) >> 20);
    assert!(most < before + CLIENTS as u64 * BYTES_PER_CLIENT, "{before} became {most}");
    // Other clients are still served.
    cluster.skep("n1", &["service", "ls"])?;
    drop(clients);
    cluster.down()
}

#[test]
fn a_promoted_manager_reports_swarm_events() -> Result<()> {
    let cluster = Cluster::up("events", 3, 3)?;
    let manager = |wanted: &str| {
        eventually(&format!("n3 a manager: {wanted}"), || {
            let said = cluster.skep("n3", &["info", "--format", "{{.Swarm.ControlAvailable}}"])?;
            ensure!(said.trim() == wanted, "{said}");
            Ok(())
        })
    };
    for (verb, is_manager) in [("demote", "false"), ("promote", "true")] {
        cluster.skep("n1", &["node", verb, "n3"])?;
        manager(is_manager)?;
    }
    let events = RunningCommand::start(&cluster, "n3", &["events", "--format", "{{.Type}} {{.Action}}"])?;
    let mut made = 0;
    eventually("an event of the swarm", || {
        made += 1;
        cluster.skep("n1", &["network", "create", "--driver", "overlay", &format!("net{made}")])?;
        let told = events.lines()?;
        ensure!(told.iter().any(|line| line == "network create"), "{told:?}");
        Ok(())
    })?;
    cluster.down()
}

/// Each request selects a free subnet in the current state, so concurrent requests select the same one first.
#[test]
fn concurrently_created_networks_get_different_subnets() -> Result<()> {
    let cluster = Cluster::up("at-once", 1, 1)?;
    let names: Vec<String> = (0..8).map(|number| format!("net{number}")).collect();
    let children: Vec<RunningCommand> = names
        .iter()
        .map(|name| RunningCommand::start(&cluster, "n1", &["network", "create", "--driver", "overlay", name]))
        .collect::<Result<_>>()?;
    for mut followed in children {
        ensure!(followed.child.wait()?.success(), "a network was refused");
    }
    let format = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";
    let inspect =
        [&["network", "inspect", "--format", format][..], &names.iter().map(String::as_str).collect::<Vec<_>>()];
    let subnets = cluster.skep("n1", &inspect.concat())?;
    ensure!(subnets.lines().collect::<BTreeSet<_>>().len() == names.len(), "{subnets}");
    let refused = cluster.skep("n1", &["network", "create", "--driver", "overlay", "net0"]).expect_err("a name in use");
    ensure!(refused.to_string().contains("net0"), "{refused}");
    cluster.down()
}

/// `swarm init` was interrupted before it was acknowledged, so the node is in no swarm.
#[test]
fn an_interrupted_swarm_init_leaves_no_swarm() -> Result<()> {
    let cluster = Cluster::staged("founding", 1, 1, skep_lab::Stage::Daemons)?;
    let address = cluster.lab.address("n1")?;
    let state = || cluster.skep("n1", &["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    cluster.skep("n1", &["swarm", "init", "--advertise-addr", &address])?;
    cluster.lab.kill_daemon("n1")?;
    let file = PathBuf::from(format!("/var/lib/skep-lab/{}/n1/swarm.json", cluster.name()));
    let stored = std::fs::read(&file)?;
    // The first line contains the checksum of the record. Records of earlier versions have no checksum.
    let content = stored.splitn(2, |byte| *byte == b'\n').last().context("swarm.json is empty")?;
    let mut note: serde_json::Value = serde_json::from_slice(content)?;
    ensure!(note.get("founding").is_none(), "the creation is not complete: {note}");
    cluster.lab.restart("n1")?;
    eventually("the swarm again", || {
        ensure!(state()?.trim() == "active", "{}", state()?);
        Ok(())
    })?;
    cluster.lab.kill_daemon("n1")?;
    // The state between the first write and the acknowledgement.
    note["founding"] = true.into();
    std::fs::write(&file, serde_json::to_vec(&note)?)?;
    cluster.lab.restart("n1")?;
    eventually("no swarm", || {
        ensure!(state()?.trim() == "inactive", "{}", state()?);
        Ok(())
    })?;
    cluster.skep("n1", &["swarm", "init", "--advertise-addr", &address])?;
    cluster.assert_node_count("n1", 1)?;
    cluster.down()
}
