//! Matches a compiled regular expression byte by byte, so that a match can pause anywhere.

use std::time::Instant;

use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;

/// The clock is read after this many visits of states.
const CHECK_INTERVAL: usize = 4096;

/// How far the match of a line has come. After a result, it is ready for the next line of the same automaton.
#[derive(Default)]
pub(super) struct MatchProgress {
    /// The position in the line.
    at: usize,
    /// The states at that position.
    current: Vec<StateID>,
    /// The positions that were begun, in all lines.
    round: usize,
    /// The round in which each state was last visited.
    visited: Vec<usize>,
}

/// Whether a part of `line` matches. `None`: the deadline has passed, and a call with the same `progress` continues.
pub(super) fn is_match(automaton: &NFA, line: &[u8], progress: &mut MatchProgress, deadline: Instant) -> Option<bool> {
    let MatchProgress { at: paused_at, current, round, visited } = progress;
    visited.resize(automaton.states().len(), 0);
    let (mut next, mut visits) = (Vec::new(), 0);
    for at in std::mem::take(paused_at)..=line.len() {
        if visits > CHECK_INTERVAL {
            if Instant::now() >= deadline {
                *paused_at = at;
                return None;
            }
            visits = 0;
        }
        *round += 1;
        let byte = line.get(at).copied();
        if !byte.is_some_and(continues_character) {
            current.push(automaton.start_anchored());
        }
        while let Some(id) = current.pop() {
            visits += 1;
            if std::mem::replace(&mut visited[id.as_usize()], *round) == *round {
                continue;
            }
            match automaton.state(id) {
                State::ByteRange { trans } => next.extend(trans.matches(line, at).then_some(trans.next)),
                State::Sparse(transitions) => next.extend(transitions.matches(line, at)),
                State::Dense(transitions) => next.extend(transitions.matches(line, at)),
                State::Look { look, next: after } => {
                    current.extend(automaton.look_matcher().matches(*look, line, at).then_some(*after));
                }
                State::Union { alternates } => current.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => current.extend([*alt1, *alt2]),
                State::Capture { next: after, .. } => current.push(*after),
                State::Fail => {}
                State::Match { .. } => {
                    current.clear();
                    return Some(true);
                }
            }
        }
        std::mem::swap(current, &mut next);
    }
    Some(false)
}

/// Whether a byte of UTF-8 is not the first of its character. No match begins there.
fn continues_character(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use regex_automata::meta::Regex;

    use super::*;

    #[test]
    fn it_selects_the_same_lines_as_the_library() {
        let patterns =
            ["", "^$", "a", "^a+$", r"\bÄrger\b", r"(?i)äRGER \d{3}$", "(x|ab)*c", r"\B", r"[^a]\s", "a{2,3}b"];
        let lines = ["", "a", "aab", "aaa", "ababc", "viel Ärger 500", "VerÄrgert", "ä", "ä b", "x"];
        for pattern in patterns {
            let (automaton, regex) = (NFA::new(pattern).unwrap(), Regex::new(pattern).unwrap());
            let mut progress = MatchProgress::default();
            for line in lines {
                let is_match = is_match(&automaton, line.as_bytes(), &mut progress, Instant::now());
                assert_eq!(is_match, Some(regex.is_match(line)), "{pattern} in {line}");
            }
        }
    }

    #[test]
    fn a_match_pauses_and_continues_within_a_line() {
        let (automaton, mut progress) = (NFA::new("^x(?:ab)*y").unwrap(), MatchProgress::default());
        for (end, expected) in [("y", true), ("ay", false)] {
            let line = format!("x{}{end}", "ab".repeat(10_000));
            let mut attempts = (0..).map(|_| is_match(&automaton, line.as_bytes(), &mut progress, Instant::now()));
            assert_eq!(attempts.next(), Some(None));
            assert_eq!(attempts.flatten().next(), Some(expected));
        }
    }
}
