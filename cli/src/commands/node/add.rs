//! `skep node add`: installs Skep on other machines over ssh, and lets them join this node's swarm.
//!
//! First it reads what a machine has, then [`plan`] decides what is missing, and only that is done. So a second run
//! changes nothing.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use skep_client::nodes::NodeExt as _;
use skep_client::swarm::{MembershipExt as _, SwarmExt as _};
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_model::docker::{Node, NodeSpecRoleEnum as Role, NodeState};
use skep_model::swarm::JoinRequest;
use skep_terminal::SignalSet;

use super::ssh::Ssh;
use crate::ui::output::{error_text, join_errors, line, warning};

/// Where the program and its unit are installed, as by the installation script.
const PROGRAM: &str = "/usr/local/bin/skep";
const UNIT: &str = "/usr/local/lib/systemd/system/skep.service";
const UNIT_TEXT: &str = include_str!("../../../../deploy/release/skep.service");
/// The program during the checks, before it is installed.
const CANDIDATE: &str = "/usr/local/bin/.skep-new";

/// How long a node may take until it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Flags of `add`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Add the machines as managers
    #[arg(long)]
    manager: bool,
    /// Option for ssh, as in its configuration file, repeatable: Port=2222, IdentityFile=~/.ssh/other
    #[arg(long, value_name = "OPTION")]
    ssh_option: Vec<String>,
    /// Address or interface that the machines advertise [default: the address with which they reach this node]
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    /// The program to install, for machines of another architecture [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Machines, as for ssh: root@203.0.113.5
    #[arg(required = true, value_name = "USER@HOST")]
    machines: Vec<String>,
}

impl Args {
    fn role(&self) -> Role {
        if self.manager { Role::MANAGER } else { Role::WORKER }
    }
}

/// This node's swarm, as the new nodes need it.
struct JoinDetails {
    token: String,
    /// `host:port` of the managers, this node first.
    managers: Vec<String>,
}

/// What `node add` has read about a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MachineFacts {
    architecture: String,
    system: String,
    has_systemd: bool,
    /// The installed program, and its version.
    program: String,
    version: String,
    /// Whether a daemon answers on the machine.
    is_running: bool,
    /// The machine's address towards this node.
    address: String,
}

impl MachineFacts {
    /// Parses lines of `name=value`.
    fn parse(text: &str) -> Self {
        let value = |name: &str| {
            let mut lines = text.lines().filter_map(|line| line.split_once('='));
            lines.find(|(found, _)| *found == name).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        Self {
            architecture: value("architecture"),
            system: value("system"),
            has_systemd: value("systemd") == "yes",
            program: value("program"),
            version: value("version").split(' ').nth(1).unwrap_or_default().to_owned(),
            is_running: value("running") == "yes",
            address: value("address"),
        }
    }

    /// A shell script that prints the facts. `manager`: the host of this node.
    fn script(manager: &str) -> String {
        format!(
            r#"echo "architecture=$(uname -m)"
[ -r /etc/os-release ] && . /etc/os-release
echo "system=${{PRETTY_NAME:-Linux}}"
[ -d /run/systemd/system ] && echo systemd=yes
program=$(command -v skep || {{ [ -x {PROGRAM} ] && echo {PROGRAM}; }})
echo "program=$program"
[ -n "$program" ] && echo "version=$($program --version)"
[ -n "$program" ] && $program version >/dev/null 2>&1 && echo running=yes
address=$(ip route get {manager} 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p' | head -n 1)
[ -n "$address" ] || address=$(echo "$SSH_CONNECTION" | cut -d ' ' -f 3)
echo "address=$address""#
        )
    }
}

/// One step that prepares a machine to be a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SetupStep {
    /// Copy the program and check the machine with it.
    Install,
    /// Install the unit if it is missing, and start the daemon.
    Start,
}

/// The steps that are needed before the machine can join. Fails if that can't be done.
fn plan(facts: &MachineFacts, own_architecture: &str, has_program: bool) -> Result<Vec<SetupStep>, Hinted> {
    let mut steps = Vec::new();
    if facts.program.is_empty() {
        if facts.architecture != own_architecture && !has_program {
            let (other, version) = (&facts.architecture, env!("CARGO_PKG_VERSION"));
            let message = format!("the machine is {other}, and this program is for {own_architecture}");
            let hint = format!(
                "unpack skep-{version}-linux-{other}.tar.gz of the release here, and name its program: --program \
                 skep-{version}-linux-{other}/bin/skep"
            );
            return Err(Hinted::new(message, hint));
        }
        steps.push(SetupStep::Install);
    }
    if !facts.is_running {
        if !facts.has_systemd {
            let hint = format!(
                "install Skep there with install.sh, start its daemon ({PROGRAM} daemon), and repeat this command"
            );
            return Err(Hinted::new("the machine has no systemd", hint));
        }
        steps.push(SetupStep::Start);
    }
    Ok(steps)
}

/// Adds machines one after the other. A signal ends the command in an orderly way, so that no connection is left.
pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    if let Some(program) = &args.program {
        ensure!(program.is_file(), "{} is not a program", program.display());
    }
    let mut terminated = SignalSet::terminate()?;
    tokio::select! {
        result = add_all(client, &args) => result,
        _ = tokio::signal::ctrl_c() => bail!("interrupted; repeat the command to continue"),
        () = terminated.recv() => bail!("interrupted; repeat the command to continue"),
    }
}

