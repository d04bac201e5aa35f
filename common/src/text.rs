//! Makes texts of other nodes safe to print. A terminal executes control characters: they move the cursor, rewrite
//! earlier lines and set the clipboard.

use crate::hint::SEPARATOR;

/// Whether a terminal shows a character as it is. Those that change the direction of the text can reorder a line.
pub fn is_printable(c: char) -> bool {
    !c.is_control() && !matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// At most `max_chars` characters of a text, on one line and without control characters.
///
/// ```
/// assert_eq!(skep_common::text::line("a\n\x1b[2Jb", 6), "a \u{fffd}[2J");
/// ```
pub fn line(text: &str, max_chars: usize) -> String {
    let replace = |character: char| match character {
        character if is_printable(character) => character,
        character if character.is_whitespace() => ' ',
        _ => char::REPLACEMENT_CHARACTER,
    };
    text.chars().take(max_chars).map(replace).collect()
}

/// Removes the colours of a log. Other escape sequences stay, because they are unusual and should be seen.
pub fn without_colours(text: &str) -> String {
    let mut pieces = text.split("\x1b[");
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece
            .trim_start_matches(|character: char| character.is_ascii_digit() || character == ';' || character == ':')
            .strip_prefix('m')
        {
            Some(rest) => plain.push_str(rest),
            None => plain.extend(["\x1b[", piece]),
        }
    }
    plain
}

/// Like [`line()`], for an error message: its hint keeps a line of its own.
pub fn message(text: &str, max_chars: usize) -> String {
    match text.split_once(SEPARATOR) {
        Some((message, hint)) => format!("{}{SEPARATOR}{}", line(message, max_chars), line(hint, max_chars)),
        None => line(text, max_chars),
    }
}

/// A text without control characters, except for tabs and line ends.
///
/// ```
/// assert_eq!(skep_common::text::lines("a\r\n\tb\rc"), "a\r\n\tb\u{fffd}c");
/// ```
pub fn lines(text: &str) -> String {
    let is_kept = |at: usize, character: char| {
        is_printable(character) || character == '\n' || character == '\t' || text[at..].starts_with("\r\n")
    };
    text.char_indices()
        .map(|(at, character)| if is_kept(at, character) { character } else { char::REPLACEMENT_CHARACTER })
        .collect()
}
