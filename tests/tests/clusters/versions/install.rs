//! Installs Skep on a machine of the lab: with `skep swarm init` and `skep node add` over ssh, with the installation
//! script, and as a Debian package. `make test-install` does the same in a Debian with systemd.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, artifact, client, eventually};

/// A Perl program that leaves a process on the port of managers.
const LISTEN: &str =
    "$port = IO::Socket::INET->new(LocalPort => 2377, Listen => 1, ReuseAddr => 1) or die; fork or sleep";

/// A release of the tested binary, and the keys for ssh.
struct Release {
    directory: tempfile::TempDir,
}

impl Release {
    fn new() -> Result<Self> {
        let release = Self { directory: tempfile::Builder::new().prefix("skep-release").tempdir()? };
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut make = Command::new(checkout.join("deploy/release/release.sh"));
        make.envs([("PROFILE", "dev"), ("ARCHS", std::env::consts::ARCH), ("FORMATS", "archive deb"), ("PARTS", "no")]);
        succeeds(make.env("BINARY", artifact("skep")?).env("DIST", release.path("dist")))?;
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
    // The server has the contexts of the laptop. So it soon has one selected that leads to itself, and must ignore it.
    succeeds(prepare.args([release.path("user.pub"), sshd, release.path("host"), release.path("docker")]))?;

    let machine = format!("root@{}", cluster.lab.address(OUTSIDE)?);

    a_laptop_makes_a_swarm_of_an_empty_server(&cluster, &release, &machine, &shell)?;
    // The settings have the cgroup of the lab, and stay.
    shell(&format!("sh {} --remove --yes && rm -r /var/lib/skep", release.path("dist/install.sh").display()))?;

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
    let said = succeeds(&mut add(&["--binary", &small, &machine])?)?;
    ensure!(said.contains("outside (worker, Skep ") && said.contains("is ready"), "{said}");
    let said = succeeds(&mut add(&[&machine])?)?;
    ensure!(said.contains("is a node already, nothing was changed") && !said.contains("copying"), "{said}");
    let refused = add(&["--ssh-option", "Port=9", &machine])?.output()?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("port 9: Connection refused"), "{said}");

    // The script replaces the binary while a container runs.
    shell(&format!("skep load --input {}", artifact("whoami.tar")?.display()))?;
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

    // Uninstalling removes everything, including running containers and the binary that `skep upgrade` keeps.
    shell("touch /usr/local/bin/skep.previous")?;
    shell(&format!("{install} --purge --yes"))?;
    nothing_is_left(&shell)?;

    // A used port prevents the installation, unless it is that of a Docker Swarm, which Skep can take over.
    for (name, expected) in [("other", "can't be a node yet"), ("dockerd", "give --yes")] {
        let said = with_used_port(&shell, name, || shell(&format!("{install} {dist}; [ $? = 1 ]")))?;
        ensure!(said.contains("port 2377/tcp") && said.contains(expected), "{said}");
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

/// Runs `work` while a process with this name has the port of managers.
fn with_used_port(
    shell: &impl Fn(&str) -> Result<String>,
    name: &str,
    work: impl FnOnce() -> Result<String>,
) -> Result<String> {
    let server = format!("/usr/local/sbin/{name}");
    shell(&format!("cp $(command -v perl) {server} && {server} -MIO::Socket::INET -e '{LISTEN}' > /dev/null 2>&1"))?;
    let said = work()?;
    shell(r"kill $(ss -Hltnp sport = 2377 | sed 's/.*pid=\([0-9]*\).*/\1/')")?;
    eventually("a free port", || shell("! ss -Hltn sport = 2377 | grep ."))?;
    Ok(said)
}

/// The node n1 stands for the laptop. `shell` runs a script on the server.
fn a_laptop_makes_a_swarm_of_an_empty_server(
    cluster: &Cluster,
    release: &Release,
    machine: &str,
    shell: &impl Fn(&str) -> Result<String>,
) -> Result<()> {
    // A context has no options for ssh, and ssh reads no variable for the path of its settings.
    let (bin, key) = (release.path("bin"), release.path("user"));
    let options = "-o Compression=no -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR";
    let ssh = format!("#!/bin/sh\nPATH=${{PATH#*:}}\nexec ssh -i {} {options} \"$@\"\n", key.display());
    std::fs::create_dir(&bin)?;
    std::fs::write(bin.join("ssh"), ssh)?;
    std::fs::set_permissions(bin.join("ssh"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let (skep, settings) = (artifact("skep")?, release.path("docker"));
    let laptop = |words: &str| {
        let prepare = format!("unset SKEP_HOST DOCKER_HOST; PATH={}:$PATH", bin.display());
        let script = format!("{prepare}; DOCKER_CONFIG={} {} {words}", settings.display(), skep.display());
        succeeds(cluster.lab.exec("n1", "sh")?.args(["-c", &script]))
    };
    let init = |from: &str| format!("swarm init ssh://{machine} --release {}", release.path(from).display());

    let archive = format!("skep-{}-linux-{}.tar.gz", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
    std::fs::create_dir(release.path("damaged"))?;
    std::fs::copy(release.path("dist/SHA256SUMS"), release.path("damaged/SHA256SUMS"))?;
    std::fs::write(release.path("damaged").join(archive), "other bytes")?;
    let said = laptop(&format!("{}; [ $? = 1 ]", init("damaged")))?;
    ensure!(said.contains("has another checksum"), "{said}");
    let said = laptop(&format!("{}; [ $? = 1 ]", init("dist").replace("root@", "ann@")))?;
    ensure!(said.contains("neither root nor in the group docker"), "{said}");
    let said = with_used_port(shell, "dockerd", || laptop(&format!("{}; [ $? = 1 ]", init("dist"))))?;
    ensure!(said.contains("can't be a node") && said.contains("skep migrate"), "{said}");
    shell("! find /usr/local -name '*skep*' | grep .")?;

    // The daemon refuses the flag after the installation. The next run continues there.
    let said = laptop(&format!("{} --advertise-addr nothing0; [ $? = 1 ]", init("dist")))?;
    ensure!(said.contains("fetching the release") && said.contains("nothing0"), "{said}");
    ensure!(laptop("context show")?.trim() == "default");
    let said = laptop(&format!("{} --task-history-limit 7", init("dist")))?;
    ensure!(said.contains("the swarm is initialized") && !said.contains("fetching"), "{said}");
    ensure!(said.contains(&format!("reach it at {}", cluster.lab.address(OUTSIDE)?)), "{said}");
    for flag in ["--autolock", "--disconnected-timeout 5m", "--data-path-port 4790"] {
        let said = laptop(&format!("{} {flag}; [ $? = 1 ]", init("dist")))?;
        ensure!(said.contains("flags for a new swarm"), "{said}");
    }
    let said = laptop(&init("dist"))?;
    ensure!(said.contains("is a manager already") && said.contains("is selected"), "{said}");
    ensure!(!said.contains("starting the daemon"), "{said}");
    ensure!(!settings.join("config.json").exists(), "the settings of `docker` were changed");
    let format = "{{.Name}} {{.Swarm.Cluster.Spec.Orchestration.TaskHistoryRetentionLimit}}";
    let said = laptop(&format!("info --format '{format}'"))?;
    ensure!(said.trim() == "outside 7", "{said}");
    Ok(())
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
