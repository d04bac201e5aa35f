//! Runs `skep daemon` as a process, and tests its notifications to systemd, its log and its signal handling.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::Stage;
use skep_tests::{Cluster, DEADLINE, artifact, eventually, shell_archive};

/// How long the daemon may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The log levels.
const LEVELS: [&str; 5] = ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"];

/// The directories of a daemon.
struct Directories {
    dir: tempfile::TempDir,
    /// Addresses on which the daemon listens in addition to its socket.
    extra_hosts: Vec<String>,
}

impl Directories {
    fn new() -> Result<Self> {
        let directories =
            Self { dir: tempfile::Builder::new().prefix("skep-daemon").tempdir()?, extra_hosts: Vec::new() };
        std::fs::write(directories.settings(), "log-level = \"info\"\n")?;
        Ok(directories)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn settings(&self) -> PathBuf {
        self.path("skep.toml")
    }

    fn socket(&self) -> PathBuf {
        self.path("skep.sock")
    }

    /// Runs a `skep` command with this daemon.
    fn skep(&self, args: &[&str]) -> Result<String> {
        let mut command = Command::new("timeout");
        command.arg("20").arg(artifact("skep")?).args(args);
        let output = command.env("SKEP_HOST", format!("unix://{}", self.socket().display())).output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "{args:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
        Ok(text)
    }
}

/// A daemon on a node of the lab.
struct Daemon {
    /// The process that enters the node's namespaces. It waits for the daemon, and exits with it.
    helper: Child,
    pid: i32,
    notifications: UnixDatagram,
    /// The files with the daemon's standard output and log.
    files: [PathBuf; 2],
}

impl Daemon {
    /// Starts a daemon, and waits until it reports that it is ready. `start` distinguishes the files of several starts.
    fn start(cluster: &Cluster, directories: &Directories, start: &str) -> Result<Self> {
        Self::start_with(cluster, directories, start, None)
    }

    /// Starts a daemon as systemd does, with a socket that it has kept.
    fn start_with(
        cluster: &Cluster,
        directories: &Directories,
        start: &str,
        kept: Option<UnixListener>,
    ) -> Result<Self> {
        let notify = directories.path(&format!("notify-{start}"));
        let notifications = UnixDatagram::bind(&notify)?;
        notifications.set_read_timeout(Some(DEADLINE))?;
        let files = ["out", "log"].map(|name| directories.path(&format!("{name}-{start}")));
        let mut command = match kept {
            None => command(cluster, directories, "run", "skep.sock")?,
            Some(kept) => with_kept_socket(command(cluster, directories, "run", "skep.sock")?, kept),
        };
        let mut helper = command
            .env("NOTIFY_SOCKET", &notify)
            .env("SKEP_WATCHDOG_SEC", "180")
            .stdout(File::create(&files[0])?)
            .stderr(File::create(&files[1])?)
            .spawn()?;
        let pid = eventually("the daemon's process", || {
            let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", helper.id()))?;
            Ok(children.split_whitespace().next().context("no process yet")?.parse()?)
        });
        let Ok(pid) = pid else {
            helper.kill()?;
            bail!("{:?}; {}", helper.wait()?, std::fs::read_to_string(&files[1])?);
        };
        let daemon = Self { helper, pid, notifications, files };
        daemon.wait_for_notification("READY=1")?;
        Ok(daemon)
    }

    /// Waits for a notification to systemd.
    fn wait_for_notification(&self, what: &str) -> Result<()> {
        let mut buffer = [0; 4096];
        let until = Instant::now() + DEADLINE;
        while Instant::now() < until {
            let size = self.notifications.recv(&mut buffer).with_context(|| format!("no {what}; {}", self.output()))?;
            if String::from_utf8_lossy(&buffer[..size]).lines().any(|line| line == what) {
                return Ok(());
            }
        }
        bail!("no notification {what}")
    }

    /// All output of the daemon so far.
    fn output(&self) -> String {
        self.files.iter().map(|file| std::fs::read_to_string(file).unwrap_or_default()).collect()
    }

