//! A runtime with its own directories and cgroup parent, and a busybox image.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_runtime::{Config, ContainerSpec, Exit, Runtime};

static NEXT: AtomicU32 = AtomicU32::new(0);
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_skep-shim-test");
/// A long deadline, because CPUs may be busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Fixture {
    pub(crate) runtime: Runtime,
    /// Checked after the runtime was dropped, so this field comes after it.
    _end: End,
    pub(crate) config: Config,
    pub(crate) layer: PathBuf,
    root: PathBuf,
}

impl Fixture {
    pub(crate) fn new() -> Result<Self> {
        Self::below(&std::env::temp_dir())
    }

    /// For tests in which a process never answers.
    pub(crate) fn with_answer_timeout(answer_timeout: Duration) -> Result<Self> {
        Self::configured(&std::env::temp_dir(), answer_timeout)
    }

    /// Stores the containers' files below `directory`.
    pub(crate) fn below(directory: &Path) -> Result<Self> {
        Self::configured(directory, skep_runtime::ANSWER_TIMEOUT)
    }

    fn configured(directory: &Path, answer_timeout: Duration) -> Result<Self> {
        let name = format!("skep-rt-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let root = directory.join(format!("{name}-state"));
        let config = Config {
            run_dir: Path::new("/dev/shm").join(&name),
            state_dir: root.join("state"),
            shim_exe: BINARY.into(),
            cgroup_parent: name.clone(),
            reserve: skep_runtime::Reserve::default(),
            device_descriptions: vec![root.join("cdi")],
            users: None,
            selinux: false,
            answer_timeout,
        };
        let layer = root.join("layer");
        busybox(&layer)?;
        Ok(Fixture { runtime: Runtime::new(config.clone())?, _end: End(name), config, layer, root })
    }

    /// The cgroup above a container without a service, relative to the root.
    pub(crate) fn group(&self, id: &str) -> String {
        format!("{}/workloads/_group.{id}", self.config.cgroup_parent)
    }

    /// The specification of a container that runs this command.
    pub(crate) fn spec(&self, id: &str, args: &[&str]) -> ContainerSpec {
        let args = args.iter().map(ToString::to_string).collect();
        let mut spec = ContainerSpec::new(id, vec![self.layer.clone()], args);
        spec.names.resolv_conf = "nameserver 127.0.0.11\n".into();
        spec
    }

    /// The specification of a container that runs a shell script.
    pub(crate) fn shell(&self, id: &str, script: &str) -> ContainerSpec {
        self.spec(id, &["/bin/sh", "-c", script])
    }

    /// The specification of a container that runs the probe. Contains the host's libraries, because the probe may be
    /// linked to them; a virtual machine only has those that its programs need.
    pub(crate) fn probe(&self, id: &str, program: &str) -> ContainerSpec {
        let mut spec = self.spec(id, &[program, "probe"]);
        let bind = |source: &str, target: &str| skep_runtime::Mount::bind(source, target, true);
        let libraries = [("/usr/lib", "/usr/lib"), ("/usr/lib", "/lib"), ("/usr/lib64", "/lib64")];
        let there = libraries.into_iter().filter(|(source, _)| Path::new(source).exists());
        spec.filesystem.mounts =
            [(BINARY, "/probe")].into_iter().chain(there).map(|(source, target)| bind(source, target)).collect();
        spec
    }

    /// Creates a container and starts it. Returns the id of its process 1.
    pub(crate) async fn start(&self, spec: &ContainerSpec) -> Result<i32> {
        self.runtime.create(spec).await?;
        Ok(self.runtime.start(&spec.id).await?.pid)
    }

    /// Waits for the end of a container, with a deadline.
    pub(crate) async fn wait(&self, id: &str) -> Result<Exit> {
        Ok(tokio::time::timeout(TIMEOUT, self.runtime.wait(id)).await.context("wait")??)
    }

    /// Runs a container until it has ended, and removes it. Returns its exit status and output.
    pub(crate) async fn run(&self, spec: &ContainerSpec) -> Result<(Exit, Vec<String>)> {
        self.runtime.create(spec).await?;
        let started = self.runtime.start(&spec.id).await;
        let exit = self.wait(&spec.id).await?;
        let lines = self.lines(&spec.id).await?;
        self.runtime.remove(&spec.id).await?;
        started?;
        Ok((exit, lines))
    }

    pub(crate) async fn lines(&self, id: &str) -> Result<Vec<String>> {
        let mut reader = self.runtime.logs(id);
        let mut out = Vec::new();
        while let Some(line) = reader.next().await {
            out.push(String::from_utf8(line?.bytes)?);
        }
        Ok(out)
    }

    /// Waits until a container has printed this line.
    pub(crate) async fn printed(&self, id: &str, wanted: &str) -> Result<()> {
        let mut reader = self.runtime.logs(id).follow(true);
        let search = async {
            while let Some(line) = reader.next().await {
                if line?.bytes == wanted.as_bytes() {
                    return Ok(());
                }
            }
            bail!("the container ended without printing {wanted:?}")
        };
        tokio::time::timeout(TIMEOUT, search).await.context("waiting for output")?
    }

    /// Everything that is left on the host of this fixture's containers.
    pub(crate) fn traces(&self) -> Vec<String> {
        let mut out = Vec::new();
        let parent = &self.config.cgroup_parent;
        out.extend(cgroups(parent).iter().flat_map(|group| groups_of_containers(group)));
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        // Compares the end of the path, because another fixture's name may have the same beginning.
        let ours = |line: &&str| [' ', '/'].iter().any(|end| line.contains(&format!("{parent}{end}")));
        out.extend(mounts.lines().filter(ours).map(|line| format!("mount {line}")));
        for directory in [&self.config.run_dir, &self.config.state_dir] {
            out.extend(
                fs::read_dir(directory)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .filter(|entry| entry.file_name() != SKELETON)
                    .map(|entry| format!("file {}", entry.path().display())),
            );
        }
        out.extend(written_below(&self.config.state_dir.join(SKELETON)));
        let own = format!("{}/", self.config.run_dir.display());
        for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let line = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
            // The zygote runs as long as its runtime.
            let ours = line.contains("shim\0") && line.contains(&own);
            if ours && !line.starts_with("skep\0shim\0zygote\0") {
                out.push(format!("process {}: {}", process.path().display(), line.replace('\0', " ")));
            }
        }
        out
    }
}

