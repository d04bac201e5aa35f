//! A regular expression that selects lines. Most records of a log are never parsed for it.
//!
//! The time of a match can reach the size of the expression times the length of the line: seconds, in which the library
//! can't be stopped. So it only gets lines for which that product is small, and [`super::automaton`] gets the others.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use regex_automata::meta::{Cache, Regex};
use regex_automata::nfa::thompson::{Compiler, NFA, WhichCaptures};
use regex_automata::util::prefilter::Prefilter;
use regex_automata::{Input, MatchKind, Span};
use regex_syntax::hir::literal::Extractor;
use regex_syntax::hir::{Hir, HirKind};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::automaton::{self, MatchProgress};

const MAX_CHARS: usize = 1000;
/// So many parts of an expression are tried as the start of a text to look for.
const MAX_PARTS: usize = 16;
/// The size of a compiled expression. A class such as `\w` takes about 20 KiB for each repetition.
const MAX_COMPILED_BYTES: usize = 4 << 20;
/// The library gets only expressions up to this size, because it needs several times as much.
const MAX_SMALL_BYTES: usize = 512 << 10;
/// The memory for the states that a search has seen. A node may have a hundred searches.
const MAX_CACHE_BYTES: usize = 1 << 20;
/// The most states times bytes of a match that can't be stopped: about 10 ms.
const MAX_UNCHECKED_WORK: usize = 1 << 20;

/// A permit for each byte of the larger expressions of this process. Small ones are never refused. Tokens can't take
/// the memory of administrators.
static ADMINISTRATORS_BYTES: Semaphore = Semaphore::const_new(32 << 20);
static TOKENS_BYTES: Semaphore = Semaphore::const_new(32 << 20);

/// Why a text is no [`LinePattern`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text is no regular expression.
    #[error("{0}")]
    Syntax(Box<regex_syntax::Error>),
    /// The text has too many characters.
    #[error("the regular expression is longer than {MAX_CHARS} characters; use a shorter one")]
    TooLong,
    /// The compiled expression would take too much memory.
    #[error(r"the regular expression is too large; use fewer repetitions, or a class such as [0-9A-Za-z_] for \w")]
    TooLarge,
    /// Other searches have the memory for large expressions.
    #[error(r"too many searches have large expressions; try again later, or use [0-9A-Za-z_] for \w")]
    Busy,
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
    automaton: NFA,
    /// `None`: the expression is too large for the library. Its own pool would keep a cache for each thread.
    library: Option<(Regex, Mutex<Cache>)>,
    _memory: SemaphorePermit<'static>,
}

impl Matcher {
    /// A large expression takes its size from `memory`.
    fn new(tree: &Hir, memory: &'static Semaphore) -> Result<Self, Error> {
        // Each group would take memory in each state.
        let config = NFA::config().which_captures(WhichCaptures::None).nfa_size_limit(Some(MAX_COMPILED_BYTES));
        let automaton = Compiler::new().configure(config).build_from_hir(tree).map_err(|_| Error::TooLarge)?;
        let (library, bytes) = match automaton.memory_usage() {
            ..=MAX_SMALL_BYTES => (compile_for_library(tree), 0),
            bytes => (None, u32::try_from(bytes).map_err(|_| Error::TooLarge)?),
        };
        Ok(Self { automaton, library, _memory: memory.try_acquire_many(bytes).map_err(|_| Error::Busy)? })
    }

    fn is_match(&self, line: &[u8], progress: &mut MatchProgress, deadline: Instant) -> Option<bool> {
        let is_short = line.len().saturating_mul(self.automaton.states().len()) <= MAX_UNCHECKED_WORK;
        let Some((regex, cache)) = self.library.as_ref().filter(|_| is_short) else {
            return automaton::is_match(&self.automaton, line, progress, deadline);
        };
        Some(regex.search_half_with(&mut cache.lock(), &Input::new(line).earliest(true)).is_some())
    }
}

