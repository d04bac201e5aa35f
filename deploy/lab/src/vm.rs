//! Nodes as virtual machines, each with a kernel, memory and disk of its own.
//!
//! The emulator runs within the namespaces that a node has anyway, and the guest takes the place of the node on the
//! lab's network. So whatever is done to machines (killed, cut off, taken down) is done to it in the same way.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use skep_guest::{Kernel, Tree};
use skep_net_kernel::rtnl;

use crate::guest::{ADDRESS, BINARY, GUEST, PORT, interface_argument};
use crate::layout::Layout;
use crate::machine::Init;
use crate::topology::{Host, interface_name};
use crate::{Lab, disk, netlink, output, switch, until};

const EMULATOR: &str = "qemu-system-x86_64";
/// Names the directory of an unpacked kernel package.
const KERNEL: &str = "SKEP_LAB_KERNEL";
/// The directory for a downloaded kernel.
const FETCHED: &str = "/var/cache/skep/kernel";
/// The metapackage of Debian's current kernel for virtual machines.
const KERNEL_PACKAGE: &str = "linux-image-cloud-amd64";
/// Bytes of a machine's disk unless the user wants another size.
const DISK: u64 = 4 << 30;
/// Mebibytes of a machine's memory.
const MEMORY: &str = "1024";
/// How long a package may take to be fetched or installed.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a kernel may take to show that it runs with hardware acceleration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Software emulation, which works on every host.
const EMULATION: &str = "tcg,thread=multi";

/// The kernel modules that nodes need, without their dependencies.
const MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_net",
    "virtio_blk",
    "ext4",
    "loop",
    "btrfs",
    "overlay",
    "bridge",
    "br_netfilter",
    "veth",
    "vxlan",
    "tun",
    "macvlan",
    "ipvlan",
    "8021q",
    "wireguard",
    "nf_tables",
    "nft_ct",
    "nft_nat",
    "nft_chain_nat",
    "nft_masq",
    "nft_redir",
    "nft_numgen",
    "nft_hash",
    "nft_log",
    "nft_limit",
    "nft_fib_inet",
    "nft_meta_bridge",
    "nft_reject_inet",
    "nf_conntrack_netlink",
    "nf_conntrack_bridge",
    "ip_vs",
    "ip_vs_rr",
    "sch_netem",
    "sch_prio",
    "cls_u32",
    "sctp",
    "nf_log_syslog",
];

/// Creates the boot files that all machines of a lab share.
pub(crate) fn prepare(layout: &Layout, exe: &Path, outside: Ipv4Addr, say: &mut dyn FnMut(&str)) -> Result<()> {
    let kernel = kernel(exe, say)?;
    say("making the machines' file system from this binary and the kernel's modules");
    let mut tree = Tree::with_busybox()?;
    tree.file(Path::new(BINARY), stripped_binary(exe, layout)?);
    tree.link(Path::new("/init"), BINARY);
    // For scripts: `skep` has the same commands.
    tree.link(Path::new("/usr/bin/docker"), BINARY);
    for tool in ["tc", "ip", "mkfs.btrfs"] {
        if let Some(path) = find(tool) {
            tree.program_at(&path, &Path::new("/usr/bin").join(tool))?;
        }
    }
    tree.modules(&kernel, MODULES)?;
    let settings = format!("insecure-registries = [\"{outside}/32\"]\n");
    tree.file(Path::new("/etc/skep/skep.toml"), settings.into_bytes());
    fs::create_dir_all(layout.state_dir())?;
    fs::write(initramfs(layout), tree.pack())?;
    fs::copy(&kernel.image, kernel_file(layout))?;
    fs::write(accelerator_file(layout), accelerator(&kernel))?;
    Ok(())
}

fn initramfs(layout: &Layout) -> PathBuf {
    layout.state_dir().join("initramfs")
}

fn kernel_file(layout: &Layout) -> PathBuf {
    layout.state_dir().join("kernel")
}

fn accelerator_file(layout: &Layout) -> PathBuf {
    layout.state_dir().join("accelerator")
}

/// This binary, stripped of debug information if possible.
fn stripped_binary(exe: &Path, layout: &Layout) -> Result<Vec<u8>> {
    let small = layout.state_dir().join("binary");
    fs::create_dir_all(layout.state_dir())?;
    let stripped = Command::new("strip").arg("-o").args([&small, exe]).stderr(Stdio::null()).status();
    let from = if stripped.is_ok_and(|status| status.success()) { &small } else { exe };
    let bytes = fs::read(from).with_context(|| from.display().to_string())?;
    let _ = fs::remove_file(&small);
    Ok(bytes)
}

