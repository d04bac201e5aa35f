//! Comments, names and documents use the standard terms. Each banned word has a replacement.

use crate::world::World;

/// Banned words, and what to write instead. In names, `last_words` and `LastWords` count as "last words".
const BANNED: &[(&str, &str)] = &[
    ("afresh", "again, from scratch"),
    ("amendment", "automatic revision"),
    ("amendments", "automatic revisions"),
    ("anew", "again, or a verb such as \"recreate\""),
    ("bury", "remove, reap"),
    ("ceiling", "cgroup limit"),
    ("ceilings", "cgroup limits"),
    ("dispensable", "a name that states the condition"),
    ("everything works", "everything is healthy"),
    ("facilities", "backends"),
    ("facility", "backend"),
    ("farewell", "the last message, the last assignment"),
    ("figure", "metric, number, result"),
    ("figures", "metrics, numbers, results"),
    ("flaw", "failed check"),
    ("flawed", "failing"),
    ("flawless", "healthy"),
    ("flaws", "failed checks"),
    ("floating address", "floating IP"),
    ("floating addresses", "floating IPs"),
    ("give birth", "spawn, fork"),
    ("goodbye", "the close message, stop"),
    ("hands", "the agent, the engine; as a verb: passes"),
    ("held request", "queued request"),
    ("held requests", "queued requests"),
    ("held successor", "prepared successor"),
    ("held task", "prepared task"),
    ("held tasks", "prepared tasks"),
    ("hindrance", "node pressure, taint"),
    ("hindrances", "taints"),
    ("in the clear", "unencrypted"),
    ("in vain", "without success, timed out"),
    ("is calm", "a name that states the condition"),
    ("kept copies", "retained copies"),
    ("kept copy", "retained copy"),
    ("laid at", "attributed to"),
    ("last look", "last poll"),
    ("last words", "standard error, the last message"),
    ("lease term", "lease epoch"),
    ("network card", "network interface"),
    ("network cards", "network interfaces"),
    ("newcomer", "new node, new endpoint"),
    ("next look", "next poll"),
    ("node s program", "the node's binary"),
    ("objection", "failure reason"),
    ("objections", "failure reasons"),
    ("older program", "older version"),
    ("opens soon", "a name that states the condition"),
    ("optimised program", "optimised binary"),
    ("owner and standby", "primary and standby"),
    ("owner of volumes", "primary"),
    ("pardoned", "ignored, allowed"),
    ("patience", "timeout, deadline"),
    ("processor", "CPU"),
    ("processors", "CPUs"),
    ("proven task", "verified task"),
    ("put right", "repair"),
    ("site of a task", "volume affinity"),
    ("skep s program", "Skep's binary"),
    ("stack of a token", "restricted stack"),
    ("stack of tokens", "restricted stack"),
    ("stamp", "data version, fingerprint, timestamp"),
    ("stamps", "data versions"),
    ("standing", "traffic state, state"),
    ("standings", "traffic states"),
    ("static program", "static binary"),
    ("still watched", "still monitored"),
    ("stillborn", "failed before start"),
    ("stood still", "was suspended"),
    ("task is proven", "task is verified"),
    ("tasks are proven", "tasks are verified"),
    ("the book", "the documentation"),
    ("this program", "this binary, Skep, the CLI"),
    ("token stack", "restricted stack"),
    ("trial", "canary"),
    ("trials", "canaries, scenarios"),
    ("tryout", "canary request"),
    ("tryouts", "canary requests"),
    ("two looks", "two polls, two checks"),
    ("visitor", "client, user, request"),
    ("visitors", "clients, users, requests"),
    ("watched revision", "monitored revision"),
    ("watched until", "monitored until"),
    ("web page", "dashboard"),
    ("whoever", "the caller, the node: name the subject"),
    ("written down", "recorded, stored"),
];

