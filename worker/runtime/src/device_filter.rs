//! Limits which devices the processes of a version 2 cgroup can use. `cgroup` calls it for each new container.
//!
//! Version 1 takes rules such as `c 189:* rwm` in a file. Version 2 runs an eBPF program for each access instead, so
//! this module compiles the same rules to a program. The numbers are from `linux/bpf.h` and RFC 9669.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// Offsets of the fields of `bpf_cgroup_dev_ctx`, the program's argument. The first field is `access << 16 | type`.
const ACCESS_AND_TYPE: i16 = 0;
const MAJOR: i16 = 4;
const MINOR: i16 = 8;

/// Commands of bpf(2), and values of their arguments.
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
const BPF_F_ALLOW_MULTI: u32 = 2;

/// Allows access to a set of devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeviceRule {
    devices: DeviceSet,
    /// Bits of `BPF_DEVCG_ACC_*`.
    access: u32,
}

/// The devices that a rule applies to. `None` matches each value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeviceSet {
    /// A value of `BPF_DEVCG_DEV_*`.
    kind: Option<u32>,
    major: Option<u32>,
    minor: Option<u32>,
}

impl DeviceRule {
    /// Parses the form `c 189:* rwm`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [kind, numbers, access] = words[..] else { return None };
        let kind = match kind {
            "a" => None,
            "b" => Some(1),
            "c" => Some(2),
            _ => return None,
        };
        let (major, minor) = numbers.split_once(':')?;
        let number = |text: &str| (text != "*").then(|| text.parse()).transpose().ok();
        let devices = DeviceSet { kind, major: number(major)?, minor: number(minor)? };
        let access = access.chars().try_fold(0, |bits, letter| Some(bits | 1 << "mrw".find(letter)?))?;
        (access != 0).then_some(DeviceRule { devices, access })
    }
}

/// `struct bpf_insn` on a little-endian machine.
#[repr(C)]
struct Instruction {
    opcode: Opcode,
    /// `source << 4 | destination`.
    registers: u8,
    offset: i16,
    immediate: u32,
}

/// The operations that the filter needs. All operands have 32 bits.
#[repr(u8)]
enum Opcode {
    Load = 0x61,
    Set = 0xb4,
    And = 0x54,
    Xor = 0xa4,
    OrRegister = 0x4c,
    SkipIfNotEqual = 0x56,
    Exit = 0x95,
}

/// Whether this process may load filters. Inside another container, for example, it often may not.
pub(crate) fn is_supported() -> bool {
    load(&compile(&[])).is_ok()
}

/// Denies each access that no rule allows, in the cgroup with this directory and its children. The kernel removes the
/// filter together with the cgroup.
pub(crate) fn attach(cgroup: &Path, rules: &[String]) -> io::Result<()> {
    let parse =
        |rule: &String| DeviceRule::parse(rule).ok_or_else(|| io::Error::other(format!("invalid rule {rule:?}")));
    let program = load(&compile(&rules.iter().map(parse).collect::<io::Result<Vec<_>>>()?))?;
    let cgroup = File::open(cgroup)?;
    // With this flag, a child cgroup can add a filter, but can't replace this filter.
    let arguments =
        [cgroup.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned(), BPF_CGROUP_DEVICE, BPF_F_ALLOW_MULTI];
    // SAFETY: these are the first four fields of the command's arguments, and they contain no address.
    unsafe { bpf(BPF_PROG_ATTACH, &arguments) }.map(drop)
}

/// Compiles a program that returns 1 if a rule allows the access, and 0 otherwise.
fn compile(rules: &[DeviceRule]) -> Vec<Instruction> {
    const RESULT: u8 = 0;
    const ARGUMENT: u8 = 1;
    const FIELD: u8 = 2;
    const MISMATCH: u8 = 3;
    let instruction = |opcode, registers, offset, immediate| Instruction { opcode, registers, offset, immediate };
    let return_with = |value| [instruction(Opcode::Set, RESULT, 0, value), instruction(Opcode::Exit, 0, 0, 0)];

    // Rules for the same devices add up, as in version 1.
    let mut merged = BTreeMap::<DeviceSet, u32>::new();
    for rule in rules {
        *merged.entry(rule.devices).or_default() |= rule.access;
    }
    let mut program = Vec::new();
    for (devices, access) in merged {
        // Each condition means `field & mask == value`.
        let conditions = [
            Some((ACCESS_AND_TYPE, !access << 16, 0)),
            devices.kind.map(|kind| (ACCESS_AND_TYPE, 0xffff, kind)),
            devices.major.map(|major| (MAJOR, u32::MAX, major)),
            devices.minor.map(|minor| (MINOR, u32::MAX, minor)),
        ];
        // A rule has only one branch, so that the kernel verifies thousands of rules in linear time.
        program.push(instruction(Opcode::Set, MISMATCH, 0, 0));
        for (offset, mask, value) in conditions.into_iter().flatten() {
            program.extend([
                instruction(Opcode::Load, ARGUMENT << 4 | FIELD, offset, 0),
                instruction(Opcode::And, FIELD, 0, mask),
                instruction(Opcode::Xor, FIELD, 0, value),
                instruction(Opcode::OrRegister, FIELD << 4 | MISMATCH, 0, 0),
            ]);
        }
        program.push(instruction(Opcode::SkipIfNotEqual, MISMATCH, 2, 0));
        program.extend(return_with(1));
    }
    program.extend(return_with(0));
    program
}

fn load(program: &[Instruction]) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Arguments {
        program_type: u32,
        instruction_count: u32,
        instructions: u64,
        licence: u64,
    }
    let arguments = Arguments {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr() as u64,
        licence: c"Apache-2.0".as_ptr() as u64,
    };
    // SAFETY: these are the first fields of the command's arguments, and both addresses are valid during the call.
    let descriptor = unsafe { bpf(BPF_PROG_LOAD, &arguments) }?;
    // SAFETY: the kernel has just opened the descriptor for this process.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Calls bpf(2). The kernel uses zeros for the fields after `arguments`.
///
/// # Safety
/// `arguments` has the layout of `bpf_attr` for this command, and the addresses in it are valid.
unsafe fn bpf<T>(command: libc::c_int, arguments: &T) -> io::Result<i32> {
    // SAFETY: the caller guarantees the layout.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(arguments), size_of::<T>()) };
    i32::try_from(result).ok().filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::print_stdout)]
    use super::*;

    #[test]
    fn rules_are_parsed() {
        let rule = |kind, major, minor, access| Some(DeviceRule { devices: DeviceSet { kind, major, minor }, access });
        for (text, expected) in [
            ("c 189:* rwm", rule(Some(2), Some(189), None, 7)),
            ("b 8:16 r", rule(Some(1), Some(8), Some(16), 2)),
            ("a *:* wm", rule(None, None, None, 5)),
            ("c 1:3", None),
            ("c 1:3 ", None),
            ("c 1:3 rx", None),
            ("p 1:3 r", None),
            ("c -1:3 r", None),
            ("c 1:4294967296 r", None),
        ] {
            assert_eq!(DeviceRule::parse(text), expected, "{text}");
        }
    }

    #[test]
    fn the_kernel_accepts_thousands_of_rules() -> io::Result<()> {
        if !is_supported() {
            println!("UNTESTED: filters for devices, this process can't load eBPF programs");
            return Ok(());
        }
        let rules: Vec<DeviceRule> =
            (0..5000).filter_map(|number| DeviceRule::parse(&format!("c {}:{number} rw", number % 50))).collect();
        load(&compile(&rules)).map(drop)
    }
}
