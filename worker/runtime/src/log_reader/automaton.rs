//! Matches a compiled regular expression byte by byte, so that a budget can end the match anywhere.

use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;

/// The budget is checked after this many bytes: about 10 ms for the largest expression.
const CHECK_INTERVAL: usize = 64;

/// Whether a part of `line` matches. Unwinds when the current budget has ended.
pub(super) fn is_match(automaton: &NFA, line: &[u8]) -> bool {
    // The position at which each state was last visited.
    let mut visited = vec![usize::MAX; automaton.states().len()];
    let (mut current, mut next) = (Vec::<StateID>::new(), Vec::new());
    for at in 0..=line.len() {
        if at.is_multiple_of(CHECK_INTERVAL) {
            skep_budget::checkpoint();
        }
        let byte = line.get(at).copied();
        if !byte.is_some_and(continues_character) {
            current.push(automaton.start_anchored());
        }
        while let Some(id) = current.pop() {
            if std::mem::replace(&mut visited[id.as_usize()], at) == at {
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
                State::Match { .. } => return true,
            }
        }
        std::mem::swap(&mut current, &mut next);
    }
    false
}

/// Whether a byte of UTF-8 is not the first of its character. No match begins there.
fn continues_character(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use regex_automata::meta::Regex;
    use skep_budget::{Budget, Overrun};

    use super::*;

    #[test]
    fn it_selects_the_same_lines_as_the_library() {
        let patterns =
            ["", "^$", "a", "^a+$", r"\bÄrger\b", r"(?i)äRGER \d{3}$", "(x|ab)*c", r"\B", r"[^a]\s", "a{2,3}b"];
        let lines = ["", "a", "aab", "aaa", "ababc", "viel Ärger 500", "VerÄrgert", "ä", "ä b", "x"];
        for pattern in patterns {
            let (automaton, regex) = (NFA::new(pattern).unwrap(), Regex::new(pattern).unwrap());
            for line in lines {
                assert_eq!(is_match(&automaton, line.as_bytes()), regex.is_match(line), "{pattern} in {line}");
            }
        }
    }

    #[test]
    fn a_budget_ends_a_match_within_a_line() {
        let (automaton, time) = (NFA::new("(?:[ab]?){3000}[^ab]").unwrap(), Duration::from_millis(10));
        let matched = Budget::new(time, 1 << 20).run(|| is_match(&automaton, &vec![b'a'; 1 << 20]));
        assert_eq!(matched, Err(Overrun::Time(time)));
    }
}
