//! Certificates that lose their rights, wrong clocks, and the first requests to a restarted manager.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, clock, eventually};

fn skep(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    cluster.skep(node, &line.split_whitespace().collect::<Vec<_>>())
}

/// Waits until a command prints all these texts, on standard output or standard error.
fn wait_for_output(cluster: &Cluster, node: &str, line: &str, texts: &[&str]) -> Result<()> {
    eventually(&format!("{texts:?} from `{line}` on {node}"), || {
        let output = cluster.lab.skep(node, &line.split_whitespace().collect::<Vec<_>>())?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(texts.iter().all(|text| said.contains(text)), "{said}");
        Ok(())
    })
}

/// Rotates the root CA, and waits until all nodes have the new one.
fn rotate(cluster: &Cluster, node: &str, options: &str) -> Result<()> {
    let old = skep(cluster, node, "swarm ca")?;
    skep(cluster, node, &format!("swarm ca --rotate --detach {options}"))?;
    eventually("the end of the rotation", || {
        ensure!(skep(cluster, node, "swarm ca")? != old, "the old root");
        let states = skep(cluster, node, "node ls --format {{.TLSStatus}}")?;
        ensure!(states.lines().all(|state| state == "Ready"), "{states}");
        Ok(())
    })
}

fn join(cluster: &Cluster, node: &str, manager: &str) -> Result<String> {
    let token = skep(cluster, manager, "swarm join-token --quiet worker")?;
    skep(cluster, node, &format!("swarm join --token {token} {}", cluster.lab.address(manager)?))
}

/// A gRPC stream that curl has opened with a copy of a node's key. Unlike a node, it never closes the stream.
struct CopiedKeyStream {
    curl: Child,
    call: &'static str,
}

impl CopiedKeyStream {
    /// Opens the events of the swarm on n1, and the Engine API of n3.
    fn open_both(cluster: &Cluster, owner: &str) -> Result<[Self; 2]> {
        let request = b"GET /events HTTP/1.1\r\nHost: skep\r\n\r\n";
        let data = [&[0x0a, u8::try_from(request.len())?], &request[..]].concat();
        Ok([
            Self::open(cluster, owner, ("n1", 2377), "Control/WatchEvents", &[])?,
            Self::open(cluster, owner, ("n3", 7946), "NodeApi/OpenConnection", &data)?,
        ])
    }

    fn open(cluster: &Cluster, owner: &str, to: (&str, u16), call: &'static str, message: &[u8]) -> Result<Self> {
        let (identity, headers) = (cluster.lab.data_dir(owner).join("identity"), tempfile::NamedTempFile::new()?);
        let options = "--silent --insecure --http2 --noproxy * --max-time 300 --request POST --upload-file . \
                       --header content-type:application/grpc";
        let mut curl = cluster.lab.exec("outside", "curl")?;
        curl.args(options.split_whitespace()).arg("--dump-header").arg(headers.path());
        curl.arg("--cert").arg(identity.join("node.crt")).arg("--key").arg(identity.join("node.key"));
        curl.arg(format!("https://{}:{}/skep.v1.{call}", cluster.lab.address(to.0)?, to.1));
        let mut stream =
            Self { curl: curl.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?, call };
        let frame = [&[0, 0, 0, 0, u8::try_from(message.len())?], message].concat();
        stream.curl.stdin.as_mut().context("no input")?.write_all(&frame)?;
        if message.is_empty() {
            // This call has only one message.
            stream.curl.stdin = None;
        }
        eventually(call, || {
            let headers = std::fs::read_to_string(headers.path())?;
            ensure!(headers.contains(" 200") && !headers.contains("grpc-status"), "{headers}");
            Ok(())
        })?;
        Ok(stream)
    }

    fn is_open(&mut self) -> Result<bool> {
        Ok(self.curl.try_wait()?.is_none())
    }

    fn wait_until_closed(mut self) -> Result<()> {
        eventually(&format!("the end of {}", self.call), || self.curl.try_wait()?.map(drop).context("it is open"))
    }
}

#[test]
fn open_streams_end_with_a_demotion_and_with_a_rotation() -> Result<()> {
    let cluster = Cluster::up("streams", 3, 2)?;
    let (mut of_n1, of_n2) = (CopiedKeyStream::open_both(&cluster, "n1")?, CopiedKeyStream::open_both(&cluster, "n2")?);
    skep(&cluster, "n1", "node demote n2")?;
    of_n2.into_iter().try_for_each(CopiedKeyStream::wait_until_closed)?;
    for stream in &mut of_n1 {
        ensure!(stream.is_open()?, "{} of another manager has ended", stream.call);
    }
    let dir = tempfile::tempdir()?;
    for line in ["ecparam -genkey -name prime256v1 -out key", "req -x509 -new -key key -subj /CN=root -out crt"] {
        ensure!(Command::new("openssl").args(line.split(' ')).current_dir(dir.path()).status()?.success(), "{line}");
    }
    rotate(&cluster, "n1", &format!("--ca-cert {0}/crt --ca-key {0}/key", dir.path().display()))?;
    of_n1.into_iter().try_for_each(CopiedKeyStream::wait_until_closed)?;
    cluster.down()
}

