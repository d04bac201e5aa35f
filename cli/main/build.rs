//! Link options that make the released binary smaller.

use std::process::Command;

/// The first version of glibc that reads packed relocations. With an older one, the binary would crash at its start.
const PACKED_RELOCATIONS: (u32, u32) = (2, 36);

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    // Only rustc's own linker for this architecture knows the options.
    if variable("PROFILE") == "release" && variable("TARGET") == "x86_64-unknown-linux-gnu" {
        // Functions with the same instructions are stored once.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        if glibc_version().is_some_and(|version| version >= PACKED_RELOCATIONS) {
            // Each relocation of the static binary takes one bit.
            println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
        }
    }
}

/// The version of the build machine's glibc, which is linked into the binary.
fn glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}
