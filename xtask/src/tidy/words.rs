//! Comments, names and documents use the standard terms. Each banned word has a replacement.

use crate::world::World;

/// Banned words, and what to write instead. In names, `last_words` and `LastWords` count as "last words".
const BANNED: &[(&str, &str)] = &[
    ("afresh", "again, from scratch"),
    ("amendment", "automatic revision"),
    ("amendments", "automatic revisions"),
    ("anew", "again, or a verb such as \"recreate\""),
    ("bury", "remove, reap"),
    ("dispensable", "a name that states the condition"),
    ("farewell", "the last message, the last assignment"),
    ("flaw", "failed check"),
    ("flawed", "failing"),
    ("flawless", "healthy"),
    ("flaws", "failed checks"),
    ("give birth", "spawn, fork"),
    ("goodbye", "the close message, stop"),
    ("hands", "the agent, the engine; as a verb: passes"),
    ("held request", "queued request"),
    ("held requests", "queued requests"),
    ("held successor", "prepared successor"),
    ("held task", "prepared task"),
    ("held tasks", "prepared tasks"),
    ("in the clear", "unencrypted"),
    ("in vain", "without success, timed out"),
    ("is calm", "a name that states the condition"),
    ("laid at", "attributed to"),
    ("last look", "last poll"),
    ("last words", "standard error, the last message"),
    ("newcomer", "new node, new endpoint"),
    ("next look", "next poll"),
    ("objection", "failure reason"),
    ("pardoned", "ignored, allowed"),
    ("patience", "timeout, deadline"),
    ("proven task", "verified task"),
    ("put right", "repair"),
    ("standing", "traffic state, state"),
    ("standings", "traffic states"),
    ("still watched", "still monitored"),
    ("stillborn", "failed before start"),
    ("stood still", "was suspended"),
    ("task is proven", "task is verified"),
    ("tasks are proven", "tasks are verified"),
    ("trial", "canary"),
    ("trials", "canaries, scenarios"),
    ("tryout", "canary request"),
    ("tryouts", "canary requests"),
    ("two looks", "two polls, two checks"),
    ("watched revision", "monitored revision"),
    ("watched until", "monitored until"),
    ("whoever", "the caller, the node: name the subject"),
    ("written down", "recorded, stored"),
];

/// This file contains the banned words.
const EXEMPT: &str = "xtask/src/tidy/words.rs";

/// Returns an error for each banned word.
pub(super) fn check(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    let is_checked = |path: &str| [".rs", ".proto", ".md"].iter().any(|end| path.ends_with(end)) && path != EXEMPT;
    for file in world.files.iter().filter(|file| is_checked(&file.path)) {
        for (number, line) in file.text.lines().enumerate().filter(|(_, line)| !is_serialized_name(line)) {
            let text = separate_words(line);
            for (word, instead) in BANNED.iter().filter(|(word, _)| text.contains(&format!(" {word} "))) {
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
            ("x/a.toml", "# anew", 0),
            ("README.md", "A farewell.", 1),
            (EXEMPT, "anew", 0),
        ] {
            let found = check(&world(vec![krate("skep", "x", &[])], &[(path, text)]));
            assert_eq!(found.len(), count, "{text}: {found:?}");
        }
    }
}
