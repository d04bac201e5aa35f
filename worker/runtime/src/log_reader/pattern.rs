//! A regular expression that selects lines. Most records of a log are never parsed for it.
//!
//! The time of a match can reach the size of the expression times the length of the line: seconds, in which the library
//! can't be stopped. So it only gets lines for which that product is small, and [`super::automaton`] gets the others.

use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::meta::{Cache, Regex};
use regex_automata::nfa::thompson::{Compiler, NFA, WhichCaptures};
use regex_automata::util::prefilter::Prefilter;
use regex_automata::{Input, MatchKind, Span};
use regex_syntax::hir::literal::Extractor;
use regex_syntax::hir::{Hir, HirKind};

use super::automaton;

const MAX_CHARS: usize = 1000;
/// So many parts of an expression are tried as the start of a text to look for.
const MAX_PARTS: usize = 16;
/// The time for a line grows with the size of the compiled expression.
const MAX_COMPILED_BYTES: usize = 512 << 10;
/// The memory for the states that a search has seen. A node may have a hundred searches.
const MAX_CACHE_BYTES: usize = 1 << 20;
/// The most states times bytes of a match that can't be stopped: about 10 ms.
const MAX_UNCHECKED_WORK: usize = 1 << 20;

/// Why a text is no [`LinePattern`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text is no regular expression.
    #[error("{0}")]
    Syntax(Box<regex_syntax::Error>),
    /// The search would take too much time.
    #[error("the regular expression is too large; use a shorter one with fewer repetitions")]
    TooLarge,
}

/// A regular expression in the syntax of the `regex` crate, which extends that of `grep -E`. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LinePattern {
    matcher: Arc<Matcher>,
    /// Finds texts of which each match has one, as records have them. `None`: there are too many.
    required: Option<Prefilter>,
}

#[derive(Debug)]
struct Matcher {
    regex: Regex,
    /// The library's own pool would keep one for each thread that has ever searched.
    cache: Mutex<Cache>,
    automaton: NFA,
}

impl Matcher {
    /// `None`: the expression is too large.
    fn new(tree: &Hir) -> Option<Self> {
        // Each group would take memory in each state.
        let config = Regex::config()
            .which_captures(WhichCaptures::Implicit)
            .nfa_size_limit(Some(MAX_COMPILED_BYTES))
            .hybrid_cache_capacity(MAX_CACHE_BYTES);
        let regex = Regex::builder().configure(config).build_from_hir(tree).ok()?;
        let config = NFA::config().which_captures(WhichCaptures::None).nfa_size_limit(Some(MAX_COMPILED_BYTES));
        let automaton = Compiler::new().configure(config).build_from_hir(tree).ok()?;
        Some(Self { cache: Mutex::new(regex.create_cache()), regex, automaton })
    }

    fn is_match(&self, line: &[u8]) -> bool {
        if line.len().saturating_mul(self.automaton.states().len()) > MAX_UNCHECKED_WORK {
            return automaton::is_match(&self.automaton, line);
        }
        skep_budget::checkpoint();
        self.regex.search_half_with(&mut self.cache.lock(), &Input::new(line).earliest(true)).is_some()
    }
}

impl LinePattern {
    /// Compiles an expression.
    pub fn new(text: &str) -> Result<Self, Error> {
        if text.chars().count() > MAX_CHARS {
            return Err(Error::TooLarge);
        }
        let tree = regex_syntax::parse(text).map_err(|error| Error::Syntax(error.into()))?;
        let matcher = Matcher::new(&tree).ok_or(Error::TooLarge)?;
        let parts = if let HirKind::Concat(parts) = tree.kind() { parts } else { std::slice::from_ref(&tree) };
        // Each match contains a match of each end of the sequence. The longest texts are probably the rarest.
        let ends =
            (0..parts.len().min(MAX_PARTS)).rev().filter_map(|first| starts_of(&Hir::concat(parts[first..].to_vec())));
        let texts = ends.max_by_key(|texts| texts.iter().map(Vec::len).min());
        let required = texts.and_then(|texts| Prefilter::new(MatchKind::LeftmostFirst, &texts));
        Ok(Self { matcher: Arc::new(matcher), required })
    }

    /// Unwinds when the current budget has ended.
    pub(super) fn matches(&self, line: &[u8]) -> bool {
        // A terminal ends its lines with CR LF.
        self.matcher.is_match(line.strip_suffix(b"\r").unwrap_or(line))
    }

    /// Those of the whole `records` that may match, and the last one, whose time tells how far the search has come.
    pub(super) fn candidates(&self, records: &[u8]) -> Vec<u8> {
        let Some(required) = &self.required else { return records.to_vec() };
        let start_of = |at: usize| memchr::memrchr(b'\n', &records[..at]).map_or(0, |newline| newline + 1);
        let (mut found, last) = (Vec::new(), start_of(records.len().saturating_sub(1)));
        let mut rest = Span { start: 0, end: last };
        while let Some(hit) = required.find(records, rest) {
            rest.start = memchr::memchr(b'\n', &records[hit.start..]).map_or(last, |newline| hit.start + newline + 1);
            found.extend_from_slice(&records[start_of(hit.start)..rest.start]);
        }
        found.extend_from_slice(&records[last..]);
        found
    }
}

/// The texts with which a match can start, as records have them. `None`: there are too many.
fn starts_of(tree: &Hir) -> Option<Vec<Vec<u8>>> {
    let mut starts = Extractor::new().extract(tree);
    starts.optimize_for_prefix_by_preference();
    starts.literals()?.iter().map(|start| as_in_records(start.as_bytes())).collect()
}

/// A part of a line as JSON has it. `None` if it is empty or has a control character.
fn as_in_records(text: &[u8]) -> Option<Vec<u8>> {
    let escaped = |byte: &u8| matches!(byte, b'"' | b'\\').then_some(b'\\').into_iter().chain([*byte]);
    (!text.is_empty() && text.iter().all(|byte| *byte >= b' ')).then(|| text.iter().flat_map(escaped).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_anywhere_in_the_expression_selects_the_records() -> Result<(), Error> {
        for text in ["order-7 ", "[a-z]+-7 ", r"\w+-7 \d+", r"(?i)^\S*ER-7"] {
            let found = LinePattern::new(text)?.candidates(b"order-6 200\norder-7 200\norder-8 200\nlast\n");
            assert_eq!(String::from_utf8_lossy(&found), "order-7 200\nlast\n", "{text}");
        }
        Ok(())
    }
}
