//! Compares the `UNTESTED` lines of a test run with the known ones, because a test that prints such a line passes.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::world::World;

/// File with the known lines, relative to the root. `#` starts a comment, and `*` at the end of a line matches any
/// text.
const KNOWN: &str = ".ci/untested.txt";

/// Fails if the file contains unknown lines.
pub(crate) fn check(found: &Path) -> Result<()> {
    let read = |path: &Path| std::fs::read_to_string(path).with_context(|| format!("{} can't be read", path.display()));
    let difference = compare(&read(&World::root().join(KNOWN))?, &read(found)?);
    for line in &difference.gone {
        println!("tested now, remove it from {KNOWN}: {line}");
    }
    for line in &difference.new {
        println!("not tested any more: {line}");
    }
    match difference.new.len() {
        0 => Ok(()),
        n => {
            bail!("{n} line(s) are new: install what those tests need (`make setup-test`), or add the lines to {KNOWN}")
        }
    }
}

/// The differences between the known lines and those of a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Difference {
    new: Vec<String>,
    gone: Vec<String>,
}

fn compare(known: &str, found: &str) -> Difference {
    let known: Vec<&str> =
        known.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let found: Vec<String> = found.lines().map(|line| plain(line.trim())).filter(|line| !line.is_empty()).collect();
    let fits = |known: &str, line: &str| match known.strip_suffix('*') {
        Some(beginning) => line.starts_with(beginning),
        None => line == known,
    };
    let is_new = |line: &&String| !known.iter().any(|known| fits(known, line));
    let is_gone = |known: &&&str| !found.iter().any(|line| fits(known, line));
    Difference {
        new: found.iter().filter(is_new).cloned().collect(),
        gone: known.iter().filter(is_gone).map(|line| (*line).to_owned()).collect(),
    }
}

/// Decodes text of an XML report.
fn plain(text: &str) -> String {
    [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")]
        .iter()
        .fold(text.to_owned(), |text, (escaped, plain)| text.replace(escaped, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_line_is_told_from_a_known_one() {
        let known = "# this kernel\nUNTESTED: IPv6\n\nUNTESTED: a machine, no kernel above *\n";
        let difference = |new: &[&str], gone: &[&str]| {
            let owned = |lines: &[&str]| lines.iter().map(|line| (*line).to_owned()).collect();
            Difference { new: owned(new), gone: owned(gone) }
        };
        let machine = "UNTESTED: a machine, no kernel above *";
        for (found, expected) in [
            ("UNTESTED: IPv6\nUNTESTED: a machine, no kernel above /x\n", difference(&[], &[])),
            ("", difference(&[], &["UNTESTED: IPv6", machine])),
            ("UNTESTED: IPv6\nUNTESTED: IPv6 routes\n", difference(&["UNTESTED: IPv6 routes"], &[machine])),
            ("UNTESTED: IPv6\nUNTESTED: &quot;x&quot; &amp;lt;", difference(&["UNTESTED: \"x\" &lt;"], &[machine])),
        ] {
            assert_eq!(compare(known, found), expected, "{found}");
        }
    }
}