    /// The complete log lines so far. Checks that each is a JSON object with a time, a level and a message.
    fn log_lines(&self) -> Result<Vec<serde_json::Value>> {
        let said = self.output();
        // The last line may be incomplete while the daemon runs.
        let whole = said.rfind('\n').map_or("", |end| &said[..end]);
        let parsed = whole.lines().map(|line| {
            let value: serde_json::Value = serde_json::from_str(line).with_context(|| format!("no JSON: {line}"))?;
            let level = value["level"].as_str().with_context(|| format!("no level: {line}"))?;
            ensure!(LEVELS.contains(&level), "an unknown level: {line}");
            ensure!(line.matches("\"level\":").count() == 1, "duplicate field `level`: {line}");
            ensure!(value["timestamp"].is_string() && value["message"].is_string(), "no time or message: {line}");
            Ok(value)
        });
        parsed.collect()
    }

    /// Skips `after` lines, and waits for a line with this level and text. Returns the number of all lines.
    fn wait_for_log(&self, after: usize, level: &str, message: &str) -> Result<usize> {
        eventually(&format!("{level} {message:?} in the log"), || {
            let lines = self.log_lines()?;
            let fits = |line: &serde_json::Value| {
                let said = line["level"] == level;
                said && line["message"].as_str().is_some_and(|text| text.contains(message))
            };
            ensure!(lines.iter().skip(after).any(fits), "{:?}", lines.iter().skip(after).collect::<Vec<_>>());
            Ok(lines.len())
        })
    }

    fn signal(&self, signal: &str) -> Result<()> {
        let sent = Command::new("kill").args([signal, &self.pid.to_string()]).status()?;
        ensure!(sent.success(), "{signal} was not sent");
        Ok(())
    }

    /// Sends a signal that stops the daemon, and waits for its exit.
    fn stop(&mut self, signal: &str) -> Result<(ExitStatus, Duration)> {
        let begun = Instant::now();
        self.signal(signal)?;
        self.wait_for_notification("STOPPING=1")?;
        Ok((self.wait_for_exit()?, begun.elapsed()))
    }

    fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let status = eventually("the daemon's end", || self.helper.try_wait()?.context("it still runs"));
        status.with_context(|| self.output())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the daemon:\n{}", self.output());
        }
        // The daemon ends with this process.
        let _ = self.helper.kill();
        let _ = self.helper.wait();
    }
}

/// The command that starts a daemon with these directories. `run` and `socket`: the names of its run directory and
/// socket.
fn command(cluster: &Cluster, directories: &Directories, run: &str, socket: &str) -> Result<Command> {
    let mut command = cluster.lab.exec("n1", &artifact("skep")?.to_string_lossy())?;
    command
        .arg("daemon")
        .args(["--config".as_ref(), directories.settings().as_os_str()])
        .args(["--data-dir".as_ref(), directories.path("data").as_os_str()])
        .args(["--run-dir".as_ref(), directories.path(run).as_os_str()])
        .args(["--host", &format!("unix://{}", directories.path(socket).display())])
        .args(["--cgroup-parent", &format!("skep-lab-{}/n1", cluster.name())])
        .args(["--log-format", "json"])
        .args(directories.extra_hosts.iter().flat_map(|host| ["--host", host]))
        .stdin(Stdio::null());
    Ok(command)
}

/// Passes a socket to the program of a command, as systemd does. The program must be the last process that the command
/// starts.
fn with_kept_socket(command: Command, kept: UnixListener) -> Command {
    const PASS: &str = "exec 3<&0 </dev/null; export LISTEN_FDS=1 LISTEN_PID=$$; exec \"$@\"";
    let mut args: Vec<_> = command.get_args().map(OsStr::to_owned).collect();
    let at = args.iter().position(|arg| arg.to_string_lossy().ends_with("/skep")).unwrap_or_default();
    args.splice(at..at, ["sh", "-c", PASS, "-"].map(OsStr::new).map(OsStr::to_owned));
    let mut passing = Command::new(command.get_program());
    let variables = command.get_envs().filter_map(|(name, value)| Some((name, value?)));
    passing.args(args).envs(variables).stdin(OwnedFd::from(kept));
    passing
}