/// Finds the kernel and the emulator. Announces and installs missing packages.
fn kernel(exe: &Path, say: &mut dyn FnMut(&str)) -> Result<Kernel> {
    ensure!(cfg!(target_arch = "x86_64"), "virtual machines need an x86-64 CPU: leave out --vm");
    install(
        &[(EMULATOR, "qemu-system-x86"), ("busybox", "busybox-static"), ("mkfs.ext4", "e2fsprogs"), ("tc", "iproute2")],
        say,
    )?;
    if let Some(place) = std::env::var_os(KERNEL) {
        return Kernel::unpacked(Path::new(&place)).with_context(|| format!("the kernel that {KERNEL} names"));
    }
    // A source checkout has a kernel for its tests.
    if let Some(place) = exe.ancestors().map(|above| above.join("test-kernel")).find(|place| place.exists()) {
        return Kernel::unpacked(&place);
    }
    let place = Path::new(FETCHED);
    if !place.exists() {
        fetch_kernel(place, say)?;
    }
    Kernel::unpacked(place)
}

/// Finds a program on the host.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|directory| directory.join(program)).find(|path| path.exists())
}

fn install(needed: &[(&str, &str)], say: &mut dyn FnMut(&str)) -> Result<()> {
    let is_there = |program: &str| find(program).is_some();
    let missing: Vec<&str> =
        needed.iter().filter(|(program, _)| !is_there(program)).map(|(_, package)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    say(&format!("installing {}", missing.join(", ")));
    let mut install = Command::new("apt-get");
    install.args(["install", "-y", "-qq", "--no-install-recommends"]).args(&missing);
    let hint = format!("install the packages {}", missing.join(", "));
    run(install.env("DEBIAN_FRONTEND", "noninteractive"), &hint)
}

fn fetch_kernel(place: &Path, say: &mut dyn FnMut(&str)) -> Result<()> {
    let hint = format!("unpack a kernel package somewhere and name the directory in {KERNEL}");
    let mut depends = Command::new("apt-cache");
    let found = output_of(depends.args(["depends", KERNEL_PACKAGE]), &hint)?;
    let package = found.lines().find_map(|line| line.trim().strip_prefix("Depends: linux-image-"));
    let package = package.with_context(|| format!("there is no package {KERNEL_PACKAGE}: {hint}"))?;
    let package = format!("linux-image-{package}");
    say(&format!("fetching the kernel {package} (it is not installed)"));
    let new = place.with_extension("new");
    let _ = fs::remove_dir_all(&new);
    fs::create_dir_all(&new)?;
    let mut download = Command::new("apt-get");
    run(download.args(["download", "-qq", "-o", "APT::Sandbox::User=root", &package]).current_dir(&new), &hint)?;
    let archive = fs::read_dir(&new)?.flatten().map(|entry| entry.path()).next().context("nothing was fetched")?;
    run(Command::new("dpkg-deb").arg("-x").args([&archive, &new]), &hint)?;
    fs::remove_file(archive)?;
    Ok(fs::rename(new, place)?)
}

fn run(command: &mut Command, hint: &str) -> Result<()> {
    output_of(command, hint).map(drop)
}

fn output_of(command: &mut Command, hint: &str) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let taken = std::mem::replace(command, Command::new(""));
    let output = output(taken, FETCH_TIMEOUT).with_context(|| format!("{program} can't be run: {hint}"))?;
    if !output.status.success() {
        bail!("{program}: {}; or {hint}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Chooses hardware virtualisation if a kernel boots with it, and emulation otherwise. Nested virtualisation can only
/// be detected by trying it.
fn accelerator(kernel: &Kernel) -> &'static str {
    if fs::File::options().read(true).write(true).open("/dev/kvm").is_err() {
        return EMULATION;
    }
    let mut emulator = Command::new(EMULATOR);
    emulator.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-accel", "kvm", "-m", "256"]);
    emulator.arg("-kernel").arg(&kernel.image).args(["-append", "console=ttyS0 panic=-1", "-serial", "stdio"]);
    // Without a root file system the kernel says so and panics, which ends the emulator.
    let is_usable = output(emulator, PROBE_TIMEOUT).is_ok_and(|output| {
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("Kernel panic")
    });
    if is_usable { "kvm" } else { EMULATION }
}

impl Lab {
    /// Starts the virtual machine of a node, in its namespaces, on its cables.
    pub(crate) fn start_guest(&self, host: &Host) -> Result<()> {
        let node = host.name.as_str();
        let (layout, machine) = (&self.layout, self.init(node)?);
        let disk = layout.disk_file(node);
        if !disk.exists() {
            fs::create_dir_all(layout.node_data_dir(node))?;
            disk::format(&disk, self.record.disk.unwrap_or(DISK), disk::FileSystem::Ext4)?;
        }
        let file = |path: PathBuf| format!("path={}", path.display());
        let interfaces: Vec<String> = host.interfaces.iter().map(interface_argument).collect();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let directory = layout.run_dir().join(node);
        let mut emulator = machine.command(&self.record.exe, EMULATOR);
        emulator
            .args(["-name", node, "-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"])
            .args(["-accel", &fs::read_to_string(accelerator_file(layout))?, "-cpu", "max", "-smp", "1", "-m", MEMORY])
            .arg("-kernel")
            .arg(kernel_file(layout))
            .arg("-initrd")
            .arg(initramfs(layout))
            .args([
                "-append",
                &format!(
                    "console=ttyS0 loglevel=4 panic=-1 mitigations=off -- {GUEST} boot {node} {now} {}",
                    interfaces.join(" ")
                ),
            ])
            .args(["-chardev", &format!("file,id=console,append=on,{}", file(directory.join("console")))])
            .args(["-chardev", &format!("file,id=log,append=on,{}", file(layout.log(node)))])
            .args(["-serial", "chardev:console", "-serial", "chardev:log"])
            .args(network_arguments(host))
            .args(["-netdev", &format!("user,id=own,restrict=on,hostfwd=tcp:127.0.0.1:{PORT}-{ADDRESS}:{PORT}")])
            .args(["-device", "virtio-net-pci,netdev=own"])
            .args(["-drive", &format!("file={},format=raw,if=virtio,cache=unsafe", disk.display())])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(directory.join("emulator"))?);
        emulator.spawn().with_context(|| format!("{EMULATOR} could not be started"))?;
        join(&machine, host).with_context(|| {
            let words = fs::read_to_string(directory.join("emulator")).unwrap_or_default();
            format!("the virtual machine of {node} did not start: {}", words.trim())
        })
    }

    /// Runs a helper in the namespaces of a node's virtual machine.
    pub(crate) fn guest(&self, node: &str, words: &[&str]) -> Result<Command> {
        let exe = &self.record.exe;
        let mut command = self.init(node)?.command(exe, &exe.to_string_lossy());
        command.arg(GUEST).args(words);
        Ok(command)
    }

    /// The path of a program inside the virtual machine.
    pub(crate) fn program_in_guest<'a>(&self, program: &'a str) -> &'a str {
        if Path::new(program) == self.record.exe { BINARY } else { program }
    }
}

