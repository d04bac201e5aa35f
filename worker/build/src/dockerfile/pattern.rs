//! Patterns in `${name#pattern}`, `${name%pattern}` and `${name/pattern/text}`, with `*`, `?` and escapes. Pure.

use super::words::{Error, MAX_LENGTH};

/// Maximum number of compared characters for one substitution. Takes some tenths of a second.
const MAX_COMPARISONS: usize = 50_000_000;

/// The end of the value where the match is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trim {
    Prefix,
    Suffix,
}

/// Removes the shortest or longest match at one end of a value.
pub(super) fn trim(value: &str, pattern: &str, end: Trim, longest: bool) -> Result<String, Error> {
    let mut pattern = parse(pattern)?;
    let mut work = MAX_COMPARISONS;
    let choose = |found: Option<(usize, usize)>| found.map_or(0, |(short, long)| if longest { long } else { short });
    if end == Trim::Prefix {
        let cut = choose(match_prefix(&pattern, value.chars(), &mut work)?);
        return Ok(value[cut..].to_owned());
    }
    pattern.reverse();
    let cut = choose(match_prefix(&pattern, value.chars().rev(), &mut work)?);
    Ok(value[..value.len() - cut].to_owned())
}

/// Replaces the first match or all matches in a value. Uses the longest matches.
pub(super) fn replace(value: &str, pattern: &str, replacement: &str, all: bool) -> Result<String, Error> {
    let pattern = parse(pattern)?;
    let (mut out, mut at, mut work) = (String::new(), 0, MAX_COMPARISONS);
    while let Some(c) = value[at..].chars().next() {
        match match_prefix(&pattern, value[at..].chars(), &mut work)? {
            Some((_, end @ 1..)) => {
                out.push_str(replacement);
                at += end;
                if !all {
                    break;
                }
            }
            _ => {
                out.push(c);
                at += c.len_utf8();
            }
        }
        if out.len() > MAX_LENGTH {
            return Err(Error::TooLong);
        }
    }
    out.push_str(&value[at..]);
    Ok(out)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Any,
    One,
    Exactly(char),
}

fn parse(pattern: &str) -> Result<Vec<Part>, Error> {
    let mut chars = pattern.chars();
    let mut parts = Vec::new();
    while let Some(c) = chars.next() {
        parts.push(match c {
            '*' => Part::Any,
            '?' => Part::One,
            '\\' => match chars.next() {
                Some(c) if "*?}/\\".contains(c) => Part::Exactly(c),
                _ => return Err(Error::Pattern(pattern.to_owned())),
            },
            c => Part::Exactly(c),
        });
    }
    Ok(parts)
}

/// Length in bytes of the shortest and of the longest match at the start of a text.
fn match_prefix(
    pattern: &[Part],
    text: impl Iterator<Item = char>,
    work: &mut usize,
) -> Result<Option<(usize, usize)>, Error> {
    skep_budget::checkpoint();
    // Indexes of the next possible parts. `pattern.len()` means that the complete pattern matched.
    let mut next = vec![0];
    skip(pattern, &mut next);
    let (mut found, mut length) = (None, 0);
    let mut note = |next: &[usize], length: usize| {
        if next.contains(&pattern.len()) {
            found = Some((found.map_or(length, |(short, _)| short), length));
        }
    };
    note(&next, length);
    for c in text {
        *work = work.checked_sub(next.len()).ok_or(Error::TooMuchWork)?;
        let follows = next.iter().filter_map(|at| match pattern.get(*at)? {
            Part::Any => Some(*at),
            Part::One => Some(at + 1),
            Part::Exactly(wanted) => (*wanted == c).then_some(at + 1),
        });
        next = follows.collect();
        next.dedup();
        skip(pattern, &mut next);
        if next.is_empty() {
            break;
        }
        length += c.len_utf8();
        note(&next, length);
    }
    Ok(found)
}

/// Adds the parts after each `*`, because `*` can match nothing. Keeps the indexes sorted and unique.
fn skip(pattern: &[Part], next: &mut Vec<usize>) {
    let mut all = Vec::with_capacity(next.len());
    for mut at in next.drain(..) {
        while all.last().is_none_or(|last| *last < at) {
            all.push(at);
            if pattern.get(at) != Some(&Part::Any) {
                break;
            }
            at += 1;
        }
    }
    *next = all;
}
