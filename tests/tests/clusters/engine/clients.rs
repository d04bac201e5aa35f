//! Existing Docker clients, unmodified: the Python SDK, dockerode, and Prometheus' service discovery. `make setup-test`
//! installs them below the build directory.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::Stage;
use skep_tests::{Cluster, artifact, client, eventually};

/// The scripts that need an image with a server.
const SCRIPTS_WITH_SERVICES: [&str; 2] = ["sdk.py", "dockerode.js"];

/// Runs a script on a node that is in no swarm. Fails unless the script succeeds, and the node is in no swarm
/// afterwards.
fn run(what: &str, interpreter: &str, library: (&str, &Path), script: &str, more: &[&str]) -> Result<()> {
    let cluster = Cluster::staged(what, 1, 1, Stage::Daemons)?;
    let (lab, node) = (&cluster.lab, "n1");
    lab.skep_ok(node, &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    cluster.load_shell(node)?;
    let image = if SCRIPTS_WITH_SERVICES.contains(&script) { "whoami" } else { "busybox" };
    let output = Command::new("timeout")
        .args(["120", interpreter])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(script))
        .arg(lab.socket(node))
        .args([lab.address(node)?.as_str(), image])
        .args(more)
        .env(library.0, library.1)
        .output()
        .with_context(|| format!("{interpreter} can't be run"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {}\n{said}", output.status);
    let state = lab.skep_ok(node, &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
    ensure!(state.trim() == "inactive", "{script} left the node {state}");
    cluster.down()
}

#[test]
fn the_python_sdk_works_with_a_swarm() -> Result<()> {
    let Some(sdk) = client("python-sdk") else { return Ok(()) };
    run("python", "python3", ("PYTHONPATH", &sdk), "sdk.py", &[])
}

#[test]
fn the_python_sdk_works_with_containers() -> Result<()> {
    let Some(sdk) = client("python-sdk") else { return Ok(()) };
    run("sdk-run", "python3", ("PYTHONPATH", &sdk), "containers.py", &[])
}

#[test]
fn interactive_containers_work_in_a_terminal() -> Result<()> {
    let skep = artifact("skep")?;
    let mut clients = vec![skep.to_string_lossy().into_owned()];
    if Command::new("docker").arg("--version").output().is_ok() {
        clients.push("docker".to_owned());
    } else {
        println!("UNTESTED: docker at a terminal (there is no docker command)");
    }
    let clients: Vec<&str> = clients.iter().map(String::as_str).collect();
    run("terminal", "python3", ("PYTHONPATH", Path::new("")), "terminal.py", &clients)
}

#[test]
fn dockerode_works_with_a_swarm() -> Result<()> {
    let Some(dockerode) = client("dockerode") else { return Ok(()) };
    run("dockerode", "node", ("NODE_PATH", &dockerode.join("node_modules")), "dockerode.js", &[])
}

/// A Prometheus server that discovers the services of a node's swarm, but scrapes no targets.
struct Prometheus {
    process: Child,
    address: SocketAddr,
    _directory: tempfile::TempDir,
}

impl Prometheus {
    fn start(program: &Path, socket: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let job = |role: &str| {
            json!({
                "job_name": role,
                "dockerswarm_sd_configs": [{
                    "host": format!("unix://{}", socket.display()), "role": role, "refresh_interval": "1s",
                }],
                "relabel_configs": [{ "source_labels": ["__address__"], "action": "drop" }],
            })
        };
        let [services, tasks, nodes] = ["services", "tasks", "nodes"].map(job);
        let containers = json!({
            "job_name": "containers",
            "docker_sd_configs": [{ "host": format!("unix://{}", socket.display()), "refresh_interval": "1s" }],
            "relabel_configs": [{ "source_labels": ["__address__"], "action": "drop" }],
        });
        let config = json!({ "scrape_configs": [services, tasks, nodes, containers] });
        let path = directory.path().join("prometheus.yml");
        std::fs::write(&path, config.to_string())?;
        // Any free port.
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let log = std::fs::File::create(directory.path().join("log"))?;
        let process = Command::new(program)
            .arg(format!("--config.file={}", path.display()))
            .arg(format!("--storage.tsdb.path={}", directory.path().join("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        Ok(Self { process, address, _directory: directory })
    }

    /// The labels of all discovered targets.
    fn discovered(&self) -> Result<Vec<Value>> {
        let url = format!("http://{}/api/v1/targets?state=dropped", self.address);
        let output = Command::new("curl").args(["--silent", "--fail", "--max-time", "3", &url]).output()?;
        let answer: Value = serde_json::from_slice(&output.stdout).context("Prometheus does not answer")?;
        let targets = answer["data"]["droppedTargets"].as_array().context("no targets")?;
        Ok(targets.iter().map(|target| target["discoveredLabels"].clone()).collect())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn prometheus_discovers_services_tasks_and_nodes() -> Result<()> {
    let Some(prometheus) = client("prometheus") else { return Ok(()) };
    let cluster = Cluster::up("prometheus", 2, 1)?;
    cluster.web(2)?;
    let prometheus = Prometheus::start(&prometheus.join("usr/bin/prometheus"), &cluster.lab.socket("n1"))?;
    eventually("services, tasks and nodes", || {
        let found = prometheus.discovered()?;
        let of = |job: &str| found.iter().filter(move |labels| labels["job"] == json!(job)).collect::<Vec<_>>();
        // Each task has two addresses: one on the overlay network, one on the ingress network.
        let (services, tasks, nodes) = (of("services"), of("tasks"), of("nodes"));
        ensure!((services.len(), tasks.len(), nodes.len()) == (2, 4, 2), "{found:?}");
        for labels in services.iter().chain(&tasks) {
            ensure!(labels["__meta_dockerswarm_service_name"] == json!("web"), "{labels}");
            let address = labels["__address__"].as_str().unwrap_or_default();
            ensure!(address.starts_with("10.") && address.parse::<SocketAddr>().is_ok(), "{labels}");
        }
        // The port that the image exposes.
        ensure!(of("containers").iter().any(|labels| labels["__meta_docker_port_private"] == json!("80")), "{found:?}");
        let hosts = nodes.iter().map(|labels| labels["__meta_dockerswarm_node_hostname"].as_str());
        let mut hosts: Vec<&str> = hosts.flatten().collect();
        hosts.sort_unstable();
        ensure!(hosts == ["n1", "n2"], "{hosts:?}");
        Ok(())
    })?;
    drop(prometheus);
    cluster.down()
}