/// Tries to start a second daemon with the same data directory. Returns whether it succeeded, and its log.
fn start_second_daemon(cluster: &Cluster, directories: &Directories) -> Result<(bool, String)> {
    let file = directories.path("second");
    let mut command = command(cluster, directories, "run2", "second.sock")?;
    let mut child = command.stdout(Stdio::null()).stderr(File::create(&file)?).spawn()?;
    let ended = eventually("the second daemon's end", || child.try_wait()?.context("it still runs"));
    if ended.is_err() {
        child.kill()?;
        child.wait()?;
    }
    Ok((ended?.success(), std::fs::read_to_string(file)?))
}

fn assert_no_listener(path: &Path) -> Result<()> {
    ensure!(UnixStream::connect(path).is_err(), "{} is served", path.display());
    Ok(())
}

#[test]
fn containers_can_mount_the_paths_of_docker() -> Result<()> {
    let directories = Directories::new()?;
    let root = directories.path("root").display().to_string();
    std::fs::write(directories.settings(), format!("docker-paths = {root:?}\n"))?;
    let cluster = Cluster::staged("paths", 1, 1, Stage::Machines)?;
    let mut daemon = Daemon::start(&cluster, &directories, "first")?;
    let (socket, volumes) = (format!("{root}/var/run/docker.sock"), format!("{root}/var/lib/docker/volumes"));
    let info = directories.skep(&["info"])?;
    assert!(info.contains(&socket) && info.contains(&volumes), "{info}");
    directories.skep(&["image", "import", &shell_archive()?.path().to_string_lossy(), "busybox"])?;
    let run = format!("run --rm --network none -v data:/data -v {socket}:/socket -v {volumes}:/volumes busybox sh -c");
    let script = "touch /data/file && test -e /volumes/data/_data/file && test -S /socket";
    directories.skep(&run.split(' ').chain([script]).collect::<Vec<_>>())?;
    daemon.stop("-TERM")?;
    assert!(!Path::new(&socket).is_symlink() && !Path::new(&volumes).is_symlink());
    cluster.down()
}

#[test]
fn a_daemon_notifies_systemd_logs_and_handles_signals() -> Result<()> {
    let directories = Directories::new()?;
    let cluster = Cluster::staged("daemon", 1, 1, Stage::Machines)?;
    let mut daemon = Daemon::start(&cluster, &directories, "first")?;
    daemon.wait_for_notification("WATCHDOG_USEC=180000000")?;
    // After the notification, the API must answer immediately.
    assert_eq!(directories.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"])?.trim(), "inactive");
    directories.skep(&["swarm", "init", "--advertise-addr", &cluster.lab.address("n1")?])?;
    daemon.wait_for_log(0, "INFO", "daemon ready")?;
    directories.skep(&["image", "import", &shell_archive()?.path().to_string_lossy(), "busybox"])?;
    let mounted = format!("{}:/run/api.sock:ro", directories.socket().display());
    directories.skep(&["run", "--detach", "--name", "client", "--volume", &mounted, "busybox", "sleep", "1000"])?;

    let (succeeded, said) = start_second_daemon(&cluster, &directories)?;
    assert!(!succeeded, "{said}");
    let data = directories.path("data");
    assert!(said.contains(&format!("another skep daemon uses {}", data.display())), "{said}");
    assert!(said.contains("--data-dir"), "the error suggests no solution: {said}");
    assert_no_listener(&directories.path("second.sock"))?;
    directories.skep(&["node", "ls"])?;

    reload_settings(&directories, &daemon)?;

    let (status, took) = daemon.stop("-TERM")?;
    assert!(status.success() && took < STOP_TIMEOUT, "{status} after {took:?}: {}", daemon.output());
    assert_no_listener(&directories.socket())?;
    daemon.wait_for_log(0, "INFO", "stopped")?;
    daemon.log_lines()?;
    drop(daemon);

    // A restarted daemon restores the swarm from its data directory. systemd has kept its socket, so a request that was
    // sent before is answered.
    let kept = UnixListener::bind({
        std::fs::remove_file(directories.socket())?;
        directories.socket()
    })?;
    let mut early = UnixStream::connect(directories.socket())?;
    early.set_read_timeout(Some(DEADLINE))?;
    write!(early, "GET /_ping HTTP/1.1\r\nHost: skep\r\nConnection: close\r\n\r\n")?;
    let mut daemon = Daemon::start_with(&cluster, &directories, "again", Some(kept))?;
    let mut answer = String::new();
    early.read_to_string(&mut answer)?;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("OK"), "{answer}");
    assert_eq!(std::fs::metadata(directories.socket())?.mode() & 0o777, 0o660, "a kept socket gets its rights too");
    // The container of the first daemon runs on, and has the new socket.
    let inode = std::fs::metadata(directories.socket())?.ino().to_string();
    let shown = directories.skep(&["exec", "client", "stat", "-c", "%i", "/run/api.sock"])?;
    assert_eq!(shown.trim(), inode);
    directories.skep(&["rm", "--force", "client"])?;
    eventually("the node to lead again", || {
        let listed = directories.skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
        ensure!(listed.trim() == "n1 Ready Leader", "{listed}");
        Ok(())
    })?;
    let (status, took) = daemon.stop("-INT")?;
    assert!(status.success() && took < STOP_TIMEOUT, "{status} after {took:?}: {}", daemon.output());
    assert_no_listener(&directories.socket())?;
    daemon.log_lines()?;
    drop(daemon);

    // When the daemon stops, it waits for active requests, here an upload that never ends. A second signal ends the
    // wait.
    let mut daemon = Daemon::start(&cluster, &directories, "forced")?;
    let mut upload = UnixStream::connect(directories.socket())?;
    upload.set_read_timeout(Some(DEADLINE))?;
    write!(upload, "POST /images/load HTTP/1.1\r\nHost: skep\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n")?;
    let mut asked = [0; 12];
    upload.read_exact(&mut asked)?;
    assert_eq!(&asked, b"HTTP/1.1 100", "the body is not read");
    daemon.signal("-TERM")?;
    daemon.wait_for_notification("STOPPING=1")?;
    daemon.signal("-TERM")?;
    let status = daemon.wait_for_exit()?;
    assert!(status.success(), "{status}: {}", daemon.output());
    daemon.wait_for_log(0, "WARN", "a second signal forced the stop")?;
    assert_no_listener(&directories.socket())?;
    drop((daemon, upload));
    cluster.down()?;
    // Fails if something is still mounted in the directory.
    Ok(directories.dir.close()?)
}