fn compile_for_library(tree: &Hir) -> Option<(Regex, Mutex<Cache>)> {
    let config = Regex::config()
        .which_captures(WhichCaptures::Implicit)
        .nfa_size_limit(Some(MAX_SMALL_BYTES))
        .hybrid_cache_capacity(MAX_CACHE_BYTES);
    let regex = Regex::builder().configure(config).build_from_hir(tree).ok()?;
    let cache = Mutex::new(regex.create_cache());
    Some((regex, cache))
}

impl LinePattern {
    /// Compiles an expression for an administrator.
    pub fn new(text: &str) -> Result<Self, Error> {
        Self::for_account(text, "")
    }

    /// Compiles an expression for the account of a token. Empty: for an administrator.
    pub fn for_account(text: &str, account: &str) -> Result<Self, Error> {
        if text.chars().count() > MAX_CHARS {
            return Err(Error::TooLong);
        }
        let tree = regex_syntax::parse(text).map_err(|error| Error::Syntax(error.into()))?;
        let memory = if account.is_empty() { &ADMINISTRATORS_BYTES } else { &TOKENS_BYTES };
        let matcher = Matcher::new(&tree, memory)?;
        let parts = if let HirKind::Concat(parts) = tree.kind() { parts } else { std::slice::from_ref(&tree) };
        // Each match contains a match of each end of the sequence. The longest texts are probably the rarest.
        let ends =
            (0..parts.len().min(MAX_PARTS)).rev().filter_map(|first| starts_of(&Hir::concat(parts[first..].to_vec())));
        let texts = ends.max_by_key(|texts| texts.iter().map(Vec::len).min());
        let required = texts.and_then(|texts| Prefilter::new(MatchKind::LeftmostFirst, &texts));
        Ok(Self { matcher: Arc::new(matcher), required })
    }

    /// `None`: the deadline has passed, and a call with the same `progress` continues.
    pub(super) fn matches(&self, line: &[u8], progress: &mut MatchProgress, deadline: Instant) -> Option<bool> {
        // A terminal ends its lines with CR LF.
        self.matcher.is_match(line.strip_suffix(b"\r").unwrap_or(line), progress, deadline)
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
    fn repeated_classes_are_accepted_up_to_a_limit() -> Result<(), Error> {
        let line = format!("{}@example", "ä".repeat(32));
        for (text, expected) in [(r"\w{20}", true), (r"\w{32}", true), (r"\w{100}", false), (r"[\w.-]{1,64}@\w+", true)]
        {
            let (pattern, mut progress) = (LinePattern::new(text)?, MatchProgress::default());
            let is_match = (0..).find_map(|_| pattern.matches(line.as_bytes(), &mut progress, Instant::now()));
            assert_eq!(is_match, Some(expected), "{text}");
        }
        assert!(matches!(LinePattern::new(r"\w{1000}"), Err(Error::TooLarge)));
        Ok(())
    }

    #[test]
    fn large_expressions_share_their_memory() -> Result<(), Box<dyn std::error::Error>> {
        static MEMORY: Semaphore = Semaphore::const_new(2 << 20);
        let (large, small) = (regex_syntax::parse(r"\w{80}")?, regex_syntax::parse(r"\w+")?);
        let first = Matcher::new(&large, &MEMORY)?;
        assert!(matches!(Matcher::new(&large, &MEMORY), Err(Error::Busy)));
        Matcher::new(&small, &MEMORY)?;
        drop(first);
        Matcher::new(&large, &MEMORY)?;
        Ok(())
    }

    #[test]
    fn a_text_anywhere_in_the_expression_selects_the_records() -> Result<(), Error> {
        for text in ["order-7 ", "[a-z]+-7 ", r"\w+-7 \d+", r"(?i)^\S*ER-7"] {
            let found = LinePattern::new(text)?.candidates(b"order-6 200\norder-7 200\norder-8 200\nlast\n");
            assert_eq!(String::from_utf8_lossy(&found), "order-7 200\nlast\n", "{text}");
        }
        Ok(())
    }
}