/// The runtime's lowest layer, which containers must not change.
const SKELETON: &str = ".skeleton";

/// Whether this is the unchanged link `etc/mtab` of the skeleton.
fn is_mtab(path: &Path) -> bool {
    path.ends_with("etc/mtab") && fs::read_link(path).is_ok_and(|target| target == Path::new("/proc/mounts"))
}

/// Files that are not empty.
fn written_below(directory: &Path) -> Vec<String> {
    let mut out = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(found) if found.is_dir() => out.extend(written_below(&entry.path())),
            Ok(found) if found.is_file() && found.len() == 0 => {}
            Ok(found) if found.is_symlink() && is_mtab(&entry.path()) => {}
            other => out.push(format!("in the skeleton {}: {other:?}", entry.path().display())),
        }
    }
    out
}

/// Checks on drop that the runtime's zygote and cgroups are removed.
struct End(String);

impl Drop for End {
    fn drop(&mut self) {
        let left = || (zygotes(&self.0), cgroups(&self.0));
        let start = Instant::now();
        while !std::thread::panicking() && left() != (vec![], vec![]) {
            assert!(start.elapsed() < TIMEOUT, "left behind by the runtime: {:?}", left());
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The directories of a top-level cgroup, in all hierarchies that have it.
pub(crate) fn cgroups(name: &str) -> Vec<PathBuf> {
    let roots = fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten().map(|entry| entry.path());
    roots.chain(["/sys/fs/cgroup".into()]).map(|root| root.join(name)).filter(|path| path.exists()).collect()
}

/// The cgroups below `parent`, except those of all shims and all containers.
fn groups_of_containers(parent: &Path) -> Vec<String> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()) && entry.file_name() != "shims")
        .flat_map(|entry| match entry.file_name() == "workloads" {
            true => groups_of_containers(&entry.path()),
            false => vec![format!("cgroup {}", entry.path().display())],
        })
        .collect()
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let runtime = self.runtime.clone();
        let clean = std::thread::spawn(move || {
            let executor = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            executor.block_on(async {
                for id in runtime.list().await.unwrap_or_default() {
                    let _ = runtime.remove(&id).await;
                }
            });
        });
        let _ = clean.join();
        let left = self.traces();
        for directory in [&self.config.run_dir, &self.root] {
            let _ = fs::remove_dir_all(directory);
        }
        if !std::thread::panicking() {
            assert!(left.is_empty(), "left behind: {left:#?}");
        }
    }
}

