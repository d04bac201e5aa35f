//! Installs Skep on another machine over ssh and starts its daemon, for `skep node add` and `skep swarm init`.
//!
//! First it reads what a machine has, then [`plan`] decides what is missing, and only that is done. So a second run
//! continues after a failure, and changes nothing after a success.

mod ssh;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use skep_client::Client;
use skep_common::Hinted;
use skep_terminal::SignalSet;

use crate::ui::output::{line, warning};
use ssh::{Ssh, quoted};

/// Where the binary and its unit are installed, as by the installation script.
const BINARY: &str = "/usr/local/bin/skep";
const UNIT: &str = "/usr/local/lib/systemd/system/skep.service";
const UNIT_TEXT: &str = include_str!("../../../deploy/release/skep.service");
/// The binary during the checks, before it is installed.
const CANDIDATE: &str = "/usr/local/bin/.skep-new";
/// It fetches the archive of a release, and compares it with the release's checksums.
const INSTALL_SCRIPT: &str = include_str!("../../../deploy/release/install.sh");

/// Flags that select what is installed.
#[derive(Debug, clap::Args)]
pub(crate) struct BinaryFlags {
    /// Linux binary to install [default: this binary if the machine can run it, otherwise the matching one from the
    /// same release]
    #[arg(long, alias = "program", value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Install from a release instead: an https:// URL, or a directory on the remote machine
    #[arg(long, value_name = "ADDRESS", conflicts_with = "binary")]
    release: Option<String>,
}

/// The error for a swarm that no new node can join.
pub(crate) fn no_join_address() -> Hinted {
    Hinted::new("new nodes can't join: all managers are behind NAT", "promote a node that other machines can reach")
}

/// Where a machine gets its binary.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BinarySource {
    Own,
    File(PathBuf),
    /// The machine downloads it from this address.
    Release(String),
}

/// The possible sources of the binary, in the order of precedence.
struct BinaryOffer {
    /// What the user has chosen.
    named: Option<BinarySource>,
    /// The architecture of the nodes that can run this binary. `None`: it is only a client.
    own_architecture: Option<&'static str>,
    /// The address of this binary's release.
    release: Option<&'static str>,
}

impl BinaryFlags {
    /// Whether the user has given one of the flags.
    pub(crate) fn is_given(&self) -> bool {
        self.binary.is_some() || self.release.is_some()
    }

    /// Fails if the named file is missing. Call it before the first connection.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.binary {
            Some(binary) if !binary.is_file() => bail!("{} is not a binary", binary.display()),
            _ => Ok(()),
        }
    }

    fn offer(&self) -> BinaryOffer {
        BinaryOffer {
            named: self.binary.clone().map(BinarySource::File).or(self.release.clone().map(BinarySource::Release)),
            own_architecture: cfg!(target_os = "linux").then_some(std::env::consts::ARCH),
            // The scripts that make a release set it.
            release: option_env!("SKEP_RELEASE_ADDRESS").filter(|address| !address.is_empty()),
        }
    }
}

/// Prints what only the user who has logged in can tell: `sudo` drops the variables of ssh.
const LOGIN_FACTS: &str = r#"echo "address=$(echo "$SSH_CONNECTION" | cut -d ' ' -f 3)"
if [ "$(id -u)" = 0 ] || id -Gn | tr ' ' '\n' | grep -qx docker; then echo socket=yes; fi"#;

/// A connection to a machine, on which nothing has been changed.
pub(crate) struct SshLogin {
    target: String,
    ssh: Ssh,
    /// The machine's own address in this connection. Behind NAT, it is not the one that the user has named.
    address: String,
    /// Whether the user may use the socket of a daemon without `sudo`.
    pub(crate) may_use_socket: bool,
}

impl SshLogin {
    /// Connects to `target` with these options of `ssh`.
    pub(crate) async fn open(target: &str, options: &[String]) -> Result<Self> {
        let ssh = Ssh::connect(target, options).await?;
        let facts = ssh.run(LOGIN_FACTS).await?;
        let (address, may_use_socket) = (fact(&facts, "address"), fact(&facts, "socket") == "yes");
        Ok(Self { target: target.to_owned(), ssh, address, may_use_socket })
    }
}

