//! Tests of the lab: several labs at the same time, recovery after a crash, and complete removal.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::layout::{OUTSIDE, SWITCH};
use skep_lab::{Lab, MachineState, Plan, leftovers, machine};
use skep_net_kernel::nft;
use skep_tests::{Cluster, ClusterPermit, artifact, eventually, lab_name};

/// The network interfaces and nftables tables of the host, which a lab must not change.
#[derive(Debug)]
struct HostNetwork {
    links: BTreeSet<String>,
    tables: BTreeSet<nft::TableId>,
}

impl HostNetwork {
    fn now() -> Result<Self> {
        let links = std::fs::read_dir("/sys/class/net")?.flatten();
        let links = links.map(|link| link.file_name().to_string_lossy().into_owned()).collect();
        let tables = nft::Socket::here()?.tables()?.into_iter().map(|info| info.table).collect();
        Ok(Self { links, tables })
    }
}

/// The compared kinds of namespaces.
const KINDS: [&str; 6] = ["net", "mnt", "pid", "uts", "ipc", "cgroup"];

/// The namespaces of a process, such as `net:[4026532001]`.
fn namespaces(process: &Path) -> BTreeSet<String> {
    let links = KINDS.iter().filter_map(|kind| std::fs::read_link(process.join("ns").join(kind)).ok());
    links.map(|link| link.to_string_lossy().into_owned()).collect()
}

fn processes() -> Result<impl Iterator<Item = std::path::PathBuf>> {
    let numbered = |name: &std::ffi::OsStr| name.to_string_lossy().bytes().all(|byte| byte.is_ascii_digit());
    Ok(std::fs::read_dir("/proc")?
        .flatten()
        .filter(move |entry| numbered(&entry.file_name()))
        .map(|entry| entry.path()))
}

/// Namespaces of a lab, at a time when they all existed.
struct LabNamespaces {
    ids: BTreeSet<String>,
    /// Clock ticks since boot. The kernel reuses the number of a namespace as soon as its last process ends, so a
    /// process that started later may belong to another test.
    seen: u64,
}

impl LabNamespaces {
    /// Leaves out the namespaces of the host.
    fn now(found: &BTreeSet<String>) -> Result<Self> {
        Ok(Self { ids: found - &namespaces(Path::new("/proc/self")), seen: ticks()? })
    }
}

/// The namespaces of a lab's nodes and containers.
fn namespaces_of(lab: &Lab, name: &str) -> Result<LabNamespaces> {
    let own = namespaces(Path::new("/proc/self"));
    let mut of_lab = BTreeSet::new();
    for machine in machines(lab)? {
        let found = namespaces(&machine);
        let new = ["net:", "mnt:", "pid:"].iter().all(|kind| found.difference(&own).any(|s| s.starts_with(kind)));
        ensure!(new, "{} has no new namespaces: {found:?}", machine.display());
        of_lab.extend(found);
    }
    let machines = of_lab.len();
    for process in processes()? {
        let cgroups = std::fs::read_to_string(process.join("cgroup")).unwrap_or_default();
        if cgroups.contains(&format!("/skep-lab-{name}/")) {
            of_lab.extend(namespaces(&process));
        }
    }
    ensure!(of_lab.len() > machines, "no container has new namespaces");
    LabNamespaces::now(&of_lab)
}

