//! Reduces a script to what is needed for a violation.

use itertools::Itertools as _;

use crate::{RunOptions, Violation, run};

/// A script with the same violation, which has it no longer if it loses any line, service or setting.
pub fn shrink(script: &str, violation: Violation) -> String {
    let options = RunOptions { compare: violation == Violation::PlannersDiffer, trace: false };
    let fails = |lines: &Vec<String>| {
        run(&lines.join("\n"), options).is_ok_and(|outcome| outcome.violations.contains(&violation))
    };
    let mut lines: Vec<String> = script.lines().map(String::from).collect();
    loop {
        let before = lines.clone();
        // From the end, because later lines depend on earlier ones. The first one stays: without nodes, all fails.
        for at in (1..lines.len()).rev() {
            lines = Some(replaced(&lines, at, None)).filter(fails).unwrap_or(lines);
        }
        for at in 0..lines.len() {
            while let Some(next) =
                simpler(&lines[at]).into_iter().map(|line| replaced(&lines, at, Some(line))).find(fails)
            {
                lines = next;
            }
        }
        if lines == before {
            return lines.join("\n");
        }
    }
}

fn replaced(lines: &[String], at: usize, line: Option<String>) -> Vec<String> {
    [&lines[..at], line.as_slice(), &lines[at + 1..]].concat()
}

/// The line with fewer nodes, or without one of its services or settings.
fn simpler(line: &str) -> Vec<String> {
    match line.split_once(' ') {
        Some(("nodes", count)) => (1..count.parse().unwrap_or(0)).map(|fewer| format!("nodes {fewer}")).collect(),
        Some((verb, rest)) => {
            let shorter = [without_one(rest, " + ", |_| true), without_one(rest, " ", |word| word.contains('='))];
            shorter.iter().flatten().filter(|rest| !rest.is_empty()).map(|rest| format!("{verb} {rest}")).collect()
        }
        None => Vec::new(),
    }
}

fn without_one(text: &str, separator: &str, is_optional: fn(&str) -> bool) -> Vec<String> {
    let parts: Vec<&str> = text.split(separator).collect();
    let optional = parts.iter().copied().positions(is_optional);
    optional.map(|at| [&parts[..at], &parts[at + 1..]].concat().join(separator)).collect()
}
