//! Starts an engine on new nodes. Each gets a new disk, and a tmpfs for its runtime files, so that it finds nothing of
//! the one before.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::{Lab, Plan, Stage};
use skep_tests::cost::Cost;
use skep_tests::{released, retry, shell_archive};

use crate::report::Comparison;
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

/// The data directory and the runtime directory of labs.
const DATA: &str = "/var/lib/skep-lab";
const RUN: &str = "/run/skep-lab";
/// Debian's client.
const DOCKER: &str = "/usr/bin/docker";

/// What is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    Skep,
    /// That of Debian 12.
    Docker20,
    /// That of Debian's testing release, with its containerd and the machine's runc.
    Docker28,
}

impl Engine {
    fn is_docker(self) -> bool {
        self != Self::Skep
    }

    /// Where its daemon finds programs.
    fn path(self) -> Result<String> {
        const SYSTEM: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
        if self != Self::Docker28 {
            return Ok(SYSTEM.to_owned());
        }
        let root = skep_tests::client("docker-28").context("Docker 28 is missing; run: scripts/setup.sh bench")?;
        Ok(format!("{0}/usr/sbin:{0}/usr/bin:{SYSTEM}", root.display()))
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Skep => "Skep",
            Self::Docker20 => "Docker 20.10",
            Self::Docker28 => "Docker 28",
        })
    }
}

/// An engine that runs: how to run its commands and find its processes.
pub(crate) struct Contestant {
    pub(crate) lab: Lab,
    pub(crate) engine: Engine,
    client: PathBuf,
    /// The id of node n1.
    pub(crate) first: String,
}

/// Measures all engines. Their rounds alternate, so that a machine that becomes slower affects all. `measure` returns
/// the values of `rows`.
pub(crate) fn in_turns(
    rounds: usize,
    nodes: usize,
    rows: &[&str],
    measure: impl Fn(&mut Contestant) -> Result<Vec<f64>>,
) -> Result<Comparison> {
    let engines = [Engine::Skep, Engine::Docker20, Engine::Docker28];
    Comparison::measure(rounds, rows, &engines, |engine| on_stage(*engine, nodes, &measure))
}

/// The same on one node, with rows for the time, the CPU time and the kernel's part of each step.
pub(crate) fn costs_in_turns(
    rounds: usize,
    steps: &[&str],
    measure: impl Fn(&Contestant) -> Result<Vec<Cost>>,
) -> Result<Comparison> {
    let rows = steps.iter().flat_map(|step| [*step, "- the machine's CPU time (s)", "- of that in the kernel (s)"]);
    in_turns(rounds, 1, &rows.collect::<Vec<_>>(), |contestant| {
        Ok(measure(contestant)?.iter().flat_map(|cost| [cost.elapsed, cost.cpu, cost.kernel]).collect())
    })
}

/// Runs a test of an engine with new nodes and disks.
pub(crate) fn on_stage<T>(
    engine: Engine,
    nodes: usize,
    measure: impl FnOnce(&mut Contestant) -> Result<T>,
) -> Result<T> {
    on_stage_with(released, engine, nodes, measure)
}

/// The same with another build. `built` returns the path of its `skep` or `whoami.tar`.
pub(crate) fn on_stage_with<T>(
    built: fn(&str) -> Result<PathBuf>,
    engine: Engine,
    nodes: usize,
    measure: impl FnOnce(&mut Contestant) -> Result<T>,
) -> Result<T> {
    let _fresh = [Fresh::disk(4 << 30)?, Fresh::memory()?];
    let (name, stage, client) = match engine.is_docker() {
        true => ("bench-peer", Stage::Machines, PathBuf::from(DOCKER)),
        false => ("bench-skep", Stage::Swarm, built("skep")?),
    };
    let plan = Plan { stage, ..Plan::new(name, nodes, nodes) };
    let image = built("whoami.tar")?;
    let lab = Lab::up(&plan, &built("skep")?, &mut |_| {})?;
    let mut contestant = Contestant { lab, engine, client, first: String::new() };
    let measured = contestant.prepare(&image).and_then(|()| measure(&mut contestant));
    Lab::down(name)?;
    measured
}

impl Contestant {
    /// Starts Docker's daemons if needed, and loads the images.
    fn prepare(&mut self, image: &Path) -> Result<()> {
        if self.engine.is_docker() {
            self.start_peer()?;
        }
        let shell = shell_archive()?;
        for node in self.lab.nodes() {
            self.ok(&node, &["image", "load", "--input", &image.to_string_lossy()])?;
            self.ok(&node, &["image", "import", &shell.path().to_string_lossy(), "busybox"])?;
        }
        Ok(())
    }

    /// Sends a request to the Engine API of a node.
    pub(crate) fn get(&self, node: &str, path: &str) -> Result<serde_json::Value> {
        Ok(serde_json::from_slice(&self.download(node, path)?)?)
    }

