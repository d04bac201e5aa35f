//! Runs commands on another machine with the system's `ssh` program. All commands to one machine share a connection, so
//! that a password is asked for only once.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_client::{NodeAddress, Secret};
use skep_common::Hinted;
use tokio::io::{AsyncWriteExt, copy};
use tokio::process::{Child, Command};

use crate::ui::prompt;

/// How long a connection may take. Long, because ssh may ask for a password meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a command may take, except for a copy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a copy of the program may take: 32 MB through a slow line.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between checks for the connection's socket.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Options after those of the user, whose values have precedence: a machine that does not answer is noticed.
const OPTIONS: [&str; 3] = ["ConnectTimeout=15", "ServerAliveInterval=15", "Compression=yes"];

/// A connection to another machine. It is closed when this is dropped.
pub(super) struct Ssh {
    target: String,
    /// Options of each command.
    options: Vec<String>,
    /// The ssh process that owns the shared connection.
    master: Child,
    directory: tempfile::TempDir,
    root: Root,
}

/// The result of a script.
pub(super) struct ScriptOutput {
    pub(super) is_success: bool,
    /// Standard output; standard error if the script has failed without output.
    pub(super) text: String,
}

/// How commands get the rights of root.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Root {
    /// The user of the connection is root.
    User,
    Sudo,
    /// `sudo` reads this line before the command reads its input.
    SudoWithPassword(Secret),
}

/// Prints how the user gets the rights of root.
const FIND_ROOT: &str = r#"[ "$(id -u)" != 0 ] || { echo user; exit; }
command -v sudo >/dev/null || { echo none; exit; }
if sudo -n true 2>/dev/null; then echo sudo; else echo password; fi"#;

impl Root {
    /// These words are put before a command.
    fn prefix(&self) -> &'static str {
        match self {
            Self::User => "",
            Self::Sudo => "sudo -n ",
            // `-k`: sudo always reads the password, even if it has accepted one a moment ago.
            Self::SudoWithPassword(_) => "sudo -k -S -p '' ",
        }
    }

    /// This text is written to a command's standard input first.
    fn input(&self) -> Secret {
        match self {
            Self::User | Self::Sudo => Secret::default(),
            Self::SudoWithPassword(line) => line.clone(),
        }
    }
}

impl Ssh {
    /// Connects to `target`, as it is written for `ssh`.
    pub(super) async fn connect(target: &str, options: &[String]) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("skep-ssh").tempdir()?;
        let options: Vec<String> = options.iter().flat_map(|option| ["-o".to_owned(), option.clone()]).collect();
        let errors = directory.path().join("errors");
        let mut command = Command::new("ssh");
        command.args(&options).args(OPTIONS.iter().flat_map(|option| ["-o", option]));
        command.args(["-N", "-T", "-o", "ControlMaster=yes", "-o", "ControlPersist=no", "-o"]);
        command.arg(control_path(directory.path())).args(["--", target]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(&errors)?).kill_on_drop(true);
        let master = command.spawn().context("ssh can't be run; install the package openssh-client")?;
        let mut ssh = Self { target: target.to_owned(), options, master, directory, root: Root::User };
        let socket = ssh.directory.path().join("control");
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, async {
            while !socket.exists() {
                if let Some(status) = ssh.master.try_wait()? {
                    let said = std::fs::read_to_string(&errors).unwrap_or_default();
                    let said = said.trim().to_owned();
                    if let Some(hint) = hint(&said, target) {
                        return Err(Hinted::new(said, hint).into());
                    }
                    bail!("{}", if said.is_empty() { format!("ssh ended with {status}") } else { said });
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        });
        connected.await.with_context(|| format!("no connection within {} s", CONNECT_TIMEOUT.as_secs()))??;
        Ok(ssh)
    }

    /// Runs all further commands as root. Asks for a password if `sudo` needs one.
    pub(super) async fn become_root(&mut self) -> Result<()> {
        let advice = "connect as root, or let the user run sudo";
        match self.run(FIND_ROOT).await?.as_str() {
            "user" => {}
            "sudo" => self.root = Root::Sudo,
            "password" if prompt::is_interactive() => {
                let password = prompt::password(&format!("{}: password for sudo: ", self.target))?;
                self.root = Root::SudoWithPassword(Secret(password + "\n"));
                let sudo = self.output("true").await?;
                if !sudo.is_success {
                    let said = sudo.text.lines().last().unwrap_or_default();
                    return Err(Hinted::new(format!("sudo refuses this user or password: {said}"), advice).into());
                }
            }
            "password" => {
                let hint =
                    "run this command in a terminal, connect as root, or let the user run sudo without a password";
                return Err(Hinted::new("sudo asks for a password on this machine", hint).into());
            }
            _ => return Err(Hinted::new("the user of this connection is not root", advice).into()),
        }
        Ok(())
    }

