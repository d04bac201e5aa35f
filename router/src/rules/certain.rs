//! What is certain about a path, whichever server reads it.
//!
//! Servers differ in how often they decode, in what separates or ends a segment, and in the order of these steps. So
//! this module imitates none of them, and relies only on what they have in common: they read from left to right, they
//! take plain characters for part of a name, and only a segment of dots leads back. Any other character may mean
//! anything, so nothing is certain after it.

use std::borrow::Cow;

use percent_encoding::percent_decode;

/// How often a path may be encoded. A URL inside a path is encoded twice.
const MAX_ENCODINGS: usize = 4;
/// Servers keep these characters or remove them. Some read `+` as a space.
const PADDING: [char; 3] = ['.', ' ', '+'];

/// A decoded path in which no later part can undo an earlier one.
pub(super) struct DescendingPath(String);

impl DescendingPath {
    /// `None`: a server might find the segment `..` in `path`.
    pub(super) fn new(path: &str) -> Option<Self> {
        let text = decode(without_session(path))?;
        // The text between names. Dots that touch a name are part of it, as in `v1..v2`.
        let mut gaps = text.split(is_plain).map(|gap| gap.trim_start_matches('.'));
        let last = gaps.next_back();
        let may_ascend = gaps.map(|gap| gap.trim_end_matches('.')).chain(last).any(|gap| possible_dots(gap) > 1);
        (!may_ascend).then_some(Self(text))
    }

    /// Whether the path differs from `prefix` before its first character that is not plain.
    pub(super) fn is_outside(&self, prefix: &str) -> bool {
        let mut segments = self.0.trim_end_matches('/').split('/').skip(1);
        for wanted in prefix.split('/').skip(1) {
            let Some(segment) = segments.next() else { return true };
            let mut wanted = unpadded(wanted);
            match unpadded(segment).find(|found| wanted.next() != Some(*found)) {
                Some(difference) => return is_plain(difference),
                // An empty segment is skipped, or makes a host name of the next one.
                None if wanted.next().is_some() => return unpadded(segment).next().is_some(),
                None => {}
            }
        }
        false
    }
}

/// The list lacks each character that Unicode's case mappings or compatibility forms turn into ASCII.
fn is_plain(character: char) -> bool {
    match character {
        '-' | '_' | '~' | '@' | ',' | '=' | '!' | '$' | '\'' | '(' | ')' | '[' | ']' => true,
        // Latin letters and digits.
        '0'..='z' | 'À'..='Þ' | 'à'..='į' | 'Ĵ'..='ž' | 'Ơ'..='ư' | 'Ș'..='ț' | 'Ạ'..='ỹ'
        // The scripts from Greek to Georgian, and those of East Asia.
        | '\u{386}'..='\u{10ff}' | '\u{3041}'..='\u{30ff}' | '\u{3400}'..='\u{d7a3}' => character.is_alphanumeric(),
        _ => false,
    }
}

fn unpadded(segment: &str) -> impl Iterator<Item = char> {
    segment.chars().filter(|character| !PADDING.contains(character)).map(|character| character.to_ascii_lowercase())
}

/// Counts dots, their compatibility forms, and invalid UTF-8, which may be an overlong form.
fn possible_dots(text: &str) -> usize {
    text.matches(['.', '\u{2024}', '\u{fe52}', '\u{ff0e}', char::REPLACEMENT_CHARACTER]).count()
        + 2 * text.matches(['\u{2025}', '\u{fe30}']).count()
}

/// Removes the session id that Java's servers append to their links.
fn without_session(path: &str) -> &str {
    let is_id = |id: &str| id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._!".contains(&byte));
    path.rsplit_once(";jsessionid=").filter(|(_, id)| is_id(id)).map_or(path, |(rest, _)| rest)
}

/// Decodes until no escape is left. `None`: one is left, also in the form `%u002e`.
fn decode(path: &str) -> Option<String> {
    let is_wide = |part: &[u8]| part[..2].eq_ignore_ascii_case(b"%u") && part[2..].iter().all(u8::is_ascii_hexdigit);
    let mut bytes = Cow::from(path.as_bytes());
    for _ in 0..=MAX_ENCODINGS {
        let Cow::<[u8]>::Owned(decoded) = percent_decode(&bytes).into() else {
            return (!bytes.windows(6).any(is_wide)).then(|| String::from_utf8_lossy(&bytes).into_owned());
        };
        bytes = decoded.into();
    }
    None
}
