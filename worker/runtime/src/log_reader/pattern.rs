//! A regular expression that selects lines. Most records of a log are never parsed for it.

use std::sync::Arc;

use regex_automata::meta::Regex;
use regex_automata::util::prefilter::Prefilter;
use regex_automata::{MatchKind, Span};
use regex_syntax::hir::literal::Extractor;

const MAX_CHARS: usize = 1000;
/// The time for a line grows with the size of the compiled expression.
const MAX_COMPILED_BYTES: usize = 512 << 10;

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
    regex: Arc<Regex>,
    /// Finds the texts with which a match can start, as records have them. `None`: there are too many.
    starts: Option<Prefilter>,
}

impl LinePattern {
    /// Compiles an expression.
    pub fn new(text: &str) -> Result<Self, Error> {
        if text.chars().count() > MAX_CHARS {
            return Err(Error::TooLarge);
        }
        let tree = regex_syntax::parse(text).map_err(|error| Error::Syntax(error.into()))?;
        let config = Regex::config().nfa_size_limit(Some(MAX_COMPILED_BYTES));
        let regex = Regex::builder().configure(config).build_from_hir(&tree).map_err(|_| Error::TooLarge)?;
        let mut starts = Extractor::new().extract(&tree);
        starts.optimize_for_prefix_by_preference();
        let starts: Option<Vec<_>> =
            starts.literals().and_then(|all| all.iter().map(|start| as_in_records(start.as_bytes())).collect());
        let starts = starts.and_then(|starts| Prefilter::new(MatchKind::LeftmostFirst, &starts));
        Ok(Self { regex: Arc::new(regex), starts })
    }

    pub(super) fn matches(&self, line: &[u8]) -> bool {
        // A terminal ends its lines with CR LF.
        self.regex.is_match(line.strip_suffix(b"\r").unwrap_or(line))
    }

    /// Those of the whole `records` that may match, and the last one, whose time tells how far the search has come.
    pub(super) fn candidates(&self, records: &[u8]) -> Vec<u8> {
        let Some(starts) = &self.starts else { return records.to_vec() };
        let start_of = |at: usize| memchr::memrchr(b'\n', &records[..at]).map_or(0, |newline| newline + 1);
        let (mut found, last) = (Vec::new(), start_of(records.len().saturating_sub(1)));
        let mut rest = Span { start: 0, end: last };
        while let Some(hit) = starts.find(records, rest) {
            rest.start = memchr::memchr(b'\n', &records[hit.start..]).map_or(last, |newline| hit.start + newline + 1);
            found.extend_from_slice(&records[start_of(hit.start)..rest.start]);
        }
        found.extend_from_slice(&records[last..]);
        found
    }
}

/// A part of a line as JSON has it. `None` if it is empty or has a control character.
fn as_in_records(text: &[u8]) -> Option<Vec<u8>> {
    let escaped = |byte: &u8| matches!(byte, b'"' | b'\\').then_some(b'\\').into_iter().chain([*byte]);
    (!text.is_empty() && text.iter().all(|byte| *byte >= b' ')).then(|| text.iter().flat_map(escaped).collect())
}