/// SIGHUP reloads the settings file. An invalid file changes nothing.
fn reload_settings(directories: &Directories, daemon: &Daemon) -> Result<()> {
    let debug = |line: &serde_json::Value| line["level"] == "DEBUG";
    let before = daemon.log_lines()?;
    assert!(!before.iter().any(debug), "it logged at level DEBUG");
    std::fs::write(directories.settings(), "log-level = \"debug\"\n")?;
    daemon.signal("-HUP")?;
    eventually("an acknowledgement", || {
        let lines = daemon.log_lines()?;
        let known =
            |line: &serde_json::Value| line["message"].as_str().is_some_and(|text| text.contains("settings reloaded"));
        ensure!(lines.iter().skip(before.len()).any(known), "no such line yet");
        Ok(())
    })?;
    eventually("a line that was not told before", || {
        directories.skep(&["node", "ls"])?;
        ensure!(daemon.log_lines()?.iter().any(debug), "no such line yet");
        Ok(())
    })?;
    for broken in ["log-level = \n", "log-level = \"no=such=thing\"\n", "no-such-key = 1\n"] {
        let before = daemon.log_lines()?.len();
        std::fs::write(directories.settings(), broken)?;
        daemon.signal("-HUP")?;
        daemon.wait_for_log(before, "WARN", "settings can't be reloaded; nothing changed")?;
        directories.skep(&["node", "ls"])?;
    }
    // A valid file is accepted after an invalid one, and the level is lowered again.
    std::fs::write(directories.settings(), "log-level = \"info\"\n")?;
    let before = daemon.log_lines()?.len();
    daemon.signal("-HUP")?;
    daemon.wait_for_log(before, "INFO", "settings reloaded").map(|_| ())
}