/// Adds all machines. A failure on one machine does not affect the others.
async fn add_all(client: &Client, args: &Args) -> Result<()> {
    let swarm = JoinDetails::read(client, args.role()).await?;
    let mut failed = Vec::new();
    for machine in &args.machines {
        if let Err(error) = add(client, &swarm, args, machine).await {
            failed.push(format!("{machine}: {}", error_text(&error)));
        }
    }
    join_errors(failed)
}

impl JoinDetails {
    async fn read(client: &Client, role: Role) -> Result<Self> {
        let token = client.swarm().get().await?.join_token(role).to_owned();
        let own = client.swarm().membership().await?;
        let mut nodes = client.nodes().list(&Filters::default()).await?;
        nodes.sort_by_key(|node| Some(node.id()) != own.node_id());
        Ok(Self { token, managers: nodes.iter().filter_map(Node::manager_address).map(str::to_owned).collect() })
    }
}

async fn add(client: &Client, swarm: &JoinDetails, args: &Args, machine: &str) -> Result<()> {
    let say = |text: String| line(format!("{machine}: {text}"));
    let mut ssh = Ssh::connect(machine, &args.ssh_option).await?;
    let manager = swarm.managers.first().context("this node has no address for other nodes")?;
    let host = manager.rsplit_once(':').map_or(manager.as_str(), |(host, _)| host).trim_matches(['[', ']']);
    ssh.become_root().await?;
    let facts = MachineFacts::parse(&ssh.run(&MachineFacts::script(host)).await?);
    let steps = plan(&facts, std::env::consts::ARCH, args.program.is_some())?;
    say(format!("{}, {}", facts.system, facts.architecture))?;
    for step in &steps {
        match step {
            SetupStep::Install => install(&ssh, args, &say).await?,
            SetupStep::Start => {
                say("starting the daemon".to_owned())?;
                start(&ssh).await?;
            }
        }
    }
    let program = if facts.program.is_empty() { PROGRAM } else { &facts.program };
    let there = Client::new(ssh.api(program)).on_warning(warning);
    let before = there.swarm().membership().await?;
    if !before.is_member() {
        let advertised = args.advertise_addr.as_ref().unwrap_or(&facts.address);
        if !steps.contains(&SetupStep::Install) {
            check(&ssh, program, &say).await?;
        }
        say(format!("joining the swarm as a {} with the address {advertised}", args.role()))?;
        let request = JoinRequest {
            remote_addrs: Some(swarm.managers.clone()),
            join_token: Some(swarm.token.clone()),
            advertise_addr: Some(advertised.clone()),
            ..JoinRequest::default()
        };
        there.swarm().join(&request).await?;
    } else if !steps.is_empty() {
        say("is in a swarm already".to_owned())?;
    }
    let now = there.swarm().membership().await?;
    // For example, a node that was removed from the swarm has to leave it first.
    let problem = now.error.as_deref().unwrap_or_default();
    let id = now.node_id().with_context(|| format!("the machine is not part of the swarm: {problem}"))?;
    let was_member = before.node_id().is_some();
    let node = ready(client, id, was_member).await?;
    let is_unchanged = steps.is_empty() && was_member;
    let what = if is_unchanged { "is a node already, nothing was changed" } else { "is ready" };
    say(format!("{} ({}, Skep {}) {what}", node.hostname(), node.role(), node.engine_version()))?;
    if is_unchanged && node.role() != args.role() {
        let verb = if args.manager { "promote" } else { "demote" };
        say(format!("to make it a {}: skep node {verb} {}", args.role(), node.hostname()))?;
    }
    Ok(())
}