/// The mounts and processes that still use these namespaces.
fn namespace_users(of_lab: &LabNamespaces) -> Result<Vec<String>> {
    let mut namespace_users = Vec::new();
    for process in processes()? {
        let pid = process.file_name().context("a name")?.to_string_lossy().parse()?;
        if machine::started(pid).is_some_and(|started| started <= of_lab.seen) {
            let held: Vec<String> = namespaces(&process).intersection(&of_lab.ids).cloned().collect();
            if !held.is_empty() {
                let command = std::fs::read_to_string(process.join("cmdline")).unwrap_or_default().replace('\0', " ");
                namespace_users.push(format!("process {pid} ({command}): {held:?}"));
            }
        }
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let held = |line: &&str| of_lab.ids.iter().any(|space| line.split(' ').any(|word| word == space));
    namespace_users.extend(mounts.lines().filter(held).map(|line| format!("mount {line}")));
    Ok(namespace_users)
}

/// The current time as clock ticks since boot, like start times in `/proc`.
fn ticks() -> Result<u64> {
    let uptime = std::fs::read_to_string("/proc/uptime")?;
    Ok(uptime.split_whitespace().next().context("no uptime")?.replace('.', "").parse()?)
}

/// Checks that a removed lab has left nothing. The kernel may need some time to remove namespaces.
fn assert_removed(name: &str, of_lab: &LabNamespaces, host: &HostNetwork) -> Result<()> {
    assert_eq!(leftovers(name), Vec::<String>::new());
    eventually("namespaces, links and tables gone", || {
        let namespace_users = namespace_users(of_lab)?;
        ensure!(namespace_users.is_empty(), "{namespace_users:#?}");
        // Only new links and tables are an error. Those that disappeared may have belonged to other tests.
        let now = HostNetwork::now()?;
        let links: Vec<_> = now.links.difference(&host.links).collect();
        let tables: Vec<_> = now.tables.difference(&host.tables).collect();
        ensure!(links.is_empty() && tables.is_empty(), "links {links:?} and tables {tables:?} are new");
        Ok(())
    })
}

#[test]
fn a_removed_lab_leaves_no_namespace_link_or_table() -> Result<()> {
    let host = HostNetwork::now()?;
    ensure!(host.links.contains("lo"), "these are not the host's links: {host:?}");
    let cluster = Cluster::up("traces", 2, 1)?;
    cluster.web(2)?;
    cluster.wait_until_reachable(2)?;
    let name = cluster.name().to_owned();
    let of_lab = namespaces_of(&cluster.lab, &name)?;
    let namespace_users = namespace_users(&of_lab)?;
    ensure!(
        namespace_users.len() >= 8,
        "four machines, two daemons and two containers use namespaces: {namespace_users:#?}"
    );
    cluster.down()?;
    assert_removed(&name, &of_lab, &host)
}

/// Runs `skep lab VERB --name NAME ARGS` with a timeout.
fn lab(name: &str, verb: &str, args: &[&str]) -> Result<Output> {
    let mut command = Command::new("timeout");
    command.arg("120").arg(artifact("skep")?).args(["lab", verb, "--name", name]).args(args);
    Ok(command.stdin(Stdio::null()).output()?)
}

/// The same as [`lab`], but fails if the command fails.
fn lab_ok(name: &str, verb: &str, args: &[&str]) -> Result<String> {
    let output = lab(name, verb, args)?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "lab {verb} {args:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    Ok(text)
}

/// Name, address, role and state of every node in the output of `lab status`. Also checks the sockets' paths.
fn status(name: &str) -> Result<Vec<String>> {
    let told: serde_json::Value = serde_json::from_str(&lab_ok(name, "status", &["--format", "json"])?)?;
    let nodes = told.as_array().context("no list of nodes")?.iter().map(|node| {
        let field = |name: &str| node[name].as_str().with_context(|| format!("no {name} in {node}"));
        let of_node = Lab::open(name)?.socket(field("name")?);
        ensure!(Path::new(field("socket")?) == of_node, "{node} has its socket at {}", of_node.display());
        Ok([field("name")?, field("address")?, field("role")?, field("state")?].join(" "))
    });
    nodes.collect()
}

/// Whether a node receives an answer to a ping.
fn reaches(name: &str, from: &str, to: &str) -> Result<bool> {
    let address = Lab::open(name)?.address(to)?;
    let ping = lab(name, "exec", &[from, "--", "busybox", "ping", "-c", "1", "-W", "1", &address])?;
    let said = String::from_utf8_lossy(&ping.stdout).into_owned();
    ensure!(said.contains("packets transmitted"), "no ping: {said}{}", String::from_utf8_lossy(&ping.stderr));
    Ok(ping.status.success())
}

/// The number of ICMP echo requests that a node has received.
fn pings(name: &str, machine: &str) -> Result<u64> {
    let counters = lab_ok(name, "exec", &[machine, "--", "cat", "/proc/net/snmp"])?;
    let mut lines = counters.lines().filter(|line| line.starts_with("Icmp:")).map(str::split_whitespace);
    let (names, values) = (lines.next().context("no names")?, lines.next().context("no values")?);
    let found = names.zip(values).find(|(name, _)| *name == "InEchos").context("no counter")?;
    Ok(found.1.parse()?)
}

/// Waits until the nodes of each pair can reach each other, or can't, as specified.
fn assert_connectivity(name: &str, pairs: &[(&str, &str, bool)]) -> Result<()> {
    for (one, other, wanted) in pairs {
        for (from, to) in [(one, other), (other, one)] {
            eventually(&format!("{from} reaches {to}: {wanted}"), || {
                ensure!(reaches(name, from, to)? == *wanted, "the state is different");
                Ok(())
            })?;
        }
    }
    Ok(())
}

#[test]
fn lab_commands_create_use_and_remove_a_lab() -> Result<()> {
    let _permit = ClusterPermit::wait();
    let host = HostNetwork::now()?;
    let name = lab_name("words");
    let _cleanup = RemoveLab(name.clone());
    let absent = lab(&name, "status", &[])?;
    assert!(!absent.status.success());
    let said = String::from_utf8_lossy(&absent.stderr).into_owned();
    assert!(said.contains(&format!("there is no lab {name:?}")) && said.contains("skep lab up"), "{said}");

    let shown = lab_ok(&name, "up", &["--nodes", "3", "--managers", "2", "--disk", "256m"])?;
    let whole = ["n1 192.168.77.1 manager up", "n2 192.168.77.2 manager up", "n3 192.168.77.3 worker up"];
    assert_eq!(status(&name)?, whole);
    for words in whole {
        let listed = |line: &str| words.split(' ').all(|word| line.split_whitespace().any(|shown| shown == word));
        assert!(shown.lines().any(listed), "{words} is not in {shown}");
    }

    let socket = format!("unix://{}", Lab::open(&name)?.socket("n1").display());
    let told = lab_ok(&name, "exec", &["n1", "--", "sh", "-c", "echo $SKEP_HOST $DOCKER_HOST; hostname"])?;
    assert_eq!(told, format!("{socket} {socket}\nn1\n"));
    // Within the lab, `skep` is the tested binary, and connects to the node's daemon.
    let first =
        lab_ok(&name, "exec", &["n3", "--", "skep", "info", "--format", "{{.Name}} {{.Swarm.ControlAvailable}}"])?;
    assert_eq!(first.trim(), "n3 false");
    let second = lab_ok(&name, "exec", &["n3", "--", "timeout", "30", "skep", "info", "--format", "{{.Name}}"])?;
    assert_eq!(second.trim(), "n3");
    for (script, code) in [("exit 0", 0), ("exit 7", 7), ("kill -TERM $$", 143)] {
        assert_eq!(lab(&name, "exec", &["n2", "--", "sh", "-c", script])?.status.code(), Some(code), "{script}");
    }
    assert_eq!(lab(&name, "exec", &["n2", "--", "no-such-program"])?.status.code(), Some(127));
    // `lab up` without a size keeps an existing lab.
    assert_eq!(status(&name)?, whole);
    let again = lab(&name, "up", &[])?;
    let said = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(again.status.success() && said.contains("is up already"), "{said}");
    let other = lab(&lab_name("other"), "status", &[])?;
    let said = String::from_utf8_lossy(&other.stderr).into_owned();
    assert!(!other.status.success() && said.contains("(there is ") && said.contains(&name), "{said}");
    // An error while writing to standard output is reported.
    let full = Command::new(artifact("skep")?)
        .args(["lab", "status", "--name", &name])
        .stdout(File::options().write(true).open("/dev/full")?)
        .output()?;
    let said = String::from_utf8_lossy(&full.stderr).into_owned();
    assert!(full.status.code() == Some(1) && said.contains("standard output"), "{said}");

    let nobody = lab(&name, "exec", &["n4", "--", "true"])?;
    assert!(!nobody.status.success() && String::from_utf8_lossy(&nobody.stderr).contains("no machine \"n4\""));

    // If one name is invalid, no node is killed.
    assert!(!lab(&name, "kill", &["n3", "n4"])?.status.success());
    assert!(!lab(&name, "kill", &["--daemon", "n3", "outside"])?.status.success());
    assert_eq!(status(&name)?, whole);
    let before = Lab::open(&name)?.init("n3")?;
    lab_ok(&name, "kill", &["n3", "outside"])?;
    assert!(!lab(&name, "exec", &["outside", "--", "true"])?.status.success(), "the node is off");
    assert_eq!(status(&name)?[2], "n3 192.168.77.3 - off");
    assert!(!lab(&name, "exec", &["n3", "--", "true"])?.status.success(), "the node is off");
    lab_ok(&name, "restart", &["n3", "outside"])?;
    lab_ok(&name, "exec", &["outside", "--", "true"])?;
    assert!(Lab::open(&name)?.init("n3")? != before, "the machine was not off");
    lab_ok(&name, "kill", &["--daemon", "n3"])?;
    assert_eq!(status(&name)?[2], "n3 192.168.77.3 - daemon down");
    lab_ok(&name, "restart", &["n3"])?;
    eventually("n3 to be what it was", || {
        let now = status(&name)?;
        ensure!(now == whole, "{now:?}");
        Ok(())
    })?;

    assert_connectivity(&name, &[("n1", "n2", true), ("n1", "n3", true)])?;
    let parted = lab_ok(&name, "partition", &["n1,n2", "n3"])?;
    assert!(parted.contains("n1, n2, outside  |  n3"), "{parted}");
    assert_connectivity(&name, &[("n1", "n3", false), ("n2", "n3", false), ("n1", "n2", true)])?;
    lab_ok(&name, "heal", &[])?;
    assert_connectivity(&name, &[("n1", "n3", true), ("n2", "n3", true), ("n1", "n2", true)])?;

    let parted = lab_ok(&name, "partition", &["--one-way", "n1", "n3"])?;
    assert!(parted.contains("n1  ->  n3"), "{parted}");
    // Neither node gets an answer, but the requests in the open direction arrive.
    for (from, to, heard) in [("n3", "n1", true), ("n1", "n3", false)] {
        let before = pings(&name, to)?;
        assert!(!reaches(&name, from, to)?, "{from} got an answer of {to}");
        assert_eq!(pings(&name, to)? > before, heard, "{from} to {to}");
    }
    lab_ok(&name, "heal", &[])?;
    assert_connectivity(&name, &[("n1", "n3", true)])?;

    let file = format!("/var/lib/skep-lab/{name}/n3/probe");
    let write = |what: &str| lab(&name, "exec", &["n3", "--", "sh", "-c", &format!("echo {what} > {file}")]);
    lab_ok(&name, "fill", &["n3"])?;
    // More than the daemon frees when it replaces a file.
    let large = lab(&name, "exec", &["n3", "--", "sh", "-c", &format!("head -c 1M /dev/zero > {file}")])?;
    assert!(!large.status.success(), "a write to a full disk succeeded");
    lab_ok(&name, "fill", &["--undo", "n3"])?;
    assert!(write("room")?.status.success());
    // The disk's content survives a power failure.
    lab_ok(&name, "kill", &["n3"])?;
    lab_ok(&name, "restart", &["n3"])?;
    assert_eq!(lab_ok(&name, "exec", &["n3", "--", "cat", &file])?, "room\n");

    // Simulates a crash that kills all nodes. `lab down` must still remove the lab.
    let crashed = Lab::open(&name)?;
    let of_lab = LabNamespaces::now(&machines(&crashed)?.iter().flat_map(|machine| namespaces(machine)).collect())?;
    for machine in machines(&crashed)? {
        let pid = machine.file_name().context("a pid")?;
        ensure!(Command::new("kill").arg("-KILL").arg(pid).status()?.success(), "not killed");
    }
    eventually("all machines off", || {
        let now = status(&name)?;
        ensure!(now.iter().all(|node| node.ends_with(" - off")), "{now:?}");
        Ok(())
    })?;
    assert!(!leftovers(&name).is_empty(), "nothing is left to remove");
    lab_ok(&name, "down", &[])?;
    assert_removed(&name, &of_lab, &host)?;
    // Removing a lab that doesn't exist is no error, but reported.
    let again = lab(&name, "down", &[])?;
    let said = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(again.status.success() && said.contains(&format!("there is no lab {name}")), "{said}");
    Ok(())
}

/// The first processes of all nodes of a lab, as directories in `/proc`.
fn machines(lab: &Lab) -> Result<Vec<std::path::PathBuf>> {
    let names = lab.nodes().into_iter().chain([OUTSIDE.to_owned(), SWITCH.to_owned()]);
    names.map(|name| Ok(Path::new("/proc").join(lab.init(&name)?.pid.to_string()))).collect()
}

#[test]
fn two_labs_can_run_at_the_same_time() -> Result<()> {
    let one = Cluster::up("side1", 1, 1)?;
    let two = one.another("side2", 1, 1)?;
    for cluster in [&one, &two] {
        cluster.web(1)?;
        cluster.wait_until_reachable(1)?;
    }
    one.down()?;
    two.wait_until_reachable(1)?;
    two.down()
}

#[test]
fn a_crashed_lab_is_replaced_and_removed() -> Result<()> {
    let _permit = ClusterPermit::wait();
    let name = lab_name("crash");
    let _cleanup = RemoveLab(name.clone());
    let plan = Plan::new(name.clone(), 2, 1);
    let lab = Lab::up(&plan, &artifact("skep")?, &mut |_| {})?;
    // Possible state after a crash: a dead node, and an incomplete record.
    lab.kill("n2")?;
    lab.kill("n2")?;
    lab.kill_daemon("n2")?;
    std::fs::write(format!("/run/skep-lab/{name}/lab.json"), "{")?;
    assert!(Lab::open(&name).is_err());
    let again = Lab::up(&plan, &artifact("skep")?, &mut |_| {})?;
    assert_eq!(again.status()?.iter().filter(|machine| machine.state == MachineState::Up).count(), 2);
    Lab::down(&name)?;
    Lab::down(&name)?;
    assert_eq!(leftovers(&name), Vec::<String>::new());
    Ok(())
}

/// Starts `skep lab VERB --name NAME ARGS` with a timeout, in the background.
fn start_command(name: &str, verb: &str, args: &[&str]) -> Result<Child> {
    let mut command = Command::new("timeout");
    command.arg("120").arg(artifact("skep")?).args(["lab", verb, "--name", name]).args(args);
    Ok(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
}

#[test]
fn concurrent_commands_for_a_lab_are_serialized() -> Result<()> {
    let _permit = ClusterPermit::wait();
    let name = lab_name("twice");
    let _cleanup = RemoveLab(name.clone());
    let size = ["--nodes", "2", "--managers", "1"];
    let ups =
        [start_command(&name, "up", &size)?, start_command(&name, "up", &size)?, start_command(&name, "up", &size)?];
    let mut said = String::new();
    for up in ups {
        let output = up.wait_with_output()?;
        let words = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{words}");
        said.push_str(&words);
    }
    // One command created the lab, and the others found it complete.
    assert_eq!(said.matches("is up already").count(), 2, "{said}");
    assert_eq!(lacks(&Lab::open(&name)?), Vec::<String>::new());
    let run = format!("/run/skep-lab/{name}/");
    let of_lab = machine::find(|args| matches!(args, [_, machine::INIT, _, file, "first"] if file.starts_with(&run)));
    assert_eq!(of_lab.len(), machines(&Lab::open(&name)?)?.len(), "{of_lab:?}");

    // In either order, the result is a complete lab or none.
    for child in [start_command(&name, "down", &[])?, start_command(&name, "up", &size)?] {
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    if let Ok(lab) = Lab::open(&name) {
        assert_eq!(lacks(&lab), Vec::<String>::new());
        Lab::down(&name)?;
    }
    assert_eq!(leftovers(&name), Vec::<String>::new());
    Ok(())
}

/// Descriptions of the lab's missing parts. Empty if it is complete.
fn lacks(lab: &Lab) -> Vec<String> {
    lab.lacks().iter().map(ToString::to_string).collect()
}

/// Removes a lab at the end of a test.
struct RemoveLab(String);

impl Drop for RemoveLab {
    fn drop(&mut self) {
        let _ = Lab::down(&self.0);
    }
}

/// Waits until n1 lists this number of nodes as ready.
fn ready(lab: &Lab, nodes: usize) -> Result<()> {
    eventually(&format!("{nodes} nodes ready"), || {
        let seen = lab.skep_ok("n1", &["node", "ls", "--format", "{{.Status}}"])?;
        ensure!(seen.matches("Ready").count() == nodes, "{seen}");
        Ok(())
    })
}

#[test]
fn lab_up_repairs_an_interrupted_creation_and_a_dead_switch() -> Result<()> {
    let _permit = ClusterPermit::wait();
    let name = lab_name("half");
    let _cleanup = RemoveLab(name.clone());
    let run = std::path::PathBuf::from(format!("/run/skep-lab/{name}"));
    let binary = artifact("skep")?;
    let mut up = std::process::Command::new(&binary);
    up.args(["lab", "up", "--name", &name, "--nodes", "2", "--managers", "1"]);
    let mut killed = up.stdout(std::process::Stdio::null()).spawn()?;
    // Interrupt `lab up` when the first node has a daemon, but the second node is not complete.
    eventually("a lab half made", || Ok(std::fs::metadata(run.join("n1/daemon")).map(drop)?))?;
    killed.kill()?;
    killed.wait()?;
    let half = Lab::open(&name)?;
    assert!(!lacks(&half).is_empty(), "the lab was complete before the interruption");

    let plan = Plan::new(name.clone(), 2, 1);
    let mut said = Vec::new();
    let lab = Lab::up(&plan, &binary, &mut |line| said.push(line.to_owned()))?;
    let told = said.join("; ");
    assert!(told.contains("is incomplete") && told.contains("the swarm is not complete"), "{told}");
    assert_eq!(lacks(&lab), Vec::<String>::new());
    let roles: Vec<String> =
        lab.status()?.iter().map(|machine| format!("{} {}", machine.state, machine.role)).collect();
    assert_eq!(roles, ["up manager", "up worker"]);

    // `lab up` doesn't change a complete lab. It replaces a dead switch without restarting the daemons.
    let daemons: Vec<_> = lab.nodes().iter().map(|node| lab.daemon_pid(node)).collect();
    lab.kill("switch").expect_err("the switch is no machine of the user's");
    lab.init("switch")?.kill()?;
    assert!(lab.status()?.iter().all(|machine| machine.state == MachineState::NoNetwork), "{:?}", lab.status());
    // Without its link to the switch, n1 reaches only its own manager.
    ready(&lab, 1)?;
    let mut said = Vec::new();
    let lab = Lab::up(&plan, &binary, &mut |line| said.push(line.to_owned()))?;
    assert!(said.join("; ").contains("the switch is off"), "{said:?}");
    assert_eq!(daemons, lab.nodes().iter().map(|node| lab.daemon_pid(node)).collect::<Vec<_>>());
    ready(&lab, 2)?;
    let mut said = Vec::new();
    Lab::up(&plan, &binary, &mut |line| said.push(line.to_owned()))?;
    assert!(said.join("; ").contains("up already"), "{said:?}");
    Lab::down(&name)?;
    assert_eq!(leftovers(&name), Vec::<String>::new());
    Ok(())
}