/// Creates a certificate authority, a server certificate and a client certificate, with the file names that the docker
/// command uses.
fn certificates(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)?;
    std::fs::write(directory.join("san"), "subjectAltName=IP:127.0.0.1\n")?;
    let openssl = |line: String| -> Result<()> {
        let output = Command::new("openssl").args(line.split(' ')).current_dir(directory).output()?;
        ensure!(output.status.success(), "openssl {line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    let new = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    openssl(format!("req -x509 {new} -subj /CN=ca -days 2 -keyout ca-key.pem -out ca.pem"))?;
    for (name, prefix) in [("server", "server-"), ("client", "")] {
        openssl(format!("req {new} -subj /CN={name} -keyout {prefix}key.pem -out request"))?;
        let signer = "-CA ca.pem -CAkey ca-key.pem -CAcreateserial";
        openssl(format!("x509 -req -in request {signer} -days 2 -extfile san -out {prefix}cert.pem"))?;
    }
    Ok(())
}

#[test]
fn api_clients_can_use_tls_and_ssh() -> Result<()> {
    let mut directories = Directories::new()?;
    let (own, other) = (directories.path("tls"), directories.path("other"));
    certificates(&own)?;
    certificates(&other)?;
    let settings = [("tls-ca-cert", "ca.pem"), ("tls-cert", "server-cert.pem"), ("tls-key", "server-key.pem")];
    let settings = settings.map(|(name, file)| format!("{name} = \"{}\"\n", own.join(file).display()));
    std::fs::write(directories.settings(), settings.concat())?;
    let address = "tcp://127.0.0.1:2376";
    directories.extra_hosts.push(address.to_owned());
    let cluster = Cluster::staged("tls", 1, 1, Stage::Machines)?;
    let mut daemon = Daemon::start(&cluster, &directories, "only")?;
    // Runs a client on the node, with its own configuration directory.
    let ask = |program: &Path, tls: Option<&Path>, args: &[&str]| -> Result<String> {
        let mut command = cluster.lab.exec("n1", &program.to_string_lossy())?;
        command.env_remove("SKEP_HOST").env("DOCKER_CONFIG", directories.path("home"));
        if let Some(directory) = tls {
            command.envs([("DOCKER_TLS_VERIFY", "1".as_ref()), ("DOCKER_CERT_PATH", directory.as_os_str())]);
        }
        let path = std::env::var("PATH")?;
        let output =
            command.env("PATH", format!("{}:{path}", directories.path("bin").display())).args(args).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
        ensure!(output.status.success(), "{text}");
        Ok(text)
    };
    let skep = artifact("skep")?;
    let version = ["version", "--format", "{{.Server.Version}}"];
    let with = |host: &'static str| [&["--host", host], &version[..]].concat();
    let mut clients = vec![skep.clone()];
    if Command::new("docker").arg("--version").output().is_ok() {
        clients.push("docker".into());
    }
    for client in &clients {
        assert_eq!(ask(client, Some(&own), &with(address))?, env!("CARGO_PKG_VERSION"), "{client:?}");
        for refused in [None, Some(other.as_path())] {
            assert!(ask(client, refused, &with(address)).is_err(), "{client:?} with {refused:?}");
        }
    }
    // The server refuses a client certificate of another authority, even if the client trusts the server.
    std::fs::copy(own.join("ca.pem"), other.join("ca.pem"))?;
    assert!(ask(&skep, Some(&other), &with(address)).is_err());

    // Both clients can use a context with the address and the certificates.
    let file = |name: &str| own.join(name).display().to_string();
    let options = format!("host={address},ca={},cert={},key={}", file("ca.pem"), file("cert.pem"), file("key.pem"));
    ask(&skep, None, &["context", "create", "far", "--docker", &options])?;
    for client in &clients {
        assert_eq!(ask(client, None, &[&["--context", "far"], &version[..]].concat())?, env!("CARGO_PKG_VERSION"));
    }

    // A replacement for `ssh` that runs the remote command locally.
    let ssh = directories.path("bin/ssh");
    std::fs::create_dir_all(directories.path("bin"))?;
    std::os::unix::fs::symlink(&skep, directories.path("bin/skep"))?;
    std::fs::write(&ssh, "#!/bin/sh\nwhile [ \"$1\" != -- ]; do shift; done\nshift 2\nexec \"$@\"\n")?;
    std::fs::set_permissions(&ssh, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let host = format!("ssh://me@far{}", directories.socket().display());
    assert_eq!(ask(&skep, None, &[&["--host", &host], &version[..]].concat())?, env!("CARGO_PKG_VERSION"));
    daemon.stop("-TERM")?;
    drop(daemon);
    cluster.down()?;
    Ok(directories.dir.close()?)
}
