//! Runs commands on another machine with the system's `ssh` program. All commands to one machine share a connection, so
//! that a password is asked for only once. The `ssh` of Windows can't do that, and connects for each command.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use skep_client::{NodeAddress, Secret};
use skep_common::Hinted;
use tokio::io::{AsyncRead, AsyncWriteExt, copy};
use tokio::process::{Child, Command};

use crate::platform::SSH_SHARES_CONNECTIONS;
use crate::ui::prompt;

/// How long a connection may take. Long, because ssh may ask for a password meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a command may take, except for a copy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a copy or a download of the binary may take: 32 MB through a slow line.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between checks for the connection's socket.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Options after those of the user, whose values have precedence: a machine that does not answer is noticed.
const OPTIONS: [&str; 3] = ["ConnectTimeout=15", "ServerAliveInterval=15", "Compression=yes"];

const NO_SSH: &str = "ssh can't be run; install the client of OpenSSH";

/// A connection to another machine. It is closed when this is dropped.
pub(super) struct Ssh {
    target: String,
    /// Options of each command.
    options: Vec<String>,
    /// The ssh process that owns the shared connection, and the directory of its socket.
    shared: Option<(Child, tempfile::TempDir)>,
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
        let options = options.iter().map(String::as_str).chain(OPTIONS);
        let options = options.flat_map(|option| ["-o".to_owned(), option.to_owned()]).collect();
        let mut ssh = Self { target: target.to_owned(), options, shared: None, root: Root::User };
        if SSH_SHARES_CONNECTIONS {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, ssh.share_connection()).await;
            connected.with_context(|| format!("no connection within {} s", CONNECT_TIMEOUT.as_secs()))??;
        } else if let ScriptOutput { is_success: false, text } = ssh.output("true").await? {
            return Err(refusal(text, target));
        }
        Ok(ssh)
    }

    /// Starts the process whose connection all further commands use.
    async fn share_connection(&mut self) -> Result<()> {
        let directory = tempfile::Builder::new().prefix("skep-ssh").tempdir()?;
        let (socket, errors) = (directory.path().join("control"), directory.path().join("errors"));
        self.options.extend(["-o".to_owned(), format!("ControlPath={}", socket.display())]);
        let mut command = Command::new("ssh");
        command.args(&self.options).args(["-N", "-T", "-o", "ControlMaster=yes", "-o", "ControlPersist=no"]);
        command.args(["--", &self.target]).stdin(Stdio::null()).stdout(Stdio::null());
        let mut master = command.stderr(std::fs::File::create(&errors)?).kill_on_drop(true).spawn().context(NO_SSH)?;
        while !socket.exists() {
            if let Some(status) = master.try_wait()? {
                let said = std::fs::read_to_string(&errors).unwrap_or_default().trim().to_owned();
                return Err(refusal(
                    if said.is_empty() { format!("ssh ended with {status}") } else { said },
                    &self.target,
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.shared = Some((master, directory));
        Ok(())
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
        arguments.extend(["-T", "-o", "ControlMaster=no", "--", &self.target].map(str::to_owned));
        // Quote the script for the user's login shell, which need not be `sh`.
        arguments.push(format!("{sudo}sh -c {}", quoted(script)));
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
        let mut child = command.kill_on_drop(true).spawn().context(NO_SSH)?;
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

    /// Copies a file, and makes it executable. Another binary at that path continues to run.
    pub(super) async fn copy(&self, file: &Path, to: &str) -> Result<()> {
        let source = tokio::fs::File::open(file).await.with_context(|| file.display().to_string())?;
        let size = source.metadata().await?.len();
        // A broken connection also ends the input, so the size shows whether all of it has arrived.
        let script = format!(
            "set -e; mkdir -p \"$(dirname {to})\"; {{ cat > {to}.part && [ \"$(wc -c < {to}.part)\" -eq {size} ]; }} || \
             {{ rm -f {to}.part; echo \"the copy of the binary is incomplete\" >&2; exit 1; }}; \
             chmod 755 {to}.part; mv -f {to}.part {to}"
        );
        self.feed(&script, source).await
    }

    /// Runs a shell script that reads `source`, and may take long. Fails with its standard error.
    pub(super) async fn feed(&self, script: &str, mut source: impl AsyncRead + Unpin) -> Result<()> {
        let mut command = Command::new("ssh");
        command.args(self.arguments(script)).stdin(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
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
        copied.await.context("uploading the Skep binary timed out after 15 minutes")?
    }

    /// The Engine API of the machine's daemon, through this connection.
    pub(super) fn api(&self, binary: &str) -> NodeAddress {
        let arguments = self.arguments(&format!("exec {binary} system dial-stdio"));
        NodeAddress::through_ssh(arguments, self.root.input(), self.target.clone())
    }
}

/// A text as one word for a shell.
pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The error of `ssh`, with a hint if it is a common one.
fn refusal(said: String, target: &str) -> anyhow::Error {
    if said.contains("Host key verification failed") {
        // Without a terminal, ssh can't ask whether the key of a new machine is right.
        Hinted::new(said, format!("connect once with `ssh {target}` to accept the machine's key")).into()
    } else if said.contains("Permission denied") {
        Hinted::new(said, format!("let the machine accept your key: ssh-copy-id {target}")).into()
    } else {
        anyhow!(said)
    }
}