/// The value of a name in lines of `name=value`; empty if it is missing.
fn fact(text: &str, name: &str) -> String {
    let mut lines = text.lines().filter_map(|line| line.split_once('='));
    lines.find(|(found, _)| *found == name).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
}

/// What a machine has before the installation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MachineFacts {
    architecture: String,
    system: String,
    has_systemd: bool,
    /// The path of the installed binary.
    binary: String,
    /// Whether a daemon answers on the machine.
    is_running: bool,
    /// The machine's address towards the manager.
    address: String,
}

impl MachineFacts {
    /// Parses lines of `name=value`.
    fn parse(text: &str) -> Self {
        let value = |name: &str| fact(text, name);
        Self {
            architecture: value("architecture"),
            system: value("system"),
            has_systemd: value("systemd") == "yes",
            binary: value("binary"),
            is_running: value("running") == "yes",
            address: value("address"),
        }
    }

    /// A shell script that prints the facts. `manager`: the host of a manager, or nothing.
    fn script(manager: &str) -> String {
        format!(
            r#"echo "architecture=$(uname -m)"
[ -r /etc/os-release ] && . /etc/os-release
echo "system=${{PRETTY_NAME:-Linux}}"
[ -d /run/systemd/system ] && echo systemd=yes
binary=$(command -v skep || {{ [ -x {BINARY} ] && echo {BINARY}; }})
echo "binary=$binary"
[ -n "$binary" ] && $binary --context default version >/dev/null 2>&1 && echo running=yes
address=$(ip route get {manager} 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p' | head -n 1)
echo "address=$address""#
        )
    }
}

/// One step that prepares a machine to be a node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SetupStep {
    /// Install the binary, if it finds that the machine can be a node.
    Install(BinarySource),
    /// Let the binary that is there find whether the machine can be a node.
    Check,
    /// Install the unit if it is missing, and start the daemon.
    Start,
}

/// The steps that are needed before the machine can be in a swarm. Fails if that can't be done.
fn plan(facts: &MachineFacts, offer: &BinaryOffer) -> Result<Vec<SetupStep>, Hinted> {
    let mut steps = Vec::new();
    if facts.binary.is_empty() {
        let own = (offer.own_architecture == Some(facts.architecture.as_str())).then_some(BinarySource::Own);
        let release = offer.release.map(|address| BinarySource::Release(address.to_owned()));
        let Some(source) = offer.named.clone().or(own).or(release) else {
            let (other, version) = (&facts.architecture, env!("CARGO_PKG_VERSION"));
            let message = format!("the machine needs the linux-{other} build of Skep, and no download URL is known");
            let hint = format!(
                "give --release ADDRESS; or unpack skep-{version}-linux-{other}.tar.gz here, and name its binary: \
                 --binary skep-{version}-linux-{other}/bin/skep"
            );
            return Err(Hinted::new(message, hint));
        };
        steps.push(SetupStep::Install(source));
    } else if !facts.is_running {
        steps.push(SetupStep::Check);
    }
    if !facts.is_running {
        if !facts.has_systemd {
            let hint = format!(
                "install Skep there with install.sh, start its daemon ({BINARY} daemon), and repeat this command"
            );
            return Err(Hinted::new("the machine has no systemd", hint));
        }
        steps.push(SetupStep::Start);
    }
    Ok(steps)
}

/// A machine whose daemon runs, and the connection to it.
pub(crate) struct PreparedMachine {
    login: SshLogin,
    facts: MachineFacts,
    /// The steps that were taken.
    steps: Vec<SetupStep>,
}

impl PreparedMachine {
    /// Does what is missing on the machine. `manager`: the host of a manager that the machine has to reach; empty if
    /// it becomes the first one.
    pub(crate) async fn new(mut login: SshLogin, binary: &BinaryFlags, manager: &str) -> Result<Self> {
        login.ssh.become_root().await?;
        let SshLogin { ssh, target, .. } = &login;
        let facts = MachineFacts::parse(&ssh.run(&MachineFacts::script(manager)).await?);
        let steps = plan(&facts, &binary.offer())?;
        say(target, &format!("{}, {}", facts.system, facts.architecture))?;
        for step in &steps {
            match step {
                SetupStep::Install(source) => install(ssh, source, target).await?,
                SetupStep::Check => check(ssh, &facts.binary, target).await?,
                SetupStep::Start => {
                    say(target, "starting the daemon")?;
                    start(ssh).await?;
                }
            }
        }
        Ok(Self { login, facts, steps })
    }