#[test]
fn a_manager_with_a_wrong_clock_does_not_lead_and_keeps_working() -> Result<()> {
    if !clock::can_shift() {
        return Ok(());
    }
    let cluster = Cluster::up("clocks", 4, 3)?;
    // With 120 days, all certificates look expired or not valid yet.
    for (days, difference) in [(1, "24h ahead of"), (120, "2880h ahead of"), (-120, "2880h behind")] {
        let wrong = cluster.leader("n1")?;
        clock::shift(&cluster.lab, &wrong, days)?;
        if days == 1 {
            // It starts before the leader has noticed the jump.
            rotate(&cluster, &wrong, "")?;
        }
        eventually("another leader", || {
            ensure!(cluster.leader(&wrong)? != wrong, "{wrong} leads");
            Ok(())
        })?;
        wait_for_output(&cluster, &wrong, "info --format {{.Swarm.Error}}", &[difference, "does not lead"])?;
        let message = format!("Node {wrong}: its clock is {difference}");
        wait_for_output(&cluster, "n1", "node ls", &["Ready (clock differs)", &message])?;
        skep(&cluster, "n4", "swarm leave")?;
        skep(&cluster, &wrong, "node rm --force n4")?;
        join(&cluster, "n4", &wrong)?;
        clock::shift(&cluster.lab, &wrong, 0)?;
        wait_for_output(&cluster, &wrong, "info --format [{{.Swarm.Error}}]", &["[]"])?;
    }
    cluster.down()
}

#[test]
fn one_or_two_managers_work_without_a_majority_of_clocks() -> Result<()> {
    if !clock::can_shift() {
        return Ok(());
    }
    let cluster = Cluster::up("two-clocks", 2, 1)?;
    let warnings = "info --format {{.Warnings}}";
    clock::shift(&cluster.lab, "n1", 1)?;
    rotate(&cluster, "n1", "")?;
    wait_for_output(&cluster, "n1", warnings, &["24h ahead of that of another node"])?;
    wait_for_output(&cluster, "n2", warnings, &["24h behind that of manager"])?;
    skep(&cluster, "n1", "node promote n2")?;
    wait_for_output(&cluster, "n1", "node ls", &["Leader", "Reachable"])?;
    clock::shift(&cluster.lab, "n1", 120)?;
    wait_for_output(&cluster, "n1", warnings, &["2880h ahead of that of another node"])?;
    for node in ["n1", "n2"] {
        skep(&cluster, node, &format!("network create --driver overlay of-{node}"))?;
    }
    // The certificates of all managers expire while they are off.
    for node in ["n1", "n2"] {
        cluster.lab.kill_daemon(node)?;
    }
    for node in ["n1", "n2"] {
        cluster.lab.restart(node)?;
        skep(&cluster, node, "version")?;
        clock::shift(&cluster.lab, node, 400)?;
    }
    eventually("a change", || skep(&cluster, "n2", "network rm of-n1"))?;
    cluster.down()
}

#[test]
fn a_worker_with_an_expired_certificate_is_down_and_says_how_it_comes_back() -> Result<()> {
    if !clock::can_shift() {
        return Ok(());
    }
    let cluster = Cluster::up("expired", 2, 1)?;
    skep(&cluster, "n1", "service create --detach --name agent --mode global --update-monitor 100ms whoami")?;
    cluster.wait_for_tasks("n1", "agent", 2)?;
    cluster.lab.kill_daemon("n2")?;
    clock::shift(&cluster.lab, "n1", 100)?;
    cluster.lab.restart("n2")?;
    skep(&cluster, "n2", "version")?;
    clock::shift(&cluster.lab, "n2", 100)?;
    let commands = ["`skep swarm leave --force`", "`skep swarm join-token"];
    wait_for_output(&cluster, "n1", "node ls", &["Down (certificate expired)", commands[0], commands[1]])?;
    wait_for_output(&cluster, "n2", "info", &["Swarm: error", "expired at", commands[0], commands[1]])?;
    skep(&cluster, "n1", "service update --detach --env-add A=b agent")?;
    wait_for_output(&cluster, "n1", "service inspect --format {{.UpdateStatus.State}} agent", &["completed"])?;
    skep(&cluster, "n2", "swarm leave --force")?;
    skep(&cluster, "n1", "node rm n2")?;
    join(&cluster, "n2", "n1")?;
    cluster.wait_for_tasks("n1", "agent", 2)?;
    cluster.down()
}

#[test]
fn the_first_requests_to_a_restarted_manager_wait_for_its_swarm() -> Result<()> {
    let cluster = Cluster::up("loading", 3, 3)?;
    let leader = cluster.leader("n1")?;
    let followers: Vec<String> = cluster.lab.nodes().into_iter().filter(|node| *node != leader).collect();
    // A starting manager waits for the answers of the others.
    cluster.lab.pause_daemon(&followers[0], true)?;
    cluster.lab.restart_daemon(&followers[1])?;
    let info = skep(&cluster, &followers[1], "info --format {{.Swarm.LocalNodeState}},{{.Swarm.ControlAvailable}}")?;
    ensure!(info.trim() == "active,true", "{info}");
    cluster.assert_node_count(&followers[1], 3)?;
    cluster.lab.pause_daemon(&followers[0], false)?;
    cluster.down()
}
