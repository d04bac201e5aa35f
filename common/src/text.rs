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

/// Removes the escape sequences of a log.
pub fn without_escapes(text: &str) -> String {
    split_at_escapes(text).map(|(plain, _)| plain).collect()
}

/// Like [`line()`], but keeps the escape sequences that set colours, and removes the others.
///
/// ```
/// assert_eq!(skep_common::text::line_with_colours("\x1b[31ma\x1b[2J\x1b(B\x1b]0;title\x07b"), "\x1b[31mab");
/// ```
pub fn line_with_colours(text: &str) -> String {
    let pieces = split_at_escapes(text);
    pieces.map(|(plain, escape)| line(plain, usize::MAX) + colour_codes(escape).map_or("", |_| escape)).collect()
}

/// The parameters of an escape sequence that sets colours (SGR), such as `1;31`.
pub fn colour_codes(escape: &str) -> Option<&str> {
    let codes = escape.strip_prefix("\x1b[")?.strip_suffix('m')?;
    codes.bytes().all(|byte| matches!(byte, b'0'..=b';')).then_some(codes)
}

/// The pieces of a text, each with the escape sequence after it. One that is not complete stays in the text.
pub fn split_at_escapes(mut rest: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        let text = Some(rest).filter(|rest| !rest.is_empty())?;
        let escape_at = |start: usize| Some((start, text.len() - after_escape(&text[start + 1..])?.len()));
        let found = text.match_indices('\x1b').find_map(|(start, _)| escape_at(start));
        let (start, end) = found.unwrap_or((text.len(), text.len()));
        rest = &text[end..];
        Some((&text[..start], &text[start..end]))
    })
}

/// The text after an escape sequence, which is given without its first character. Source: ECMA-48, section 5.
fn after_escape(text: &str) -> Option<&str> {
    let within = |first: char, last: char| move |character: char| (first..=last).contains(&character);
    if let Some(control_sequence) = text.strip_prefix('[') {
        control_sequence.trim_start_matches(within(' ', '?')).strip_prefix(within('@', '~'))
    } else if let Some(command) = text.strip_prefix(']') {
        let end = command.trim_start_matches(|character: char| !character.is_control());
        end.strip_prefix('\x07').or_else(|| end.strip_prefix("\x1b\\"))
    } else {
        text.trim_start_matches(within(' ', '/')).strip_prefix(within('0', '~'))
    }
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