/// Where a banned word has another meaning: the word, and a part of the path or of the line.
const EXCEPTIONS: &[(&str, &str)] = &[
    // Syslog has facilities.
    ("facility", "log_driver.rs"),
    ("facility", "worker/runtime/src/output.rs"),
    ("facility", "worker/runtime/src/shim/forward.rs"),
    // The HTML element.
    ("figure", "figure.chart"),
    // The key in the settings file, the former flag, and the address of a floating IP.
    ("floating address", "floating-address"),
    ("floating address", "&floating, address"),
    ("floating address", "floating.address"),
    // A field of the crate procfs.
    ("processor", "stat.processor"),
    // A tag of stored restic snapshots.
    ("stamp", "volume-stamp="),
    // Deserializers use serde's trait `Visitor`.
    ("visitor", "cli/compose/src/model/read.rs"),
    ("visitor", "daemon/api/src/protocol/"),
];

/// The endings of the files that are checked.
const CHECKED: &[&str] = &[".rs", ".proto", ".md", ".js", ".mjs", ".html"];

/// This file contains the banned words.
const EXEMPT: &str = "xtask/src/tidy/words.rs";

/// Returns an error for each banned word.
pub(super) fn check(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    let is_checked = |path: &str| CHECKED.iter().any(|end| path.ends_with(end)) && path != EXEMPT;
    for file in world.files.iter().filter(|file| is_checked(&file.path)) {
        for (number, line) in file.text.lines().enumerate().filter(|(_, line)| !is_serialized_name(line)) {
            let text = separate_words(line);
            for (word, instead) in BANNED.iter().filter(|(word, _)| text.contains(&format!(" {word} "))) {
                if is_exception(word, &file.path, line) {
                    continue;
                }
                let message = format!("{}:{}: {word:?} is banned; write: {instead}", file.path, number + 1);
                found.push(message);
            }
        }
    }
    found
}

/// Whether a line sets the name under which a value is stored or sent. Other versions read it, so it can't change.
fn is_serialized_name(line: &str) -> bool {
    line.trim_start().starts_with("#[serde(rename = ")
}

/// Whether [`EXCEPTIONS`] allows a banned word in this line.
fn is_exception(word: &str, path: &str, line: &str) -> bool {
    EXCEPTIONS.iter().any(|(allowed, place)| *allowed == word && (path.contains(place) || line.contains(place)))
}

/// The lower-case words of a line with one space around each, also those inside of names.
fn separate_words(line: &str) -> String {
    let mut text = String::from(" ");
    let mut last_is_lower = false;
    for c in line.chars() {
        if !c.is_alphanumeric() || (c.is_uppercase() && last_is_lower) {
            text.push_str(if text.ends_with(' ') { "" } else { " " });
        }
        if c.is_alphanumeric() {
            text.extend(c.to_lowercase());
        }
        last_is_lower = c.is_lowercase();
    }
    text.push(' ');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn banned_words_are_found_in_comments_names_and_documents() {
        for (path, text, count) in [
            ("x/src/a.rs", "// Planned anew.", 1),
            ("x/src/a.rs", "fn give_birth(last_words: LastWords) {}", 2),
            ("x/src/a.rs", "const STOOD_STILL: u32 = 1;", 1),
            ("x/src/a.rs", "// It answers whoever asks.\n// Whoever it is.", 2),
            ("x/src/a.rs", "// The handshake of a new node renews the key.", 0),
            ("x/src/a.rs", "    #[serde(rename = \"Trial\")]", 0),
            ("x/a.proto", "// Sent in the clear.", 1),
            ("x/a.js", "// The figures of a node.", 1),
            ("x/src/a.rs", "let processor = 1;\nlet cpu = stat.processor;", 1),
            ("daemon/api/src/protocol/json.rs", "// A visitor starts anew.", 1),
            ("x/a.toml", "# anew", 0),
            ("README.md", "A farewell.", 1),
            (EXEMPT, "anew", 0),
        ] {
            let found = check(&world(vec![krate("skep", "x", &[])], &[(path, text)]));
            assert_eq!(found.len(), count, "{text}: {found:?}");
        }
    }
}