    /// Whether something was installed or started.
    pub(crate) fn is_changed(&self) -> bool {
        !self.steps.is_empty()
    }

    /// The machine's address towards the manager, or else that of the ssh connection. May be empty.
    pub(crate) fn address(&self) -> &str {
        if self.facts.address.is_empty() { &self.login.address } else { &self.facts.address }
    }

    /// A client for the machine's daemon. It works while this value exists.
    pub(crate) fn client(&self) -> Client {
        Client::new(self.login.ssh.api(self.binary())).on_warning(warning)
    }

    /// Fails if the machine can't be a node. One that was changed has been checked before.
    pub(crate) async fn check_once(&self) -> Result<()> {
        if self.is_changed() { Ok(()) } else { check(&self.login.ssh, self.binary(), &self.login.target).await }
    }

    /// Prints a line about the machine.
    pub(crate) fn say(&self, text: &str) -> Result<()> {
        say(&self.login.target, text)
    }

    fn binary(&self) -> &str {
        if self.facts.binary.is_empty() { BINARY } else { &self.facts.binary }
    }
}

/// Lets a signal end the work in an orderly way, so that no connection is left.
pub(crate) async fn interruptible(work: impl Future<Output = Result<()>>) -> Result<()> {
    let (mut interrupted, mut terminated) = (SignalSet::interrupt()?, SignalSet::terminate()?);
    tokio::select! {
        result = work => return result,
        () = interrupted.recv() => {}
        () = terminated.recv() => {}
    }
    bail!("interrupted; repeat the command to continue")
}

fn say(target: &str, text: &str) -> Result<()> {
    line(format!("{target}: {text}"))
}

/// Brings the binary to the machine, checks the machine with it, and installs it only if the machine can be a node.
async fn install(ssh: &Ssh, source: &BinarySource, target: &str) -> Result<()> {
    let checked = async {
        fetch(ssh, source, target).await?;
        check(ssh, CANDIDATE, target).await
    };
    if let Err(error) = checked.await {
        // If the connection is lost, the first error says so.
        let _removed = ssh.run(&format!("rm -f {CANDIDATE}")).await;
        return Err(error);
    }
    ssh.run(&format!("mv -f {CANDIDATE} {BINARY}")).await.map(drop)
}

/// Writes the binary to [`CANDIDATE`].
async fn fetch(ssh: &Ssh, source: &BinarySource, target: &str) -> Result<()> {
    let file = match source {
        BinarySource::Own => std::env::current_exe().context("the path of this binary can't be read")?,
        BinarySource::File(file) => file.clone(),
        BinarySource::Release(address) => {
            say(target, &format!("fetching the release {address}"))?;
            let script = format!("SKEP_RELEASES={} sh -s -- --unpack={CANDIDATE}", quoted(address));
            return ssh.feed(&script, INSTALL_SCRIPT.as_bytes()).await;
        }
    };
    say(target, &format!("copying {}", file.display()))?;
    ssh.copy(&file, CANDIDATE).await
}

