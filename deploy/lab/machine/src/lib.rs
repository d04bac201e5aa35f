//! Runs tests with another kernel in an emulated machine (QEMU without hardware acceleration), and returns their
//! output. Not part of the product.
//!
//! A machine ends with its test, or at a deadline. If it does not finish in time, the CPU registers are read from the
//! emulator, and then a kernel panic is triggered to log the state of all tasks: the guest itself may be unable to
//! report anything.
//!
//! The machine has one CPU. With several CPUs, QEMU before 8.1 sometimes executes an outdated translation of an
//! instruction that the kernel is patching, and then loops in the breakpoint trap while it holds a run queue lock.
#![forbid(unsafe_code)]

mod initramfs;

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use procfs::process::Process;
use serde_json::json;
use skep_guest::Kernel;

pub use initramfs::script;

const EMULATOR: &str = "qemu-system-x86_64";
/// Number of CPUs; see the module's documentation.
const CPUS: &str = "1";
/// Time limit for a run. Booting takes about 15 s.
const DEADLINE: Duration = Duration::from_secs(400);
/// Maximum size of the output in bytes.
const MAX_TRANSCRIPT: u64 = 4 << 20;
/// Time limit for the kernel panic: it writes hundreds of stacks to a serial port.
const PANIC_TIMEOUT: Duration = Duration::from_secs(25);
/// Time limit for a response of the emulator.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of register dumps. A single one can't show whether a CPU is in a loop.
const REGISTER_SAMPLES: usize = 4;
/// Kernel parameters for diagnosis: a non-maskable interrupt causes a panic that logs tasks, memory, timers and CPUs.
/// Without KASLR, addresses in registers are the same in each boot.
const DIAGNOSIS_PARAMETERS: &str = "unknown_nmi_panic panic_print=0x47 nokaslr";

/// Name of the emulator's control socket (QMP).
const MONITOR_SOCKET: &str = "monitor";

/// Finds the downloaded kernel. Prints UNTESTED if it or the emulator is missing. `temporary` is `CARGO_TARGET_TMPDIR`.
///
/// # Errors
/// The directory does not contain exactly one kernel.
#[expect(clippy::print_stdout, reason = "what is not tested is counted from the output of tests")]
pub fn find_kernel(temporary: &Path, what: &str) -> Result<Option<Kernel>> {
    let place = fetched(temporary, "test-kernel");
    let emulator = Command::new(EMULATOR).arg("--version").stdout(Stdio::null()).status();
    let emulates = cfg!(target_arch = "x86_64") && emulator.is_ok_and(|status| status.success());
    let (true, Some(place)) = (emulates, place) else {
        println!("UNTESTED: {what}, no {EMULATOR} or no test-kernel above {}; `make setup-test`", temporary.display());
        return Ok(None);
    };
    Ok(Some(Kernel::unpacked(&place)?))
}

/// Finds a file that `make setup-test` has downloaded to the target directory. With a named target, that is one level
/// higher.
#[must_use]
pub fn fetched(temporary: &Path, name: &str) -> Option<PathBuf> {
    temporary.ancestors().map(|above| above.join(name)).find(|place| place.exists())
}

/// A running machine. It is stopped on drop.
pub struct Machine {
    emulator: Child,
    /// Contains the initramfs, the kernel's console log and the control socket.
    directory: tempfile::TempDir,
}