    /// The same without parsing the answer.
    pub(crate) fn download(&self, node: &str, path: &str) -> Result<Vec<u8>> {
        let mut stream = UnixStream::connect(self.socket(node))?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        // With HTTP 1.0, the response ends with the connection.
        write!(stream, "GET /v1.41{path} HTTP/1.0\r\nHost: bench\r\n\r\n")?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer)?;
        let body = answer.windows(4).position(|window| window == b"\r\n\r\n").context("no answer")?;
        ensure!(answer.starts_with(b"HTTP/1.0 200") || answer.starts_with(b"HTTP/1.1 200"), "{path} was refused");
        Ok(answer.split_off(body + 4))
    }

    pub(crate) fn socket(&self, node: &str) -> PathBuf {
        if self.engine.is_docker() {
            self.lab.socket(node).with_file_name("docker.sock")
        } else {
            self.lab.socket(node)
        }
    }

    /// The engine's client for a node. It is stopped after `limit`.
    pub(crate) fn client(&self, node: &str, limit: Duration) -> Command {
        self.client_command(&self.client, node, limit)
    }

    /// The same with Docker's client, whatever the engine is.
    pub(crate) fn docker_client(&self, node: &str, limit: Duration) -> Command {
        self.client_command(Path::new(DOCKER), node, limit)
    }

    fn client_command(&self, client: &Path, node: &str, limit: Duration) -> Command {
        let mut command = Command::new("timeout");
        command.arg(limit.as_secs().to_string()).arg(client);
        command.arg("-H").arg(format!("unix://{}", self.socket(node).display()));
        command
    }

    pub(crate) fn ok(&self, node: &str, args: &[&str]) -> Result<String> {
        // Only Docker's client knows the flag; Skep always resolves images on the node.
        let args = args.iter().filter(|argument| self.engine.is_docker() || **argument != "--no-resolve-image");
        let output = self.client(node, Duration::from_secs(30)).args(args).output()?;
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout)?);
        }
        bail!("{}", String::from_utf8_lossy(&output.stderr))
    }

    /// Starts three Docker daemons on the lab's nodes, and creates a swarm.
    fn start_peer(&self) -> Result<()> {
        for node in self.lab.nodes() {
            let socket = self.socket(&node);
            let dir = socket.with_file_name("docker");
            let data = PathBuf::from("/var/lib/skep-lab/bench-peer").join(&node);
            fs::create_dir_all(&dir)?;
            let log = fs::File::create(dir.join("log"))?;
            // Ignores the configuration of this machine.
            let config = dir.join("config.json");
            fs::write(&config, "{}")?;
            let mut daemon = self.lab.exec(&node, "env")?;
            daemon
                .arg(format!("PATH={}", self.engine.path()?))
                .arg("dockerd")
                .arg("--data-root")
                .arg(data)
                .arg("--exec-root")
                .arg(dir.join("exec"))
                .arg("--pidfile")
                .arg(dir.join("pid"))
                .arg("--config-file")
                .arg(&config)
                .arg("--cgroup-parent")
                .arg(format!("/skep-lab-bench-peer/{node}"))
                .arg("-H")
                .arg(format!("unix://{}", socket.display()))
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn()?;
        }
        for node in self.lab.nodes() {
            retry(WAIT_TIMEOUT, POLL_INTERVAL, "the peer's daemon", || self.ok(&node, &["version"]).map(|_| ()))?;
        }
        let address = self.lab.address("n1")?;
        self.ok("n1", &["swarm", "init", "--advertise-addr", &address])?;
        let token = self.ok("n1", &["swarm", "join-token", "-q", "manager"])?;
        for node in self.lab.nodes().iter().skip(1) {
            let own = self.lab.address(node)?;
            self.ok(
                node,
                &["swarm", "join", "--advertise-addr", &own, "--token", token.trim(), &format!("{address}:2377")],
            )?;
        }
        Ok(())
    }
}

/// A new file system for one engine. Removed when it is dropped.
pub(crate) struct Fresh {
    pub(crate) at: &'static str,
}

impl Fresh {
    /// An ext4 file system with a journal.
    pub(crate) fn disk(bytes: u64) -> Result<Self> {
        let file = std::env::temp_dir().join(format!("skep-bench-{}.img", std::process::id()));
        fs::File::create(&file)?.set_len(bytes)?;
        let name = file.to_string_lossy().into_owned();
        let made = command(&["mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0", &name])
            .and_then(|()| fs::create_dir_all(DATA).map_err(Into::into))
            .and_then(|()| command(&["mount", "-o", "loop", &name, DATA]));
        // The mount keeps the file in use.
        fs::remove_file(&file)?;
        made.map(|()| Fresh { at: DATA })
    }

    pub(crate) fn memory() -> Result<Self> {
        fs::create_dir_all(RUN)?;
        command(&["mount", "-t", "tmpfs", "tmpfs", RUN])?;
        Ok(Fresh { at: RUN })
    }
}

impl Drop for Fresh {
    fn drop(&mut self) {
        if let Err(error) = command(&["umount", "--lazy", self.at]) {
            eprintln!("{error}");
        }
    }
}

pub(crate) fn command(words: &[&str]) -> Result<()> {
    let output = Command::new(words[0]).args(&words[1..]).output().context(words[0].to_owned())?;
    ensure!(output.status.success(), "{}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(())
}
