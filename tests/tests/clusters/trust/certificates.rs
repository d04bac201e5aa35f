//! Certificates that lose their rights, wrong clocks, and the first requests to a restarted manager.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt as _};
use skep_daemon::identity::{Clock, Dialer, Holder, Identity};
use skep_net_kernel::ns::Namespace;
use skep_proto::id::NodeId;
use skep_proto::v1;
use skep_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use skep_proto::v1::control_client::ControlClient;
use skep_proto::v1::node_api_client::NodeApiClient;
use skep_tests::{Cluster, DEADLINE, clock, eventually};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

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

/// A program with a copy of a manager's key. It has one stream to each port: the events of the swarm on n1, and the
/// Engine API of n3.
struct CopiedKey {
    /// Its thread is in the network namespace of the machine outside.
    runtime: Runtime,
    manager: Channel,
    worker: Channel,
    /// Each task ends with its stream.
    streams: [JoinHandle<()>; 2],
}

impl CopiedKey {
    fn connect(cluster: &Cluster, owner: &str) -> Result<Self> {
        let (lab, files) = (&cluster.lab, cluster.lab.data_dir(owner).join("identity"));
        let identity = Identity::load(&files, &Clock::default())?.context("the node has no identity")?;
        let dialer = Dialer::new(Holder::new(files, identity, Clock::default()));
        let outside = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", lab.init("outside")?.pid)))?;
        let runtime =
            outside.run(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build())??;
        let worker_id = skep(cluster, "n3", "info --format {{.Swarm.NodeID}}")?;
        let entered = runtime.enter();
        let manager = dialer.channel(&lab.address("n1")?, DEADLINE)?;
        let worker =
            dialer.node_channel(&format!("{}:7946", lab.address("n3")?), NodeId::new(worker_id.trim()), DEADLINE)?;
        drop(entered);
        let mut control = ControlClient::new(manager.clone());
        let mut api = NodeApiClient::new(worker.clone());
        let opened = runtime.spawn(async move {
            let events = control.watch_events(v1::WatchEventsRequest::default()).await?.into_inner();
            let request = v1::ApiData { data: "GET /events HTTP/1.1\r\nHost: skep\r\n\r\n".into() };
            let requests = stream::iter([request]).chain(stream::pending());
            let api = api.open_connection(requests).await?.into_inner();
            anyhow::Ok([tokio::spawn(read_to_end(events)), tokio::spawn(read_to_end(api))])
        });
        let streams = runtime.block_on(opened)??;
        Ok(Self { runtime, manager, worker, streams })
    }

    fn open_streams(&self) -> [bool; 2] {
        self.streams.each_ref().map(|stream| !stream.is_finished())
    }

    fn wait_until_streams_end(&self) -> Result<()> {
        eventually("the end of both streams", || {
            ensure!(self.open_streams() == [false; 2], "open: {:?}", self.open_streams());
            Ok(())
        })
    }

    /// Whether the manager's connection returns the join tokens, and whether it issues a certificate.
    fn rights(&self) -> Result<[bool; 2]> {
        let (manager, csr) = (self.manager.clone(), skep_manager::ca::certificate::request()?.1.into());
        Ok(self.runtime.block_on(self.runtime.spawn(async move {
            let tokens = ControlClient::new(manager.clone()).get_cluster(v1::GetClusterRequest {}).await;
            let now_ns = skep_proto::time::unix_ns(SystemTime::now());
            let request = v1::IssueCertificateRequest { csr, now_ns, ..Default::default() };
            [tokens.is_ok(), CertificateAuthorityClient::new(manager).issue_certificate(request).await.is_ok()]
        }))?)
    }
}

async fn read_to_end<T>(mut messages: tonic::Streaming<T>) {
    while let Ok(Some(_)) = messages.message().await {}
}

#[test]
fn open_connections_lose_their_rights_with_a_demotion_and_with_a_rotation() -> Result<()> {
    let cluster = Cluster::up("streams", 3, 2)?;
    let (of_n1, of_n2) = (CopiedKey::connect(&cluster, "n1")?, CopiedKey::connect(&cluster, "n2")?);
    skep(&cluster, "n1", "node demote n2")?;
    of_n2.wait_until_streams_end()?;
    assert_eq!((of_n1.open_streams(), of_n1.rights()?), ([true; 2], [true; 2]));
    let dir = tempfile::tempdir()?;
    for line in ["ecparam -genkey -name prime256v1 -out key", "req -x509 -new -key key -subj /CN=root -out crt"] {
        ensure!(Command::new("openssl").args(line.split(' ')).current_dir(dir.path()).status()?.success(), "{line}");
    }
    cluster.load_shell("n3")?;
    skep(&cluster, "n3", "run --detach --name shell --network none busybox sleep 1000")?;
    let lab = cluster.lab.clone();
    let exec = std::thread::spawn(move || lab.skep("n1", &["exec", "n3/shell", "sh", "-c", "touch /open; sleep 1000"]));
    eventually("the process of exec", || skep(&cluster, "n3", "exec shell ls /open"))?;
    rotate(&cluster, "n1", &format!("--ca-cert {0}/crt --ca-key {0}/key", dir.path().display()))?;
    eventually("the end of exec", || exec.is_finished().then_some(()).context("it runs"))?;
    let exec = exec.join().ok().context("its thread has panicked")??;
    ensure!(!exec.status.success() && String::from_utf8_lossy(&exec.stderr).contains("was lost"), "{exec:?}");
    assert_eq!(of_n1.rights()?, [false; 2]);
    of_n1.wait_until_streams_end()?;
    a_recorded_proof_opens_no_api_after_a_demotion(&cluster, dir.path())?;
    cluster.down()
}

/// Each worker that a manager calls can record its proof. This one is made with the CA's file `key` in `dir`.
fn a_recorded_proof_opens_no_api_after_a_demotion(cluster: &Cluster, dir: &Path) -> Result<()> {
    skep(cluster, "n1", "node promote n2")?;
    wait_for_output(cluster, "n1", "node ls", &["Reachable"])?;
    let copy = eventually("a connection as n2", || CopiedKey::connect(cluster, "n2"))?;
    let (raft_id, node_id) = ([1; 8], skep(cluster, "n2", "info --format {{.Swarm.NodeID}}")?);
    std::fs::write(dir.join("text"), [&b"skep raft member\0"[..], &raft_id, node_id.trim().as_bytes()].concat())?;
    let signed = Command::new("openssl").args(["dgst", "-sha256", "-sign", "key", "text"]).current_dir(dir).output()?;
    ensure!(signed.status.success(), "{signed:?}");
    skep(cluster, "n1", "node demote n2")?;
    copy.wait_until_streams_end()?;
    let mut request = tonic::Request::new(stream::empty::<v1::ApiData>());
    let proof = MetadataValue::from_bytes(&[&raft_id[..], &signed.stdout].concat());
    request.metadata_mut().insert_bin("skep-proof-bin", proof);
    let answer = copy.runtime.block_on(NodeApiClient::new(copy.worker.clone()).open_connection(request));
    assert_eq!(answer.err().map(|status| status.code()), Some(tonic::Code::PermissionDenied));
    Ok(())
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
    // The manager's certificate has expired too. It signs a new one some seconds after the jump of its clock.
    eventually("a join", || join(&cluster, "n2", "n1"))?;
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