/// Creates a small image with busybox and user accounts.
fn busybox(layer: &Path) -> Result<()> {
    for directory in ["bin", "etc", "tmp", "proc", "sys", "dev", "root", "home"] {
        fs::create_dir_all(layer.join(directory))?;
    }
    fs::copy("/usr/bin/busybox", layer.join("bin/busybox")).context("install the package busybox-static")?;
    for applet in [
        "sh", "ls", "cat", "true", "false", "sleep", "echo", "id", "env", "mount", "mknod", "dd", "ps", "kill",
        "hostname", "yes", "head", "readlink", "stat", "touch", "rm", "mkdir", "wc", "tail", "grep", "df", "trap",
        "ln", "chmod", "od", "test", "unshare",
    ] {
        symlink("busybox", layer.join("bin").join(applet))?;
    }
    fs::write(
        layer.join("etc/passwd"),
        "root:x:0:0::/root:/bin/sh\n1000:x:0:0::/root:/bin/sh\napp:x:1001:1002::/home:/bin/sh\n",
    )?;
    fs::write(layer.join("etc/group"), "root:x:0:\napp:x:1002:\nextra:x:29:app\n")?;
    Ok(())
}

/// Process id of a container's shim.
pub(crate) fn shim_pid(config: &Config, id: &str) -> Result<i32> {
    pid_in(&config.run_dir.join(id).join("shim.json"))
}

/// Process id of a container's process 1.
pub(crate) fn init_pid(config: &Config, id: &str) -> Result<i32> {
    pid_in(&config.run_dir.join(id).join("init.json"))
}

fn pid_in(path: &Path) -> Result<i32> {
    let text = fs::read_to_string(path)?;
    // The first line contains the checksum.
    let value: serde_json::Value = serde_json::from_str(text.lines().last().context("an empty file")?)?;
    Ok(i32::try_from(value["pid"].as_i64().context("no pid")?)?)
}

/// The zygotes of this cgroup parent.
pub(crate) fn zygotes(parent: &str) -> Vec<i32> {
    let line = format!("skep\0shim\0zygote\0/{parent}\0");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ours = processes.filter(|process| {
        fs::read_to_string(process.path().join("cmdline")).is_ok_and(|found| found.starts_with(&line))
    });
    ours.filter_map(|process| process.file_name().to_str()?.parse().ok()).filter(|pid| alive(*pid)).collect()
}

/// Whether a process exists and is not a zombie.
pub(crate) fn alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Whether the host only has cgroup version 2.
pub(crate) fn unified() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// Whether this controller can limit containers on this host. Prints a message if not.
pub(crate) fn limits(controller: &str) -> bool {
    let text = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let there =
        Path::new("/sys/fs/cgroup").join(controller).exists() || text.split_whitespace().any(|name| name == controller);
    if !there {
        println!("UNTESTED: limits, no {controller} controller here");
    }
    there
}