    /// The arguments of `ssh` for a command on the machine.
    fn arguments(&self, script: &str) -> Vec<String> {
        let sudo = self.root.prefix();
        let mut arguments = self.options.clone();
        arguments.extend(["-T", "-o", "ControlMaster=no", "-o"].map(str::to_owned));
        arguments.extend([control_path(self.directory.path()), "--".to_owned(), self.target.clone()]);
        // Quote the script for the user's login shell, which need not be `sh`.
        arguments.push(format!("{sudo}sh -c '{}'", script.replace('\'', r"'\''")));
        arguments
    }

    /// Runs a shell script. Returns what it prints; fails with its standard error.
    pub(super) async fn run(&self, script: &str) -> Result<String> {
        let ScriptOutput { is_success, text } = self.output(script).await?;
        ensure!(is_success, "{text}");
        Ok(text)
    }

    /// Runs a shell script, which may fail.
    pub(super) async fn output(&self, script: &str) -> Result<ScriptOutput> {
        let mut command = Command::new("ssh");
        command.args(self.arguments(script)).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        if let Some(mut input) = child.stdin.take() {
            // If the command has exited, its own error is more useful than this write error.
            let _ended = input.write_all(self.root.input().0.as_bytes()).await;
        }
        let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
        let output = output.with_context(|| format!("no answer within {} s", COMMAND_TIMEOUT.as_secs()))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let (is_success, printed) = (output.status.success(), text(&output.stdout));
        let text = if !is_success && printed.is_empty() { text(&output.stderr) } else { printed };
        Ok(ScriptOutput { is_success, text })
    }

    /// Copies a file, and makes it executable. Another program at that path continues to run.
    pub(super) async fn copy(&self, file: &Path, to: &str) -> Result<()> {
        let mut source = tokio::fs::File::open(file).await.with_context(|| file.display().to_string())?;
        let size = source.metadata().await?.len();
        // A broken connection also ends the input, so the size shows whether all of it has arrived.
        let script = format!(
            "set -e; mkdir -p \"$(dirname {to})\"; {{ cat > {to}.part && [ \"$(wc -c < {to}.part)\" -eq {size} ]; }} || \
             {{ rm -f {to}.part; echo \"the copy of the program is incomplete\" >&2; exit 1; }}; \
             chmod 755 {to}.part; mv -f {to}.part {to}"
        );
        let mut command = Command::new("ssh");
        command.args(self.arguments(&script)).stdin(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn()?;
        let mut input = child.stdin.take().context("no standard input")?;
        let first = self.root.input();
        let copied = tokio::time::timeout(COPY_TIMEOUT, async move {
            let sent = match input.write_all(first.0.as_bytes()).await {
                Ok(()) => copy(&mut source, &mut input).await,
                Err(error) => Err(error),
            };
            let closed = input.shutdown().await;
            drop(input);
            let output = child.wait_with_output().await?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
            Ok(sent.and(closed)?)
        });
        copied.await.with_context(|| format!("{} was not copied within 15 minutes", file.display()))?
    }

    /// The Engine API of the machine's daemon, through this connection.
    pub(super) fn api(&self, program: &str) -> NodeAddress {
        let arguments = self.arguments(&format!("exec {program} system dial-stdio"));
        NodeAddress::through_ssh(arguments, self.root.input(), self.target.clone())
    }
}

/// The hint for a common error of `ssh`.
fn hint(said: &str, target: &str) -> Option<String> {
    if said.contains("Host key verification failed") {
        // Without a terminal, ssh can't ask whether the key of a new machine is right.
        Some(format!("connect once with `ssh {target}` to accept the machine's key"))
    } else if said.contains("Permission denied") {
        Some(format!("let the machine accept your key: ssh-copy-id {target}"))
    } else {
        None
    }
}

fn control_path(directory: &Path) -> String {
    let socket: PathBuf = directory.join("control");
    format!("ControlPath={}", socket.display())
}
