//! Checks that pure crates use no I/O, no clock and no random numbers. Their dependencies have to be in a list, and the
//! rule searches their code for functions of the standard library that are not pure.

use crate::source::{code, lines_with};
use crate::world::World;

const PURE: &[&str] = &[
    "skep-state",
    "skep-domain",
    "skep-admission",
    "skep-plan",
    "skep-stacks",
    "skep-health",
    "skep-lifecycle",
    "skep-replay",
    "skep-nftables",
    "skep-net-plan",
];

/// Libraries of data structures, encodings and calendars.
const MAY_USE: &[&str] = &[
    "croner",
    "fnv",
    "imbl",
    "ipnet",
    "jiff",
    "prost",
    "prost-types",
    "rangemap",
    "serde",
    "serde_json",
    "shlex",
    "thiserror",
    "x509-parser",
    "zstd",
];

/// Words that pure code must not contain, and what they give access to.
const IMPURE_WORDS: &[(&str, &str)] = &[
    ("std::fs", "files"),
    ("skep_common::file", "files"),
    ("std::io::stdin", "the terminal"),
    ("std::process", "processes"),
    ("std::thread", "threads"),
    ("std::env", "the environment"),
    ("TcpStream", "sockets"),
    ("TcpListener", "sockets"),
    ("UdpSocket", "sockets"),
    ("UnixStream", "sockets"),
    ("UnixListener", "sockets"),
    ("std::os::unix::net", "sockets"),
    ("SystemTime", "the clock: take the time as a parameter"),
    ("Instant::now", "the clock: take the time as a parameter"),
    ("Timestamp::now", "the clock: take the time as a parameter"),
    ("ZonedDateTime::now", "the clock: take the time as a parameter"),
    ("TimeZone::system", "the configuration of the host"),
    ("RandomState", "randomness: use a BTreeMap, whose order is the same on every node"),
];

pub(super) fn check(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    for krate in world.crates.iter().filter(|krate| PURE.contains(&krate.name.as_str())) {
        let outside =
            krate.dependencies.iter().filter(|dependency| !world.crates.iter().any(|krate| krate.name == **dependency));
        for dependency in outside.filter(|dependency| !MAY_USE.contains(&dependency.as_str())) {
            wrong.push(format!("{}/Cargo.toml: {} is pure and must not depend on {dependency}", krate.dir, krate.name));
        }
    }
    for (krate, file) in world.rust() {
        // Tests may read files and clocks.
        let product = file.path.strip_prefix(&krate.dir).is_some_and(|rest| rest.starts_with("/src/"));
        if !PURE.contains(&krate.name.as_str()) || !product || file.path.ends_with("tests.rs") {
            continue;
        }
        let code = code(&file.text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (word, what) in IMPURE_WORDS {
            for line in lines_with(code, word) {
                wrong.push(format!("{}:{line}: {} is pure; {word} reaches {what}", file.path, krate.name));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_pure_crate_uses_no_files_clocks_or_sockets() {
        let table = [
            ("skep-plan", "fn f(now: u64) -> u64 { now }", true),
            ("skep-plan", "// SystemTime is not used\nconst T: &str = \"std::fs\";", true),
            ("skep-plan", "use std::net::Ipv4Addr;", true),
            ("skep-plan", "fn f() { SystemTime::now(); }", false),
            ("skep-plan", "use std::fs::File;", false),
            ("skep-plan", "fn f() {}\n#[cfg(test)]\nmod tests {\n use std::fs;\n}", true),
            ("skep-netdrv", "use std::fs::File;", true),
        ];
        for (name, text, fine) in table {
            let wrong = check(&world(vec![krate(name, "x", &[])], &[("x/src/lib.rs", text)]));
            assert_eq!(wrong.is_empty(), fine, "{text}: {wrong:?}");
        }
    }

    #[test]
    fn a_pure_crate_depends_on_data_structures_only() {
        for (dependency, fine) in [("imbl", true), ("tokio", false), ("rustix", false), ("rand", false)] {
            let wrong = check(&world(vec![krate("skep-state", "x", &[dependency])], &[]));
            assert_eq!(wrong.is_empty(), fine, "{dependency}: {wrong:?}");
        }
    }
}
