//! The processes inside a lab's virtual machine, and the lab's connection to them.
//!
//! `lab-guest boot` is the machine's first process. It mounts file systems, sets up the network, and starts
//! `lab-guest agent`, which runs the daemon and answers the lab on a link of its own. `lab-guest run` and
//! `lab-guest socket` are the other side, in the namespaces that hold the virtual machine.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rustix::mount::{MountFlags, mount, mount_move};
use rustix::process::{WaitOptions, chroot};
use serde::{Deserialize, Serialize};
use skep_common::frames::{self, HEADER, Output};

use crate::topology::Interface;
use crate::{dns_stub, netlink};

/// First argument of all helper commands in this module.
pub const GUEST: &str = "lab-guest";
/// Where the agent listens, on the machine's own link to the lab.
pub(crate) const PORT: u16 = 4000;
/// The machine's address on that link, as the emulator gives it.
pub(crate) const ADDRESS: &str = "10.0.2.15";
/// Where this binary is in the machine.
pub(crate) const BINARY: &str = "/usr/bin/skep";
/// Where the daemon listens in the machine.
const SOCKET: &str = "/run/skep/skep.sock";
/// The daemon's log: the second serial port.
const LOG: &str = "/dev/ttyS1";
/// Size of the copy buffer in bytes.
const CHUNK_SIZE: usize = 64 << 10;
/// How long a machine may take until its agent answers: an emulated one boots in a minute when others do at the same
/// time.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);

/// The agent's first message. It is needed because the emulator accepts connections before the guest does.
const GREETING: &[u8] = b"+";
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to the agent: one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum AgentRequest {
    /// Runs a program with the connection as its standard streams.
    Run(Vec<String>),
    /// Forwards the connection to the daemon's socket.
    Connect,
    /// Kills the daemon. With `flags`, starts another one.
    Daemon { flags: Option<Vec<String>> },
}

/// Entry point of the helper processes for virtual machines. Returns the exit code.
///
/// # Errors
/// The helper command failed.
pub fn guest_main(args: &[String]) -> Result<u8> {
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words[..] {
        ["boot", hostname, now, ref interfaces @ ..] => boot(hostname, now.parse()?, interfaces).map(|()| 0),
        ["agent"] => agent().map(|()| 0),
        ["run", ..] => run(&args[1..]),
        ["socket", path] => serve_socket(Path::new(path)).map(|()| 0),
        ["daemon", "start", ..] => daemon(Some(args[2..].to_vec())).map(|()| 0),
        ["daemon", "stop"] => daemon(None).map(|()| 0),
        _ => bail!("usage: skep {GUEST} boot|agent|run|socket|daemon"),
    }
}

// ---- inside ---------------------------------------------------------------------------------------------------------