/// Copies the program, checks the machine with it, and installs it only if the machine can be a node.
async fn install(ssh: &Ssh, args: &Args, say: &impl Fn(String) -> Result<()>) -> Result<()> {
    let program = match &args.program {
        Some(program) => program.clone(),
        None => std::env::current_exe().context("the path of this program can't be read")?,
    };
    say(format!("copying {}", program.display()))?;
    ssh.copy(&program, CANDIDATE).await?;
    if let Err(error) = check(ssh, CANDIDATE, say).await {
        ssh.run(&format!("rm -f {CANDIDATE}")).await?;
        return Err(error);
    }
    ssh.run(&format!("mv -f {CANDIDATE} {PROGRAM}")).await.map(drop)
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

/// Checks the machine with a program that is there. Fails if it can't be a node.
async fn check(ssh: &Ssh, program: &str, say: &impl Fn(String) -> Result<()>) -> Result<()> {
    let doctor = ssh.output(&format!("{program} doctor --format json")).await?;
    let mut errors = Vec::new();
    for finding in doctor.text.lines().filter_map(|line| serde_json::from_str::<RemoteFinding>(line).ok()) {
        let text = format!("{}: {}; {}", finding.check, finding.message, finding.advice);
        match finding.severity {
            RemoteSeverity::Error => errors.push(text),
            RemoteSeverity::Warning => say(format!("warning: {text}"))?,
            RemoteSeverity::Harmless => {}
        }
    }
    let reason = if errors.is_empty() { doctor.text } else { errors.join("\n") };
    ensure!(doctor.is_success, "the machine can't be a node: {reason}");
    Ok(())
}

/// Starts the daemon with systemd, which returns when it is ready. An existing unit is kept, such as that of a package.
async fn start(ssh: &Ssh) -> Result<()> {
    let unit = UNIT_TEXT.replace('\'', r"'\''");
    let script = format!(
        "set -e; systemctl cat skep.service >/dev/null 2>&1 || {{ mkdir -p \"$(dirname {UNIT})\"; \
         printf %s '{unit}' > {UNIT}; systemctl daemon-reload; }}; systemctl enable --now skep.service 2>&1 || \
         {{ journalctl --unit skep.service --lines 10 --output cat; exit 1; }}"
    );
    ssh.run(&script).await.map(drop).context("the daemon did not start")
}

/// Waits until the managers list the node as ready. `was_member`: it was in a swarm before, which may be another one.
async fn ready(client: &Client, id: &str, was_member: bool) -> Result<Node> {
    let until = tokio::time::Instant::now() + READY_TIMEOUT;
    loop {
        let state = match client.nodes().get(id).await {
            Ok(node) if node.state() == NodeState::READY => return Ok(node),
            Ok(node) => node.state().to_string(),
            Err(error) if was_member && error.is_not_found() => {
                let hint = "let it leave that swarm first, there: skep swarm leave --force";
                return Err(Hinted::new("the machine is a node of another swarm", hint).into());
            }
            Err(error) => error_text(&error.into()),
        };
        if tokio::time::Instant::now() > until {
            bail!("the node is not ready after {} s: {state}", READY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_is_done() {
        let new = MachineFacts::parse("architecture=x86_64\nsystem=Debian\nsystemd=yes\nprogram=\naddress=192.0.2.2\n");
        let with = |change: &dyn Fn(&mut MachineFacts)| {
            let mut facts = new.clone();
            change(&mut facts);
            facts
        };
        let installed = |facts: &mut MachineFacts| facts.program = "/usr/bin/skep".to_owned();
        let running = |facts: &mut MachineFacts| {
            installed(facts);
            facts.is_running = true;
        };
        let arm = |facts: &mut MachineFacts| facts.architecture = "aarch64".to_owned();
        for (facts, has_program, expected) in [
            (new.clone(), false, Ok(vec![SetupStep::Install, SetupStep::Start])),
            (with(&installed), false, Ok(vec![SetupStep::Start])),
            (with(&running), false, Ok(vec![])),
            (with(&arm), false, Err("the machine is aarch64")),
            (with(&arm), true, Ok(vec![SetupStep::Install, SetupStep::Start])),
            (with(&|facts| facts.has_systemd = false), false, Err("no systemd")),
        ] {
            let found = plan(&facts, "x86_64", has_program).map_err(|error| error.to_string());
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