impl Machine {
    /// Starts a machine. The kernel logs to the first serial port, the tests write to the second one.
    ///
    /// # Errors
    /// The emulator can't be started.
    pub fn boot(kernel: &Kernel, initramfs: &[u8], words: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let initrd = directory.path().join("initramfs");
        std::fs::write(&initrd, initramfs)?;
        let console = directory.path().join("console");
        let emulator = Command::new(EMULATOR)
            .args(["-name", "machine,debug-threads=on"])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"])
            .args(["-accel", "tcg,thread=multi", "-cpu", "max", "-smp", CPUS, "-m", "1024"])
            .arg("-kernel")
            .arg(&kernel.image)
            .arg("-initrd")
            .arg(&initrd)
            .arg("-append")
            .arg(format!("console=ttyS0 loglevel=4 panic=-1 mitigations=off {DIAGNOSIS_PARAMETERS} {words}"))
            .arg("-serial")
            .arg(format!("file:{}", console.display()))
            .args(["-serial", "stdio", "-qmp"])
            .arg(format!("unix:{},server=on,wait=off", directory.path().join(MONITOR_SOCKET).display()))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("failed to start {EMULATOR}"))?;
        Ok(Machine { emulator, directory })
    }

    /// Waits until the machine has shut down, and returns the output of the tests. If it did not shut down properly,
    /// the kernel's log is appended.
    ///
    /// # Errors
    /// The emulator's output can't be read.
    pub fn transcript(mut self) -> Result<String> {
        let started = Instant::now();
        let stdout = self.emulator.stdout.take().context("stdout")?;
        let (sender, receiver) = mpsc::channel();
        // The thread ends with the emulator, which is stopped when `self` is dropped.
        let reader = std::thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = stdout.take(MAX_TRANSCRIPT).read_to_end(&mut bytes);
            let _ = sender.send(bytes);
        });
        let on_time = receiver.recv_timeout(DEADLINE);
        let mut diagnosis = String::new();
        let on_time = on_time.or_else(|_| {
            if let Err(error) = self.diagnose(&mut diagnosis) {
                diagnosis.push_str(&format!("emulator: no answer: {error:#}\n"));
            }
            // The emulator exits after the panic.
            receiver.recv_timeout(PANIC_TIMEOUT)
        });
        self.end();
        let bytes = on_time.or_else(|_| receiver.recv())?;
        let _ = reader.join();
        let mut text = String::from_utf8_lossy(&bytes).replace('\r', "");
        text.push_str(&diagnosis);
        if !text.contains("machine: off") {
            let console = std::fs::read(self.directory.path().join("console")).unwrap_or_default();
            text.push_str(&format!("\nno end after {:?}; the kernel said:\n", started.elapsed()));
            text.push_str(&String::from_utf8_lossy(&console));
        }
        Ok(text)
    }

    /// Reads the CPU registers several times, then triggers the kernel panic that logs the guest's state.
    fn diagnose(&self, diagnosis: &mut String) -> Result<()> {
        diagnosis.push_str(&format!("\nemulator: its threads\n{}", self.threads()));
        let stream = UnixStream::connect(self.directory.path().join(MONITOR_SOCKET))?;
        stream.set_read_timeout(Some(MONITOR_TIMEOUT))?;
        // QMP sends a greeting, one response per line, and events in between.
        let mut lines = BufReader::new(stream.try_clone()?.take(MAX_TRANSCRIPT)).lines();
        let mut execute = |order: serde_json::Value| -> Result<String> {
            writeln!(&stream, "{order}")?;
            for line in &mut lines {
                let answer: serde_json::Value = serde_json::from_str(&line?)?;
                if let Some(value) = answer.get("return").or_else(|| answer.get("error")) {
                    return Ok(value.as_str().map_or_else(|| value.to_string(), |text| text.replace('\r', "")));
                }
            }
            bail!("the emulator closed the connection")
        };
        execute(json!({"execute": "qmp_capabilities"}))?;
        for words in std::iter::repeat_n("info registers -a", REGISTER_SAMPLES).chain(["info lapic", "info pic"]) {
            let order = json!({"execute": "human-monitor-command", "arguments": {"command-line": words}});
            diagnosis.push_str(&format!("emulator: {words}\n{}\n", execute(order)?));
        }
        diagnosis.push_str(&format!("emulator: its threads\n{}", self.threads()));
        execute(json!({"execute": "inject-nmi"}))?;
        Ok(())
    }

    /// State and CPU time (in ticks) of the emulator's threads. They show whether a guest CPU or the emulator itself is
    /// busy.
    fn threads(&self) -> String {
        let tasks = Process::new(self.emulator.id().cast_signed()).and_then(|emulator| emulator.tasks());
        let stats = tasks.into_iter().flatten().filter_map(|task| task.ok()?.stat().ok());
        stats
            .map(|stat| format!("{} ({}): {} {} {}\n", stat.pid, stat.comm, stat.state, stat.utime, stat.stime))
            .collect()
    }

    fn end(&mut self) {
        let _ = self.emulator.kill();
        let _ = self.emulator.wait();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.end();
    }
}