/// The emulator's arguments for the interfaces of a node. Each has a TAP device.
fn network_arguments(host: &Host) -> Vec<String> {
    let mut arguments = Vec::new();
    for (index, interface) in host.interfaces.iter().enumerate() {
        let [a, b, c, d] = interface.address.addr().octets();
        arguments.extend([
            "-netdev".to_owned(),
            format!("tap,id=lab{index},ifname=tap{index},script=no,downscript=no"),
            "-device".to_owned(),
            format!("virtio-net-pci,netdev=lab{index},mac=02:54:{a:02x}:{b:02x}:{c:02x}:{d:02x}"),
        ]);
    }
    arguments
}

/// Bridges each cable of a node with the TAP device of the guest's interface.
fn join(machine: &Init, host: &Host) -> Result<()> {
    for index in 0..host.interfaces.len() {
        let tap = format!("tap{index}");
        let find_tap = || switch::on(machine, async |handle| Ok(rtnl::index(handle, &tap).await.ok())).transpose();
        until(PROBE_TIMEOUT, &format!("the emulator's link {tap}"), find_tap)??;
        switch::on(machine, async |handle| {
            let bridge = netlink::add_bridge(handle, &format!("br{index}")).await?;
            for port in [&tap, &interface_name(index)] {
                netlink::attach(handle, port, bridge).await?;
                netlink::set_up(handle, port).await?;
            }
            Ok(())
        })?;
    }
    Ok(())
}
