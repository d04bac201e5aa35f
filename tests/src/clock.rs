//! Gives the running daemon of a node another wall clock, without a change of the binary or of the machine's clock.
//!
//! Time namespaces do not cover the wall clock, and a static binary loads no library. But the C library calls
//! `clock_gettime` in the vDSO through a pointer. This module writes a function that adds an offset into the unused end
//! of the daemon's vDSO, and points to that. The daemon keeps the offset until it ends. Other processes of the node
//! keep the real time.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;

/// Whether [`shift`] works on this machine. Prints `UNTESTED` if not.
#[expect(clippy::print_stdout, reason = "tells what a test leaves out")]
pub fn can_shift() -> bool {
    let is_supported = std::env::consts::ARCH == "x86_64";
    if !is_supported {
        println!("UNTESTED: wrong clocks (they need x86-64)");
    }
    is_supported
}

/// Sets the clock of a node's daemon this many days ahead of the real time.
pub fn shift(lab: &Lab, node: &str, days: i64) -> Result<()> {
    let pid = lab.daemon_pid(node).with_context(|| format!("the daemon of {node} does not run"))?;
    lab.pause_daemon(node, true)?;
    let patched = patch(pid, days * 86_400);
    lab.pause_daemon(node, false)?;
    patched.with_context(|| format!("the clock of {node} can't be shifted"))
}

/// The machine code of a `clock_gettime` that adds `seconds` to `CLOCK_REALTIME`.
fn function(seconds: i64) -> Vec<u8> {
    let code: [&[u8]; 8] = [
        &[0xb8, 228, 0, 0, 0], // mov eax, SYS_clock_gettime
        &[0x0f, 0x05],         // syscall
        &[0x85, 0xff],         // test edi, edi
        &[0x75, 13],           // jnz to ret
        &[0x48, 0xb9],         // mov rcx, seconds
        &seconds.to_le_bytes(),
        &[0x48, 0x01, 0x0e], // add [rsi], rcx
        &[0xc3],             // ret
    ];
    code.concat()
}

fn patch(pid: i32, seconds: i64) -> Result<()> {
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let read = |range: &Range<u64>| -> Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(range.end - range.start)?];
        memory.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    };
    let (maps, binary) = (fs::read_to_string(format!("/proc/{pid}/maps"))?, format!("/proc/{pid}/exe"));
    let binary = fs::read_link(binary)?.display().to_string();
    let vdso = maps.lines().find(|line| line.ends_with("[vdso]")).and_then(range).context("there is no vDSO")?;
    let code = function(seconds);
    let place = vdso.end - u64::try_from(code.len())?..vdso.end;
    let before = read(&place)?;
    ensure!(before.iter().all(|byte| *byte == 0) || before[..8] == code[..8], "the vDSO has no unused end");
    memory.write_all_at(&code, place.start)?;
    let original = vdso.start + symbol(&read(&vdso)?, "__vdso_clock_gettime")?;
    // The pointer is in the binary's data that the loader has relocated, which is the last two mappings of its file.
    let mut found = false;
    for data in maps.lines().rev().filter(|line| line.ends_with(&binary)).take(2).filter_map(range) {
        for (address, word) in data.clone().step_by(8).zip(read(&data)?.chunks(8)) {
            if word == original.to_le_bytes() || word == place.start.to_le_bytes() {
                memory.write_all_at(&place.start.to_le_bytes(), address)?;
                found = true;
            }
        }
    }
    ensure!(found, "the binary has no pointer to the vDSO");
    Ok(())
}

/// The addresses in a line of `/proc/PID/maps`.
fn range(line: &str) -> Option<Range<u64>> {
    let (start, end) = line.split(' ').next()?.split_once('-')?;
    Some(u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
}

/// The offset of a symbol in a shared library.
fn symbol(library: &[u8], name: &str) -> Result<u64> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), library)?;
    let listed = Command::new("nm").arg("--dynamic").arg(file.path()).output().context("nm can't be started")?;
    let listed = String::from_utf8(listed.stdout)?;
    let line = listed.lines().find(|line| line.split([' ', '@']).any(|word| word == name));
    let offset = line.and_then(|line| line.split(' ').next()).with_context(|| format!("{name} is not in {listed}"))?;
    Ok(u64::from_str_radix(offset, 16)?)
}
