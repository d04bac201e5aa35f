//! Installs Skep on a machine of the lab: with `skep node add` over ssh, with the installation script, and as a Debian
//! package. `make test-install` does the same in a Debian with systemd.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, client, eventually, program};

/// A Perl program that leaves a process on the port of managers.
const LISTEN: &str =
    "$port = IO::Socket::INET->new(LocalPort => 2377, Listen => 1, ReuseAddr => 1) or die; fork or sleep";

/// A release of the tested program, and the keys for ssh.
struct Release {
    directory: tempfile::TempDir,
}

impl Release {
    fn new() -> Result<Self> {
        let release = Self { directory: tempfile::Builder::new().prefix("skep-release").tempdir()? };
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut make = Command::new(checkout.join("deploy/release/release.sh"));
        make.envs([("PROFILE", "dev"), ("ARCHS", std::env::consts::ARCH), ("FORMATS", "archive deb"), ("PARTS", "no")]);
        succeeds(make.env("PROGRAM", program("skep")?).env("DIST", release.path("dist")))?;
        for key in ["host", "user"] {
            let mut generate = Command::new("ssh-keygen");
            succeeds(generate.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(release.path(key)))?;
        }
        Ok(release)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The Debian package.
    fn package(&self) -> Result<String> {
        let files = std::fs::read_dir(self.path("dist"))?.flatten().map(|entry| entry.path());
        let package = files.into_iter().find(|path| path.extension().is_some_and(|end| end == "deb"));
        Ok(package.context("there is no package")?.display().to_string())
    }
}

/// Runs a command. Returns its output, with that on standard error.
fn succeeds(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?}: {text}");
    Ok(text)
}

fn is_possible() -> Option<PathBuf> {
    let missing =
        ["ssh", "ssh-keygen", "dpkg-deb"].into_iter().find(|name| Command::new(name).arg("-V").output().is_err());
    if let Some(missing) = missing {
        println!("UNTESTED: installation on another machine (no {missing}; `make setup-test`)");
        return None;
    }
    client("openssh")
}

#[test]
fn skep_is_installed_upgraded_and_removed() -> Result<()> {
    let Some(sshd) = is_possible() else { return Ok(()) };
    let release = Release::new()?;
    let cluster = Cluster::up("install", 1, 1)?;
    let shell = |script: &str| succeeds(cluster.lab.exec(OUTSIDE, "sh")?.env_remove("SKEP_HOST").args(["-c", script]));
    let mut prepare = cluster.lab.exec(OUTSIDE, "sh")?;
    prepare.args(["-c", include_str!("install/machine.sh"), "sh", &format!("skep-lab-{}/outside", cluster.name())]);
    succeeds(prepare.arg(release.path("user.pub")).arg(sshd).arg(release.path("host")))?;

    let machine = format!("root@{}", cluster.lab.address(OUTSIDE)?);

    // A machine without Skep becomes a node, and the same command again changes nothing.
    let add = |options: &[&str]| -> Result<Command> {
        let mut add = cluster.lab.exec("n1", "skep")?;
        let key = format!("IdentityFile={}", release.path("user").display());
        add.args(["node", "add", "--ssh-option", &key, "--ssh-option", "Compression=no"]);
        add.args(["--ssh-option", "StrictHostKeyChecking=no", "--ssh-option", "UserKnownHostsFile=/dev/null"]);
        add.args(["--ssh-option", "LogLevel=ERROR"]).args(options);
        Ok(add)
    };
    let small = release.path(&format!("dist.work/skep-{}", std::env::consts::ARCH)).display().to_string();
    let said = succeeds(&mut add(&["--program", &small, &machine])?)?;
    ensure!(said.contains("outside (worker, Skep ") && said.contains("is ready"), "{said}");
    let said = succeeds(&mut add(&[&machine])?)?;
    ensure!(said.contains("is a node already, nothing was changed") && !said.contains("copying"), "{said}");
    let refused = add(&["--ssh-option", "Port=9", &machine])?.output()?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("port 9: Connection refused"), "{said}");

    // The script replaces the program while a container runs.
    shell(&format!("skep load --input {}", program("whoami.tar")?.display()))?;
    shell("skep run --detach --name web whoami")?;
    let pid = shell("skep inspect --format '{{.State.Pid}}' web")?;
    let dist = release.path("dist").display().to_string();
    let install = format!("sh {dist}/install.sh --no-docker");
    let refused = shell(&format!("{install} {dist} < /dev/null; [ $? = 1 ]"))?;
    ensure!(refused.contains("give --yes"), "{refused}");
    let said = shell(&format!("{install} --yes {dist}"))?;
    ensure!(said.contains("This replaces Skep") && said.contains("skep.toml was changed and is kept"), "{said}");
    ensure!(shell("skep inspect --format '{{.State.Pid}}' web")? == pid, "the container did not continue to run");
    eventually("the node is ready again", || {
        let nodes = cluster.skep("n1", &["node", "ls"])?;
        ensure!(nodes.matches("Ready").count() == 2, "{nodes}");
        Ok(())
    })?;

    // Uninstalling removes everything, including running containers and the program that `skep upgrade` keeps.
    shell("touch /usr/local/bin/skep.previous")?;
    shell(&format!("{install} --purge --yes"))?;
    nothing_is_left(&shell)?;

    // A used port prevents the installation, unless it is that of a Docker Swarm, which Skep can take over.
    for (name, expected) in [("other", "can't be a node yet"), ("dockerd", "give --yes")] {
        let server = format!("/usr/local/sbin/{name}");
        shell(&format!(
            "cp $(command -v perl) {server} && {server} -MIO::Socket::INET -e '{LISTEN}' > /dev/null 2>&1"
        ))?;
        let said = shell(&format!("{install} {dist}; [ $? = 1 ]"))?;
        ensure!(said.contains("port 2377/tcp") && said.contains(expected), "{said}");
        shell(r"kill $(ss -Hltnp sport = 2377 | sed 's/.*pid=\([0-9]*\).*/\1/')")?;
        eventually("a free port", || shell("! ss -Hltn sport = 2377 | grep ."))?;
    }

    // The package is a first installation, which starts the daemon. Changed settings are kept by an upgrade.
    let package = release.package()?;
    let dpkg = |what: &str| shell(&format!("DEBIAN_FRONTEND=noninteractive dpkg --force-confold {what} 2>&1"));
    dpkg(&format!("--install {package}"))?;
    ensure!(shell("skep info --format '{{.Name}}'")?.trim() == "outside");
    shell("[ -s /usr/share/man/man1/skep-service-create.1.gz ] && echo '# mine' >> /etc/skep/skep.toml")?;
    dpkg(&format!("--install {package}"))?;
    shell("grep -q '# mine' /etc/skep/skep.toml && skep info")?;
    shell("touch /usr/bin/skep.previous")?;
    dpkg("--remove skep")?;
    shell("[ -e /etc/skep/skep.toml ] && [ -d /var/lib/skep ]")?;
    dpkg("--purge skep")?;
    nothing_is_left(&shell)?;
    cluster.down()
}

/// No file, process, link or table of Skep is on the machine.
fn nothing_is_left(shell: &impl Fn(&str) -> Result<String>) -> Result<()> {
    let found = shell(
        "find /etc /usr/local /usr/bin /usr/share/man /usr/lib/systemd /var/lib /run -name '*skep*'; ls /sys/class/net | grep skep; \
         ps -eo args | grep -E '^[^ ]*skep (daemon|shim|tunnel|resolver|port-proxy)'; nft list tables | grep skep; true",
    )?;
    ensure!(found.is_empty(), "left behind: {found}");
    Ok(())
}