/// A line of `skep doctor --format json`.
#[derive(Deserialize)]
struct RemoteFinding {
    check: String,
    severity: RemoteSeverity,
    message: String,
    advice: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum RemoteSeverity {
    Error,
    Warning,
    #[serde(other)]
    Harmless,
}

/// Checks the machine with a binary that is there. Fails if it can't be a node.
async fn check(ssh: &Ssh, binary: &str, target: &str) -> Result<()> {
    let doctor = ssh.output(&format!("{binary} doctor --format json")).await?;
    let mut errors = Vec::new();
    for finding in doctor.text.lines().filter_map(|line| serde_json::from_str::<RemoteFinding>(line).ok()) {
        let text = format!("{}: {}; {}", finding.check, finding.message, finding.advice);
        match finding.severity {
            RemoteSeverity::Error => errors.push(text),
            RemoteSeverity::Warning => say(target, &format!("warning: {text}"))?,
            RemoteSeverity::Harmless => {}
        }
    }
    let reason = if errors.is_empty() { doctor.text } else { errors.join("\n") };
    ensure!(doctor.is_success, "the machine can't be a node: {reason}");
    Ok(())
}

/// Starts the daemon with systemd, which returns when it is ready. An existing unit is kept, such as that of a package.
async fn start(ssh: &Ssh) -> Result<()> {
    let unit = quoted(UNIT_TEXT);
    let script = format!(
        "set -e; systemctl cat skep.service >/dev/null 2>&1 || {{ mkdir -p \"$(dirname {UNIT})\"; \
         printf %s {unit} > {UNIT}; systemctl daemon-reload; }}; systemctl enable --now skep.service 2>&1 || \
         {{ journalctl --unit skep.service --lines 10 --output cat; exit 1; }}"
    );
    ssh.run(&script).await.map(drop).context("the daemon did not start")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_is_done() {
        let new = MachineFacts::parse("architecture=x86_64\nsystem=Debian\nsystemd=yes\nbinary=\naddress=192.0.2.2\n");
        let with = |change: &dyn Fn(&mut MachineFacts)| {
            let mut facts = new.clone();
            change(&mut facts);
            facts
        };
        let installed = |facts: &mut MachineFacts| facts.binary = "/usr/bin/skep".to_owned();
        let running = |facts: &mut MachineFacts| {
            installed(facts);
            facts.is_running = true;
        };
        let arm = |facts: &mut MachineFacts| facts.architecture = "aarch64".to_owned();
        let offer =
            |named: Option<BinarySource>, own_architecture, release| BinaryOffer { named, own_architecture, release };
        let (file, release) = (BinarySource::File("skep".into()), BinarySource::Release("https://r".to_owned()));
        let installs = |source: &BinarySource| Ok(vec![SetupStep::Install(source.clone()), SetupStep::Start]);
        let (linux, released) = (offer(None, Some("x86_64"), None), offer(None, Some("x86_64"), Some("https://r")));
        for (facts, offer, expected) in [
            (new.clone(), &released, installs(&BinarySource::Own)),
            (with(&installed), &linux, Ok(vec![SetupStep::Check, SetupStep::Start])),
            (with(&running), &offer(None, None, None), Ok(vec![])),
            (with(&arm), &linux, Err("needs the linux-aarch64 build")),
            (with(&arm), &released, installs(&release)),
            (with(&arm), &offer(Some(file.clone()), Some("x86_64"), Some("https://r")), installs(&file)),
            (new.clone(), &offer(None, None, Some("https://r")), installs(&release)),
            (new.clone(), &offer(None, None, None), Err("needs the linux-x86_64 build")),
            (with(&|facts| facts.has_systemd = false), &linux, Err("no systemd")),
        ] {
            let found = plan(&facts, offer).map_err(|error| error.to_string());
            let is_expected = match (&found, &expected) {
                (Ok(steps), Ok(expected)) => steps == expected,
                (Err(error), Err(part)) => error.contains(part),
                _ => false,
            };
            assert!(is_expected, "{facts:?}: {found:?}, not {expected:?}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    #[allow(clippy::unwrap_used)]
    fn the_unit_raises_limits_of_the_kernel_and_lowers_none() {
        let script = UNIT_TEXT.split_once("ExecStartPre=").unwrap().1.split('\'').nth(1).unwrap();
        let script = script.replace("$$", "$").replace("/proc/sys", ".").replace("/proc/meminfo", "meminfo");
        let root = tempfile::tempdir().unwrap();
        let limit = root.path().join("fs/aio-max-nr");
        std::fs::create_dir(root.path().join("fs")).unwrap();
        for (kib, before, after) in [
            (1 << 20, "65536\n", "2147483647\n"),
            (1 << 20, "3000000000\n", "3000000000\n"),
            (1 << 30, "65536\n", "17179869184\n"),
        ] {
            std::fs::write(root.path().join("meminfo"), format!("MemTotal: {kib} kB\n")).unwrap();
            std::fs::write(&limit, before).unwrap();
            std::process::Command::new("sh").args(["-c", &script]).current_dir(root.path()).output().unwrap();
            assert_eq!(std::fs::read_to_string(&limit).unwrap(), after);
        }
    }
}