/// The main function of process 1. The machine stops when it returns.
fn boot(hostname: &str, now: i64, interfaces: &[&str]) -> Result<()> {
    // Containers need pivot_root(2), which fails on the initramfs but works on a bind mount of it.
    rustix::mount::mount_bind("/", "/mnt").context("/mnt")?;
    std::env::set_current_dir("/mnt")?;
    mount_move(".", "/").context("the root")?;
    chroot(".")?;
    std::env::set_current_dir("/")?;
    let plain = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    for (kind, at, flags) in [
        ("proc", "/proc", plain),
        ("sysfs", "/sys", plain),
        ("devtmpfs", "/dev", MountFlags::NOSUID),
        ("devpts", "/dev/pts", MountFlags::NOSUID | MountFlags::NOEXEC),
        ("tmpfs", "/dev/shm", plain),
        ("tmpfs", "/run", MountFlags::NOSUID | MountFlags::NODEV),
        ("tmpfs", "/tmp", MountFlags::NOSUID | MountFlags::NODEV),
        ("cgroup2", "/sys/fs/cgroup", plain),
    ] {
        fs::create_dir_all(at).with_context(|| at.to_owned())?;
        mount(kind, at, kind, flags, None).with_context(|| format!("failed to mount {at}"))?;
    }
    let mut modules: Vec<_> = fs::read_dir("/modules")?.flatten().map(|entry| entry.path()).collect();
    modules.sort();
    for module in modules {
        // Modules for missing hardware fail to load.
        let _ = rustix::system::finit_module(File::open(module)?.as_fd(), c"", 0);
    }
    // `now` is from before the boot.
    let mut time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec += now;
    let _ = rustix::time::clock_settime(rustix::time::ClockId::Realtime, time);
    rustix::system::sethostname(hostname.as_bytes())?;
    configure_network(interfaces)?;
    fs::write("/etc/resolv.conf", dns_stub::RESOLV_CONF)?;
    dns_stub::start().context("failed to start the DNS stub")?;
    if Path::new("/dev/vda").exists() {
        fs::create_dir_all("/var/lib/skep")?;
        mount("/dev/vda", "/var/lib/skep", "ext4", MountFlags::empty(), None).context("failed to mount the disk")?;
    }
    Command::new(BINARY).args([GUEST, "agent"]).stdin(Stdio::null()).spawn().context("failed to start the agent")?;
    loop {
        // Process 1 becomes the parent of processes whose own parent has ended.
        if rustix::process::wait(WaitOptions::empty()).is_err() {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// An interface as a word of the kernel's command line: `ADDRESS/PREFIX,MTU` or `ADDRESS/PREFIX,MTU,GATEWAY`.
pub(crate) fn interface_argument(interface: &Interface) -> String {
    let gateway = interface.gateway.map(|gateway| format!(",{gateway}")).unwrap_or_default();
    format!("{},{}{gateway}", interface.address, interface.mtu)
}

/// Reads the result of [`interface_argument`].
fn parse_interface(argument: &str) -> Result<Interface> {
    let mut fields = argument.split(',');
    Ok(Interface {
        segment: String::new(),
        address: fields.next().unwrap_or_default().parse()?,
        mtu: fields.next().unwrap_or_default().parse()?,
        gateway: fields.next().map(str::parse).transpose()?,
    })
}

/// Sets up the interfaces on the lab's segments, and one more after them, which leads to the lab itself.
fn configure_network(arguments: &[&str]) -> Result<()> {
    let to_lab = format!("{ADDRESS}/24,1500");
    let interfaces = arguments.iter().copied().chain([to_lab.as_str()]).map(parse_interface);
    let interfaces = interfaces.collect::<Result<Vec<_>>>()?;
    netlink::run(None, async |handle| {
        netlink::set_up(handle, "lo").await?;
        netlink::configure(handle, &interfaces).await
    })
}

fn agent() -> Result<()> {
    let running = Arc::new(Mutex::new(None));
    let listener = TcpListener::bind((ADDRESS, PORT))?;
    for stream in listener.incoming().flatten() {
        let running = Arc::clone(&running);
        std::thread::spawn(move || {
            // The lab sees that the connection ends, and tries again or says so.
            let _ = answer(stream, &running);
        });
    }
    Ok(())
}

fn start_daemon(flags: &[String]) -> Result<Child> {
    let log = File::options().write(true).open(LOG)?;
    let mut settings = rustix::termios::tcgetattr(&log)?;
    settings.make_raw();
    rustix::termios::tcsetattr(&log, rustix::termios::OptionalActions::Now, &settings)?;
    let mut daemon = Command::new(BINARY);
    daemon.arg("daemon").args(flags).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    daemon.spawn().context("failed to start the daemon")
}

fn answer(stream: TcpStream, running: &Mutex<Option<Child>>) -> Result<()> {
    (&stream).write_all(GREETING)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    match serde_json::from_str(&line)? {
        AgentRequest::Connect => {
            let daemon = UnixStream::connect(SOCKET)?;
            let (mut to, mut from) = (daemon.try_clone()?, daemon);
            let mut client = stream.try_clone()?;
            let back = std::thread::spawn(move || {
                let _ = io::copy(&mut from, &mut client);
                let _ = client.shutdown(Shutdown::Write);
            });
            let _ = io::copy(&mut reader, &mut to);
            let _ = to.shutdown(Shutdown::Write);
            let _ = back.join();
            Ok(())
        }
        AgentRequest::Daemon { flags } => {
            let mut running = running.lock();
            if let Some(mut daemon) = running.take() {
                let _ = daemon.kill();
                daemon.wait()?;
            }
            if let Some(flags) = flags {
                *running = Some(start_daemon(&flags)?);
            }
            Ok((&stream).write_all(b"done\n")?)
        }
        AgentRequest::Run(args) => {
            let code = run_program(&args, reader, &stream)?;
            Ok(send(&stream, Output::System, &[code])?)
        }
    }
}

fn run_program(args: &[String], mut input: BufReader<TcpStream>, stream: &TcpStream) -> Result<u8> {
    let (program, rest) = args.split_first().context("no program")?;
    let host = format!("unix://{SOCKET}");
    let mut command = Command::new(program);
    command.args(rest).envs([("SKEP_HOST", &host), ("DOCKER_HOST", &host)]).env("PATH", "/usr/bin");
    let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = match started {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            send(stream, Output::Stderr, format!("{program}: there is no such program\n").as_bytes())?;
            return Ok(super::machine::NOT_FOUND);
        }
        started => started?,
    };
    if let Some(mut stdin) = child.stdin.take() {
        // Ends with the connection.
        std::thread::spawn(move || io::copy(&mut input, &mut stdin));
    }
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    std::thread::scope(|scope| {
        scope.spawn(|| stdout.map(|output| forward(output, Output::Stdout, stream)));
        scope.spawn(|| stderr.map(|output| forward(output, Output::Stderr, stream)));
    });
    Ok(super::machine::exit_code(child.wait()?))
}

fn forward(mut from: impl Read, output: Output, stream: &TcpStream) -> io::Result<()> {
    let mut piece = vec![0; CHUNK_SIZE];
    while let length @ 1.. = from.read(&mut piece)? {
        send(stream, output, &piece[..length])?;
    }
    Ok(())
}

/// Sends a frame in a single write, because there can be two writers.
fn send(mut stream: &TcpStream, output: Output, piece: &[u8]) -> io::Result<()> {
    stream.write_all(&[&frames::header(output, piece.len())[..], piece].concat())
}

// ---- outside --------------------------------------------------------------------------------------------------------

/// A connection to the agent of the machine in these namespaces, once it is up.
fn connect(ask: &AgentRequest) -> Result<TcpStream> {
    let greeted = || -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(("127.0.0.1", PORT))?;
        stream.set_read_timeout(Some(GREETING_TIMEOUT))?;
        stream.read_exact(&mut [0; GREETING.len()]).map(|()| stream)
    };
    let stream = crate::poll(BOOT_TIMEOUT, Duration::from_millis(50), greeted).ok();
    let mut stream = stream.context("the virtual machine is unreachable")?;
    stream.set_read_timeout(None)?;
    stream.write_all(format!("{}\n", serde_json::to_string(ask)?).as_bytes())?;
    Ok(stream)
}

/// Runs a program in the machine, with this process's standard streams.
fn run(args: &[String]) -> Result<u8> {
    let stream = connect(&AgentRequest::Run(args.to_vec()))?;
    let mut input = stream.try_clone()?;
    // Ends with the process.
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut input);
        let _ = input.shutdown(Shutdown::Write);
    });
    let mut reader = BufReader::new(stream);
    let mut piece = vec![0; HEADER];
    loop {
        piece.resize(HEADER, 0);
        reader.read_exact(&mut piece).context("the virtual machine stopped")?;
        let length = u32::from_be_bytes([piece[4], piece[5], piece[6], piece[7]]) as usize;
        piece.resize(HEADER + length, 0);
        reader.read_exact(&mut piece[HEADER..]).context("the virtual machine stopped")?;
        let (output, _) = frames::first(&piece)?.context("no piece")?;
        let content = &piece[HEADER..];
        match output {
            Output::Stdout => io::stdout().write_all(content).and_then(|()| io::stdout().flush())?,
            Output::Stderr | Output::Note => io::stderr().write_all(content)?,
            Output::System => return content.first().copied().context("no exit code"),
        }
    }
}

/// Kills the daemon of the machine. With `flags`, starts another one.
fn daemon(flags: Option<Vec<String>>) -> Result<()> {
    let mut answer = String::new();
    connect(&AgentRequest::Daemon { flags })?.read_to_string(&mut answer)?;
    ensure!(answer == "done\n", "the request to the virtual machine failed: see its log");
    Ok(())
}

/// Forwards a local socket to the daemon's socket while the machine runs.
fn serve_socket(path: &Path) -> Result<()> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    for client in listener.incoming().flatten() {
        std::thread::spawn(move || -> Result<()> {
            let machine = connect(&AgentRequest::Connect)?;
            let (mut from, mut to) = (client.try_clone()?, machine.try_clone()?);
            let there = std::thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            });
            let (mut machine, mut client) = (machine, client);
            let _ = io::copy(&mut machine, &mut client);
            let _ = client.shutdown(Shutdown::Both);
            let _ = there.join();
            Ok(())
        });
    }
    Ok(())
}
