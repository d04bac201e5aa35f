//! The daemon of a node: starts it, finds its process, waits until it answers.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use procfs::process::Process;
use rustix::process::Signal;
use skep_common::file::replace;

use crate::layout::OUTSIDE;
use crate::lock::LabLock;
use crate::machine::{self, Init};
use crate::progress::{STEP, StepPrinter};
use crate::{Lab, until};

/// How long a virtual machine may take from power-on until its daemon answers.
const GUEST_DEADLINE: Duration = Duration::from_secs(600);
/// How many lines of a daemon's log an error repeats.
const LOG_LINES: usize = 5;

impl Lab {
    /// Process id of a node's daemon, as the host sees it, if it runs.
    pub fn daemon_pid(&self, node: &str) -> Option<i32> {
        self.daemon(node).map(|d| d.pid)
    }

    /// Finds a node's daemon, also if `up` was killed before it recorded the process id.
    pub(crate) fn daemon(&self, node: &str) -> Option<Init> {
        let data_dir = self.layout.node_data_dir(node).display().to_string();
        let is_it = |args: &[&str]| {
            !self.record.virtual_machines && args.get(1) == Some(&"daemon") && args.contains(&data_dir.as_str())
        };
        Init::read(&self.layout.daemon_file(node)).or_else(|| machine::find(is_it).into_iter().next())
    }

    /// Sets the `skep` binary that a node's daemon runs from its next start on.
    pub fn set_binary(&mut self, node: &str, binary: &Path) -> Result<()> {
        self.known_node(node)?;
        let binary = binary.canonicalize().with_context(|| format!("{} does not exist", binary.display()))?;
        self.record.binaries.insert(node.to_owned(), binary);
        self.remember()
    }

    /// Ends a node's daemon with SIGTERM, as a service manager does, and starts it again. Its containers run on.
    pub fn restart_daemon(&self, node: &str) -> Result<()> {
        self.known_node(node)?;
        let _lock = LabLock::wait(&self.layout, &mut |_| {})?;
        if let Some(daemon) = self.daemon(node) {
            daemon.end(Signal::TERM).with_context(|| format!("the daemon of {node}"))?;
        }
        self.start_daemon(node)?;
        self.wait_for_daemon(node, &mut StepPrinter::new(&mut |_| {}))
    }

    /// The binary that a node's daemon runs.
    fn binary(&self, node: &str) -> &Path {
        self.record.binaries.get(node).unwrap_or(&self.record.exe)
    }

    /// Starts a node's daemon. It need not answer yet.
    pub(crate) fn start_daemon(&self, node: &str) -> Result<()> {
        if self.record.virtual_machines {
            // The daemon starts when the virtual machine has booted. Connections to the socket wait for that.
            self.guest(node, &["daemon", "start"])?
                .args(self.advertise_flag(node)?)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()?;
            let socket = self.socket(node);
            fs::create_dir_all(self.layout.node_run_dir(node))?;
            let mut helper = self.guest(node, &["socket", &socket.to_string_lossy()])?;
            let log = File::options().create(true).append(true).open(self.layout.log(node))?;
            helper.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
            return self.spawn_recorded(node, helper);
        }
        let init = self.init(node)?;
        let layout = &self.layout;
        let config = self.settings(node);
        if !config.exists() {
            let registry = format!("insecure-registries = [\"{}/32\"]", self.address(OUTSIDE)?);
            let text = "# Settings of this node's daemon; flags win over them. A registry on the machine outside needs no \
                        certificate.\n";
            fs::write(&config, format!("{text}{registry}\n"))?;
        }
        fs::create_dir_all(layout.node_data_dir(node))?;
        let log = File::options().create(true).append(true).open(layout.log(node))?;
        // The flag for the lab's socket would replace the TCP addresses in the setting `hosts`.
        let settings = fs::read_to_string(&config)?;
        let hosts = settings.lines().filter(|line| line.starts_with("hosts")).flat_map(|line| line.split('"'));
        let mut child = init.daemon_command(&self.record.exe, &self.binary(node).to_string_lossy());
        child
            .arg("daemon")
            .args(["--config".as_ref(), config.as_os_str()])
            .args(["--data-dir".as_ref(), layout.node_data_dir(node).as_os_str()])
            .args(["--run-dir".as_ref(), layout.node_run_dir(node).as_os_str()])
            .args(["--host", &format!("unix://{}", layout.socket(node).display())])
            .args(hosts.filter(|host| host.starts_with("tcp://")).flat_map(|host| ["--host", host]))
            .args(self.advertise_flag(node)?)
            .args(["--cgroup-parent", &layout.node_cgroup(node)])
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        self.spawn_recorded(node, child)
    }

    /// The flag for a daemon that can't detect its address. Empty for all others.
    pub(crate) fn advertise_flag(&self, node: &str) -> Result<Vec<String>> {
        let host = self.host(node)?;
        let flag = vec!["--advertise-addr".to_owned(), host.address.to_string()];
        Ok(if host.has_translated_address() { flag } else { Vec::new() })
    }

    /// Starts a node's daemon or its proxy, and records the process id.
    fn spawn_recorded(&self, node: &str, mut child: Command) -> Result<()> {
        let mut child = child.spawn().with_context(|| format!("the daemon of {node} could not be started"))?;
        // The helper waits for the daemon inside the machine; its child is the daemon itself.
        let helper = i32::try_from(child.id())?;
        let pid = until(STEP, "the daemon's process", || {
            let ended = || child.try_wait().ok().flatten().map(|_| None);
            first_child(helper).map(Some).or_else(ended)
        });
        let pid = pid.transpose().unwrap_or_else(|| bail!("the daemon exited immediately"));
        let pid = pid.with_context(|| self.end_of_log(node))?;
        let started =
            machine::started(pid).context("the daemon exited immediately").with_context(|| self.end_of_log(node))?;
        Ok(replace(&self.layout.daemon_file(node), &serde_json::to_vec(&Init { pid, started })?)?)
    }

    /// Waits until a node's daemon accepts connections. Fails at once if the daemon has exited.
    pub(crate) fn wait_for_daemon(&self, node: &str, progress: &mut StepPrinter<'_>) -> Result<()> {
        let what = format!("the daemon of {node}");
        let answered = if self.record.virtual_machines {
            progress.wait(GUEST_DEADLINE, &what, || {
                self.skep_ok(node, &["info", "--format", "{{.ID}}"]).ok().map(|_| Ok(()))
            })
        } else {
            let socket = self.layout.socket(node);
            progress.wait(STEP, &what, || match UnixStream::connect(&socket) {
                Ok(_) => Some(Ok(())),
                Err(_) => self.daemon(node).is_none().then(|| Err(anyhow!("it has ended"))),
            })
        };
        answered.flatten().with_context(|| self.end_of_log(node))?;
        progress.done(&format!("{node} is up"));
        Ok(())
    }

    fn end_of_log(&self, node: &str) -> String {
        let log = fs::read_to_string(self.layout.log(node)).unwrap_or_default();
        let last: Vec<&str> = log.lines().rev().take(LOG_LINES).collect();
        format!("daemon of {node}; the end of its log:\n{}", last.into_iter().rev().collect::<Vec<_>>().join("\n"))
    }
}

/// The first child of a process.
fn first_child(pid: i32) -> Option<i32> {
    let children = Process::new(pid).ok()?.task_main_thread().ok()?.children().ok()?;
    children.first().map(|child| child.cast_signed())
}
